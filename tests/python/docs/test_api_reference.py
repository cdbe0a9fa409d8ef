"""client/docs/api.md has an entry for each public name of the Python package, and for no other."""

import re
import subprocess

import api_reference
import emad
import emad.torch
from pages import ROOT
from warm_python import warm_python


def names_in(page):
    return set(re.findall(r"^#{3,4} (emad\S+)$", page, re.M))


def test_every_public_name_has_an_entry():
    generated = names_in(
        subprocess.run([warm_python(), api_reference.__file__], check=True, stdout=subprocess.PIPE, text=True).stdout
    )
    exported = {f"{module.__name__}.{name}" for module in (emad, emad.torch) for name in module.__all__}
    assert (
        exported | {"emad.torch.ModelEMA.flush", "emad.View.check", "emad.lightning.EMACallback", "emad.migrate.load"}
        <= generated
    )
    assert names_in((ROOT / "client/docs/api.md").read_text()) == generated, "run `make api-reference`"


def test_every_field_of_a_result_is_described():
    page = (ROOT / "client/docs/api.md").read_text()
    for name in emad.__all__:
        entry = page.partition(f"### emad.{name}\n")[2].partition("\n#")[0]
        assert [field for field in getattr(getattr(emad, name), "_fields", ()) if f"    {field}: " not in entry] == []

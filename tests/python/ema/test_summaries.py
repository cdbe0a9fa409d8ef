"""No request of a training brings a row for each tensor, which would stall the daemon for large models."""

import emad
import pytest
from ema_classes import KINDS, Training


@pytest.mark.parametrize("kind", KINDS)
def test_a_training_does_not_ask_for_the_list_of_tensors(client, name, monkeypatch, tmp_path, kind):
    library, asked = emad._library.load(), []
    show = library.emad_show_json
    monkeypatch.setattr(library, "emad_show_json", lambda *arguments: asked.append(arguments) or show(*arguments))
    job = Training(kind, client=client, name=name).train(3)
    job.shown()
    job.ema.score(accuracy=0.5)
    saved = job.saved()
    job.ema.close()
    job.ema = job.make()
    job.ema.load_state_dict(saved)
    job.train(2).ema.close()
    assert not asked
    assert client.show(name)["tensors"] and asked

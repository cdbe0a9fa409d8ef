"""Headers of safetensors files: what the format's own library reads, emactl reads with the same contents; it refuses the same."""

from __future__ import annotations

import gzip
import json
import subprocess
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest
from conftest import WAIT_SECONDS, chance

safetensors = pytest.importorskip("safetensors", minversion="0.7")  # the dtypes of 0.7

BITS = {
    "BOOL": 8, "U8": 8, "I8": 8, "I16": 16, "U16": 16, "I32": 32, "U32": 32, "I64": 64, "U64": 64, "F16": 16, "BF16": 16,
    "F32": 32, "F64": 64, "C64": 64, "F8_E4M3": 8, "F8_E5M2": 8, "F8_E8M0": 8, "F8_E4M3FNUZ": 8, "F8_E5M2FNUZ": 8, "F4": 4,
    "F6_E2M3": 6, "F6_E3M2": 6,
}  # fmt: skip
FILE_COUNT = 400

Members = list[tuple[str, Any]]  # of an object; names may come twice
Contents = tuple[dict[str, Any], dict[str, str]]


class Raw(str):
    """Text that stands in the header as it is."""


class Writer:
    """Writes JSON as nobody would: blanks, line ends and escapes wherever they may stand."""

    def __init__(self, random: Random) -> None:
        self.random = random

    def blank(self) -> str:
        return "".join(self.random.choices(" \t\r\n", k=self.random.choice([0, 0, 0, 1, 3])))

    def string(self, text: str) -> str:
        shown = ""
        for character in text:
            plain = json.dumps(character, ensure_ascii=False)[1:-1]
            units = character.encode("utf-16-be", "surrogatepass").hex()
            escaped = "".join(f"\\u{units[i : i + 4]}" for i in range(0, len(units), 4))
            shown += escaped if "\ud800" <= character <= "\udfff" or self.random.random() < 0.1 else plain
        return f'"{shown}"'

    def value(self, value: Members | list[Any] | str | int | None) -> str:
        if isinstance(value, Raw):
            shown = str(value)
        elif isinstance(value, str):
            shown = self.string(value)
        elif isinstance(value, list) and value and isinstance(value[0], tuple):
            shown = (
                "{"
                + ",".join(
                    f"{self.blank()}{self.string(key)}{self.blank()}:{self.value(inner)}" for key, inner in value
                )
                + "}"
            )
        elif isinstance(value, list):
            shown = "[" + ",".join(map(self.value, value)) + "]"
        else:
            shown = json.dumps(value)
        return self.blank() + shown + self.blank()


def words(random: Random) -> str:
    return "".join(
        random.choices(["a", "w.0", "weight", "é", "字", "😀", "/", '"', "\\", " ", "[0]"], k=random.randint(1, 4))
    )


def other_value(random: Random) -> Any:
    """What other writers might keep beside dtype, shape and data_offsets."""
    depth = random.choice([1, 20, 125, 126])
    return random.choice([
        None, "per-channel", "\0", 17, [], [1, [2, "]"]], [("a", [("b", "}")])], Raw("{}"), Raw("-0.5e-3"), Raw("1e308"), Raw("true"),
        Raw("[" * depth + "]" * depth), Raw("1e999"), Raw("01"), Raw("1."), Raw("-"), Raw("tru"), Raw("[1,]"), Raw('{"a"}'),
        Raw("{1:2}"), Raw("[1 2]"), Raw("[}"), Raw('"\\x"'), "\ud800",
    ])  # fmt: skip


def tensor(random: Random, at: int) -> tuple[Members, int]:
    """Its members, and where it ends."""
    dtype = random.choice(list(BITS))
    shape = random.choices([0, 1, 2, 3, 8], [1, 6, 6, 6, 6], k=random.randint(0, 4))
    bits = BITS[dtype]
    for extent in shape:
        bits *= extent
    end = at + (bits + 7) // 8
    members: Members = [("dtype", dtype), ("shape", shape), ("data_offsets", [at, end])]
    random.shuffle(members)
    return members, end


def member_add(random: Random, header: Members, inner: Members) -> None:
    inner.insert(
        random.randrange(len(inner) + 1),
        (random.choice(["scale", "dtype_", "", "long " * 30, "\0"]), other_value(random)),
    )


def member_twice(random: Random, header: Members, inner: Members) -> None:
    inner.append(random.choice(inner))


def member_lost(random: Random, header: Members, inner: Members) -> None:
    inner.remove(random.choice(inner))


def member_wrong(random: Random, header: Members, inner: Members) -> None:
    place = random.randrange(len(inner))
    inner[place] = (
        inner[place][0],
        random.choice([None, "F32", "f32", [], [1], [0, 4], [4, 0], Raw("[0,4.0]"), Raw("[-0,4]"), Raw("[0,04]")]),
    )


def name_twice(random: Random, header: Members, inner: Members) -> None:
    """Another tensor of a name that is there, with the same contents or with others."""
    name, members = random.choice([row for row in header if row[0] != "__metadata__"])
    header.insert(random.randrange(len(header) + 1), (name, random.choice([members, inner])))


def metadata_again(random: Random, header: Members, inner: Members) -> None:
    header.append(("__metadata__", Raw("null")))


CHANGES: list[Callable[[Random, Members, Members], None]] = [
    member_add, member_add, member_twice, member_lost, member_wrong, name_twice, name_twice, metadata_again,
]  # fmt: skip


def header_make(random: Random) -> tuple[str, int]:
    """A header, and how many bytes its tensors have."""
    rows: dict[str, Members] = {}
    at = 0
    for _ in range(random.randint(0, 5)):
        members, end = tensor(random, at)
        if rows.setdefault(words(random), members) is members:
            at = end
    header: Members = list(rows.items())
    random.shuffle(header)
    metadata = [
        (words(random), random.choice(["", "pt", "a\0b", "\0", "\n\x7f\x80", words(random)]))
        for _ in range(random.randint(0, 4))
    ]
    if random.random() < 0.8:
        header.insert(
            random.randrange(len(header) + 1), ("__metadata__", metadata or Raw(random.choice(["null", "{}"])))
        )
    if rows and random.random() < 0.5:
        random.choice(CHANGES)(random, header, random.choice(list(rows.values())))
    return Writer(random).value(header or Raw("{}")), at + random.choice([0] * 20 + [1])


def read(path: Path) -> Contents | None:
    """Dtype, shape and bytes of each tensor, and the metadata, as the format's own library reads them; None: it refuses."""
    try:
        with safetensors.safe_open(path, "np") as file:
            metadata = file.metadata() or {}
        return dict(safetensors.deserialize(path.read_bytes())), metadata
    except safetensors.SafetensorError:
        return None


@pytest.mark.long
def test_every_header_is_read_as_by_the_formats_own_library(emactl: str, tmp_path: Path) -> None:
    random = chance()
    paths = [tmp_path / f"{number}.safetensors" for number in range(FILE_COUNT)]
    for path in paths:
        text, size = header_make(random)
        header = text.encode()
        path.write_bytes(
            len(header).to_bytes(8, "little") + header + bytes(random.choices([0, 62], k=size))
        )  # halves of these are exact
    done = subprocess.run(
        [emactl, "verify", "--json", *paths], capture_output=True, text=True, timeout=WAIT_SECONDS, check=False
    )
    rows = [json.loads(line) for line in done.stdout.splitlines()]
    assert len(rows) == FILE_COUNT
    read_count = 0
    for path, row in zip(paths, rows):
        wanted = read(path)
        assert row["is_good"] == (wanted is not None), (path.read_bytes(), row["reason"])
        if wanted is None:
            continue
        read_count += 1
        tensors, metadata = wanted
        assert (row["tensors"], row["metadata"]) == (len(tensors), metadata), path.read_bytes()
        # merge refuses weights of this shape, which DeepSpeed saves as placeholders; test_merge_shares.py shows that.
        has_placeholder = any(name.endswith("weight") and one["shape"] == [0] for name, one in tensors.items())
        if tensors and read_count % 8 == 0 and not has_placeholder:
            output = tmp_path / "merged.safetensors"
            merge = [emactl, "merge", "--quiet", "--shape", "uniform", "-o", output, path, path]
            subprocess.run(merge, check=True, timeout=WAIT_SECONDS)
            merged = read(output)
            assert merged is not None
            kept = {key: value for key, value in merged[1].items() if not key.startswith("emad.")}
            assert (merged[0], kept) == (tensors, metadata), path.read_bytes()
    assert FILE_COUNT / 4 < read_count < FILE_COUNT


@pytest.mark.parametrize("size", [10, 600_000])
def test_a_gzip_file_without_a_time_stamp_is_called_compressed(run, tmp_path, size):
    (tmp_path / "a.safetensors").write_bytes(gzip.compress(bytes(size), compresslevel=0, mtime=0))
    assert "gunzip" in run("import", "gzip", tmp_path / "a.safetensors").stderr

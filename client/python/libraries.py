"""Lists the libraries that auditwheel has put into a wheel, with versions and licences, and adds the licences' texts.

libraries.py WHEEL LIST conda-forge FOLDER    WHEEL: the folder that it was unpacked into; FOLDER: of toolchain.py
libraries.py WHEEL LIST debian                the libraries are from installed Debian packages
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple


class Package(NamedTuple):
    name: str
    version: str
    licence: str
    text: Path  # of the licence, or a folder of several


def from_conda_forge(libraries: set[str], folder: Path) -> list[Package]:
    packages = []
    for path in sorted(folder.glob("conda-meta/*.json")):
        record = json.loads(path.read_text())
        if libraries & {Path(file).name for file in record["files"]}:
            texts = Path(record["extracted_package_dir"], "info", "licenses")
            packages.append(Package(record["name"], record["version"], record["license"], texts))
    return packages


def from_debian(libraries: set[str]) -> list[Package]:
    def query(*words: str) -> str:
        return subprocess.run(["dpkg-query", *words], stdout=subprocess.PIPE, text=True, check=True).stdout

    packages = []
    for name in sorted(
        {line.partition(":")[0] for line in query("-S", *(f"*/{library}" for library in libraries)).splitlines()}
    ):
        version = query("-W", "-f", "${Version}\n", name).split()[0]
        # Debian's text says which files have which licence, but not which one holds for the library as a whole.
        packages.append(Package(name, version, f"see licenses/{name}", Path("/usr/share/doc", name, "copyright")))
    return packages


def main(wheel: Path, list_path: Path, source: str, *folder: str) -> None:
    (licences,) = wheel.glob("*.dist-info")
    licences /= "licenses"
    licences.mkdir(exist_ok=True)
    # auditwheel adds a part of a checksum to the libraries' names.
    libraries = {re.sub(r"-[0-9a-f]{8}(?=\.so)", "", path.name) for path in wheel.glob("*.libs/*")}
    packages = from_debian(libraries) if source == "debian" else from_conda_forge(libraries, Path(*folder))
    for package in packages:
        copy = shutil.copytree if package.text.is_dir() else shutil.copyfile
        copy(package.text, licences / package.name)
    if source == "debian":  # whose licences' texts refer to these files
        for name in ("GPL-2", "GPL-3", "LGPL-2.1", "LGPL-3"):
            shutil.copyfile(f"/usr/share/common-licenses/{name}", licences / name)
    rows = [("library", "version", "licence"), *(package[:3] for package in packages)]
    width = [max(len(row[column]) for row in rows) for column in range(2)]
    list_path.write_text(
        "".join(f"{name:{width[0]}}  {version:{width[1]}}  {licence}\n" for name, version, licence in rows)
    )
    shutil.copyfile(list_path, licences / "LIBRARIES")


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]), *sys.argv[3:])

"""Fills a folder with the compiler and the libraries of environment.yml: `toolchain.py FOLDER`, in some seconds.

What is made with them runs where glibc is 2.28 or later, because conda-forge's packages say which glibc they need, and are
chosen as for such a machine.
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import sys
from pathlib import Path

import rattler
from rattler.exceptions import GatewayError

GLIBC = "2.28"  # as PyTorch's own wheels need it: RHEL 8, Debian 10, Ubuntu 20.04
ENVIRONMENT = Path(__file__).with_name("environment.yml")


async def choose(packages: list[str]) -> list[rattler.RepoDataRecord]:
    machine = rattler.VirtualPackage.detect(rattler.VirtualPackageOverrides(libc=rattler.Override.string(GLIBC)))
    return await rattler.solve(["conda-forge"], packages, virtual_packages=machine)


async def fill(folder: Path, packages: list[str]) -> None:
    records = await choose(packages)
    cache = folder / "packages"
    await rattler.install(records, folder, cache_dir=cache, show_progress=False)
    # Libraries that go to other machines look for their files in /usr there, not in a folder that only this machine has.
    await rattler.install(
        records, folder / "libraries", cache_dir=cache, alternative_target_prefix="/usr", show_progress=False
    )


def main(folder: Path) -> None:
    wanted = ENVIRONMENT.read_text() + GLIBC
    complete = folder / "complete"
    if complete.exists() and complete.read_text() == wanted:
        return
    shutil.rmtree(folder, ignore_errors=True)
    try:
        asyncio.run(fill(folder, re.findall(r"^  - (.+)$", wanted, re.MULTILINE)))
    except GatewayError as error:
        sys.exit(
            f"conda-forge cannot be reached: {error}\n'pip wheel client/python' makes a wheel for this machine alone"
        )
    complete.write_text(wanted)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
    os._exit(0)  # rattler's threads may still use Python, and abort an interpreter that ends in the ordinary way

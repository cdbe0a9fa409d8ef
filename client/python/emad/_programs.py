"""The commands `emad` and `emactl` of an installed package: they become the programs that it brings along."""

import os
import sys
from pathlib import Path
from typing import NoReturn


def _become(name: str) -> NoReturn:
    program = Path(__file__).with_name("bin") / name
    if not program.exists():
        sys.exit(f"{name}: this package was installed without its programs; install the wheel that `make wheel` builds")
    os.execv(program, [str(program), *sys.argv[1:]])


def emad() -> NoReturn:
    _become("emad")


def emactl() -> NoReturn:
    os.environ.setdefault("EMAD_PYTHON", sys.executable)  # this Python has the package; that of PATH may not
    # The ncurses in a wheel cannot read the system's descriptions of terminals, so the wheel has those of the usual ones.
    os.environ["TERMINFO_DIRS"] = f"{Path(__file__).with_name('terminfo')}:{os.environ.get('TERMINFO_DIRS', '')}"
    _become("emactl")

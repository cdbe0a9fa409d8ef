"""Entry points for the `emad` and `emactl` commands, which exec the binaries that are bundled in the wheel."""

import os
import sys
from pathlib import Path
from typing import NoReturn


def _become(name: str) -> NoReturn:
    program = Path(__file__).with_name("bin") / name
    if not program.exists():
        sys.exit(
            f"{name}: this package was installed without the emad and emactl executables; install the wheel that "
            "`make wheel` builds"
        )
    os.execv(program, [str(program), *sys.argv[1:]])


def emad() -> NoReturn:
    _become("emad")


def emactl() -> NoReturn:
    os.environ.setdefault("EMAD_PYTHON", sys.executable)  # The Python on PATH may lack this package.
    # The wheel's ncurses cannot read the system's terminfo database, so the wheel bundles entries for common terminals.
    os.environ["TERMINFO_DIRS"] = f"{Path(__file__).with_name('terminfo')}:{os.environ.get('TERMINFO_DIRS', '')}"
    _become("emactl")

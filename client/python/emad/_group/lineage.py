"""Compares and extends lineages, which say where a run's history has forked. See "Branches" in PROTOCOL.md.

"a:10,b" means that branch a has computed the steps up to 10, and branch b the later ones.

Each daemon has its own lineage of a run. A job on several nodes needs one that is the same on all of them, so it keeps
its own in the attribute `emad.nodes`, and adds a branch whenever it resumes. A run without that attribute has only been
on one node, and its daemon's lineage serves as the job's.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from .. import _library

_NO_STEP = 2**64 - 1
_BRANCH_COUNT_MAX = 64  # as in proto/util/lineage.h


def shared_step(one: str, other: str, step: int) -> int | None:
    """Returns the last step, at most `step`, that two lineages have in common, or None if there is none."""
    texts = _library.text(one, "lineage"), _library.text(other, "lineage")
    found = int(_library.load().emad_lineage_shared(*texts, step))
    return None if found == _NO_STEP else found


def of_job(mark: Mapping[str, Any], at_daemon: str | None, step: int) -> str:
    """Returns the job's lineage of a version, given the version's attribute `emad.nodes` and its daemon's lineage."""
    # Release 0.2.0 stored only an id, so all launches of such a run count as one branch.
    return str(mark.get("lineage") or mark.get("id") or _up_to(at_daemon or "", step))


def _up_to(lineage: str, step: int) -> str:
    """Returns the lineage without the branches that begin after `step`."""
    branches = lineage.split(",")
    earlier = [branch for branch in branches[:-1] if int(branch.partition(":")[2]) < step]
    return ",".join([*earlier, branches[len(earlier)].partition(":")[0]])


def forked(lineage: str, step: int, branch: str) -> str:
    """Returns the lineage in which `branch` continues after `step`. If `lineage` is empty, that is the first branch."""
    if not lineage:
        return branch
    # A long lineage forgets old branches, but not the first, which is the id of the run.
    first, *later = f"{_up_to(lineage, step)}:{step},{branch}".split(",")
    return ",".join([first, *later[1 - _BRANCH_COUNT_MAX :]])


def first_branch(lineage: str) -> str:
    return lineage.partition(":")[0]


def fork_step(lineage: str) -> int:
    """Returns the step after which the newest branch begins, or 0 if it is the only one."""
    return int(lineage.rpartition(",")[0].rpartition(":")[2] or 0)

"""With a per-user daemon, one person is one user, also if each container gives them another uid."""

import contextlib
import json
import shutil
import subprocess
import sys

import pytest
from batch_node import TRAINER, BatchNode, Training
from conftest import BUILD, WAIT_SECONDS
from users import ALICE, BOB, CAROL


def container_of(uid):
    """In this user namespace, the test's processes and files belong to that uid."""
    return "unshare", "--user", f"--map-user={uid}", f"--map-group={uid}"


def test_a_changing_uid_leaves_no_copies_and_gets_no_warning(tmp_path):
    if subprocess.run([*container_of(ALICE), "true"], check=False).returncode:
        pytest.skip("needs user namespaces")
    with BatchNode(tmp_path) as node, contextlib.ExitStack() as cleanup:

        def emactl(uid, *arguments):
            command = [*container_of(uid), BUILD / "emactl", "--json", *arguments]
            return subprocess.check_output(command, env=node.environment, timeout=WAIT_SECONDS)

        for step, uid in enumerate([ALICE, BOB, CAROL, ALICE], 1):
            sockets = node.directory.with_name(f"emad-{uid}-{node.directory.name.rpartition('-')[2]}")
            cleanup.callback(shutil.rmtree, sockets, ignore_errors=True)
            job = Training(node.start({}, *container_of(uid), sys.executable, "-c", TRAINER, "net")).push()
            _, errors = job.process.communicate(timeout=WAIT_SECONDS)
            assert (job.step, job.process.returncode) == (step, 0) and "belongs to" not in errors
            assert json.loads(emactl(uid, "history", "net"))["archived"] == []
            emactl(uid, "stop")  # The daemon may have exited by itself.

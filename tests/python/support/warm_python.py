"""A `python3` that has imported PyTorch already, which takes every other one more than a second of processor time.

warm_python() starts it, and returns the path of a program that is called as python3 is. Each program runs in a fork.

One that has succeeded leaves without the interpreter's end, after all that atexit has. Gloo's threads let go of a collective's
tensors a moment after it has ended, and take the interpreter for that. If it ends just then, CPython before 3.14 ends the thread in
the midst of a C++ function, and the process dies of SIGABRT. PyTorch's destroy_process_group() does not wait for these threads as
long as something of a sharded or DistributedDataParallel model is left.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import gc
import importlib
import json
import os
import runpy
import select
import shutil
import socket
import subprocess
import sys
import tempfile
import types
from pathlib import Path

MODULES = "torch", "torch.distributed.checkpoint", "torch._dynamo"  # the last one comes with the first optimizer

# Hands over what it was started with, and ends as the program does.
CLIENT = """#!{python} -IS
import json, os, socket, sys
server = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
server.connect({address!r})
begun = json.dumps([sys.argv, os.getcwd(), dict(os.environ)]).encode()
server.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * len(begun))
socket.send_fds(server, [begun], [0, 1, 2])
status = int(server.recv(16))
if status < 0:
    os.kill(os.getpid(), -status)
os._exit(status)
"""

servers: list[int] = []  # process IDs: the programs are their descendants, not those of whoever starts them


@functools.cache
def warm_python() -> str:
    """It ends with this process, or with tests/run.py, which starts one for all."""
    if "EMAD_TEST_PYTHON" in os.environ:
        return os.environ["EMAD_TEST_PYTHON"]
    folder = tempfile.mkdtemp(prefix="python-")
    atexit.register(shutil.rmtree, folder)
    path, address = f"{folder}/python3", f"{folder}/socket"
    Path(path).write_text(CLIENT.format(python=sys.executable, address=address))
    Path(path).chmod(0o700)
    # PyTorch reads this when it is imported, so a program's own value comes too late. With more threads, which wait
    # busily for each other, a small model trains many times slower on a busy machine.
    environment = {"OMP_NUM_THREADS": "1", **os.environ}
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(address)
        listener.listen()
        server = subprocess.Popen(
            [sys.executable, __file__, str(listener.fileno())],
            stdin=subprocess.PIPE,
            pass_fds=[listener.fileno()],
            env=environment,
        )
    atexit.register(server.communicate)
    servers.append(server.pid)
    return path


def next_program(listener: socket.socket) -> list[str]:
    """Returns in a new process for each program; its arguments."""
    while listener in select.select([listener, 0], [], [])[0]:
        client, _ = listener.accept()
        if os.fork() == 0:
            listener.close()
            return begin(client)
        client.close()
        with contextlib.suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
    os._exit(0)


def begin(client: socket.socket) -> list[str]:
    # Only as a program does this file have its folder on the path.
    from pidfd import pidfd_open

    begun, descriptors, _, _ = socket.recv_fds(client, 1 << 20, 3)
    program = os.fork()
    if program:
        for descriptor in descriptors:
            os.close(descriptor)
        ended = pidfd_open(program)
        if client in select.select([ended, client], [], [])[0]:  # it was killed
            os.kill(program, 9)
        status = os.waitstatus_to_exitcode(os.waitpid(program, 0)[1])
        with contextlib.suppress(OSError):
            client.send(str(status).encode())
        os._exit(0)
    client.close()
    for number, descriptor in enumerate(descriptors):
        os.dup2(descriptor, number)
        os.close(descriptor)
    (sys.executable, *arguments), folder, environment = json.loads(begun)
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    sys.path[0:1] = ["", *filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))]
    return arguments


def leave() -> None:
    # gcov and coverage.py write their counts at the ordinary end.
    if has_succeeded and os.environ.get("BUILD") != "coverage":
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(0)


if __name__ == "__main__":
    has_succeeded = False
    atexit.register(leave)  # what is registered first is called last
    for module in MODULES:
        importlib.import_module(module)
    importlib.import_module("gloo_workers").use_one_worker()
    gc.freeze()  # else each program looks through all of it when it ends
    arguments = next_program(socket.socket(fileno=int(sys.argv[1])))
    # From here on as python3 does it.
    if arguments[0] == "-u":
        sys.stdout.reconfigure(write_through=True)
        del arguments[0]
    if arguments[0] == "-m":
        sys.argv = arguments[1:]
        runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
    else:
        main = sys.modules["__main__"] = types.ModuleType("__main__")
        if arguments[0] == "-c":
            text, path = arguments.pop(1), "<string>"
        else:
            text, path = Path(arguments[0]).read_text(), arguments[0]
            main.__file__, sys.path[0] = path, os.path.dirname(path)
        sys.argv = arguments
        exec(compile(text, path, "exec"), main.__dict__)  # noqa: S102
    has_succeeded = True

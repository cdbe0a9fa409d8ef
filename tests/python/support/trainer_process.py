"""A trainer in a process of its own, so that a test can kill it. It has the methods of emad.Trainer that life_cycle.py uses."""

import contextlib
import os
import pickle
import subprocess
import sys
import warnings

import emad


class TrainerProcess:
    def __init__(self, url, timeout):
        environment = {**os.environ, "PYTHONPATH": os.path.dirname(os.path.dirname(emad.__file__))}
        self.process = subprocess.Popen(
            [sys.executable, __file__, url, str(timeout)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=environment,
        )

    def trainer(self, *arguments, **options):
        """As Client.trainer. The process has one trainer, and stands for it."""
        self.report = self._call("trainer", arguments, options)
        return self

    def push(self, *arguments, **options):
        return self._call("push", arguments, options)

    def seed(self, *arguments, **options):
        return self._call("seed", arguments, options)

    def close(self):
        """Kills the process."""
        self.process.kill()
        self.process.wait()
        self.process.stdout.close()
        with contextlib.suppress(BrokenPipeError):
            self.process.stdin.close()

    def _call(self, method, arguments, options):
        pickle.dump((method, arguments, options), self.process.stdin)
        self.process.stdin.flush()
        result, error, warned = pickle.load(self.process.stdout)
        for message in warned:
            warnings.warn(message, stacklevel=3)
        if error:
            raise error
        return result


def serve(url, timeout):
    client, trainer = emad.Client(url, float(timeout)), None
    while sys.stdin.buffer.peek(1):
        method, arguments, options = pickle.load(sys.stdin.buffer)
        result = error = None
        with warnings.catch_warnings(record=True) as warned:
            warnings.simplefilter("always")
            try:
                if method == "trainer":
                    trainer = client.trainer(*arguments, **options)
                    result = trainer.report
                else:
                    result = getattr(trainer, method)(*arguments, **options)
            except emad.Error as raised:
                error = raised
        pickle.dump((result, error, [warning.message for warning in warned]), sys.stdout.buffer)
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    serve(*sys.argv[1:])

"""The engine under the classes of emad.torch (../_adapters/).

    engine      wires the parts below, each of which uses only those that follow it; setup.py chooses them
    shadow      the EMA as a copy of the model, which users may keep, read and write; the adapters use shadow_access.py
    resume/     decides whether a stored run is resumed when the job starts or loads a state
    reader      waits for updates, and reads, saves and scores the EMA
    pusher      counts updates and sends the weights to the daemon
    session     owns the daemon connection and the run's state (record.py); closed.py locates an EMA after close()
    topology    which processes hold the model: one, DDP replicas, or shards
    source      which tensors are averaged, and where they are; unaveraged.py has the rule for all others

options.py defines the keyword options of all classes and callbacks, and state.py what a checkpoint holds.
"""

import os

# Old pickles refer to modules that used to be in this package, so those must stay importable from here.
__path__.append(os.path.join(os.path.dirname(__path__[0]), "_drop_ins"))

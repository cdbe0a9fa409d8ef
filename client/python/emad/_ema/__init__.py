"""The engine that implements the public EMA classes of emad.torch, which are in ../_adapters/.

Its parts are listed from the top layer down. Each part uses only those below it.

    engine      connects the other parts; setup.py chooses which implementations to use
    shadow      the averaged module, which users may keep, read and write; the public classes access it through
                shadow_access.py. While holding.py finds it held, stepper.py updates it, and comparison.py finds writes
    resume/     decides whether a stored run is resumed when the job starts or loads a state
    reader      waits for updates, and reads, saves and scores the EMA; shortfall.py says whether it has fallen behind
    pusher      counts updates and sends the weights to the daemon
    session     owns the daemon connection and the run's state (record.py); closed.py finds the last version of
                an EMA after close()
    topology    which processes hold the model: one, DDP replicas, or shards
    source      which tensors are averaged, and where they are; unaveraged.py handles the remaining tensors

options.py defines the keyword options of all classes and callbacks, and state.py defines what a checkpoint holds.
"""

import os

# Old pickles refer to modules that used to be in this package, so those must stay importable from here.
__path__.append(os.path.join(os.path.dirname(__path__[0]), "_drop_ins"))

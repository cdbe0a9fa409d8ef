"""The classes of emad.torch and what they have in common. Each of these stands upon the one below it:

    ModelEMA, AveragedModel, ModelEmaV3
    module_average.py    averages all of a module's state         ExponentialMovingAverage (moving_average.py)
    sharded.py           a module that several processes hold
    shown.py             the average as a module or as tensors, which users may keep, read and write
    average.py           waits for the average, reads, saves and scores it
    registered.py        takes a name at the daemon, and finds the average of that name there, or begins one
    pushed.py            counts updates, and pushes the tensors

ExponentialMovingAverage stands upon shown.py. Whether an average goes on with a training is decided in beginning.py, by what
recognition.py finds out, and aside.py brings a former one back. Who may have a name is decided in names.py.
"""

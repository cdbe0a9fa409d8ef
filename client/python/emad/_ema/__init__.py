"""The engine under the classes of emad.torch. Each class is an adapter: it has its original's interface, and an Engine.

    model_ema, averaged_model, model_ema_v3, moving_average    the adapters; adapter.py has the methods that they share
    diffusers, ema_pytorch, for_callbacks                      adapters that build on ModelEMA
    engine      wires the parts below, each of which uses only those that follow it
    shadow      the EMA as a module that users may keep, read and write
    reader      waits for updates, and reads, saves and scores the EMA
    resumer     gathers facts (facts.py), lets decision.py decide, and carries that out; reasons.py has the messages,
                and replicas.py what DDP adds
    pusher      counts updates and hands the weights over
    session     owns the client, the name and the registration
    topology    which processes hold the model: one, DDP replicas, or shards
    source      which tensors are averaged, and where they are

options.py defines the keyword options of all classes and callbacks, and state.py what a checkpoint holds.
"""

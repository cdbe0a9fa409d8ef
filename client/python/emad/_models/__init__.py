"""Helpers that read, copy, save and load PyTorch models and optimizers.

emad uses PyTorch's public API wherever it can. It also relies on the following private members. They are used in this
package unless another path is given.

    _parameters, _buffers, _modules    The dicts ("tables") of a module. Every update reads them, and attribute access
                                       would be twenty times slower.
    _non_persistent_buffers_set        Names the buffers that are not saved. Calling state_dict() to find out would
                                       gather a sharded model.
    _forward_pre_hooks,                Hold emad's hooks, which a copy of the module must not inherit (hooks.py).
    _state_dict_pre_hooks
    _use_count, _storage_Use_Count,    Show whether the script holds a tensor of the averaged module (holders.py).
    _base, _new_with_weak_ptr
    _compiled_call_impl                Holds the result of torch.compile, which cannot be copied.
    _dynamo.run                        Gives the code with which each compiled function begins (hooks.py).
    _torchdynamo_orig_callable         Holds the function that torch.compile wrapped.
    _version                           Counts the in-place writes to a tensor.
    _metadata                          Holds the module versions of a state_dict.
    _state_dict_hooks,                 Show whether a state_dict may hold more than parameters and buffers (saving.py).
    _save_to_state_dict
    _load_state_dict_pre_hooks,        Show whether a module customizes loading. saving.twin_of() passes these hooks on
    _load_state_dict_post_hooks        to its shallow copy of a sharded model.
    _spec.shard_order                  Gives the order in which mesh dimensions shard a DTensor (_ranks/boxes.py).
    _foreach_*                         Copy and average many tensors at once (_device/, _ema/stepper.py).
    _get_default_store                 Returns the process group's store before PyTorch 2.9 (_ranks/rendezvous.py).
    _handle                            Describes this rank's shard of a FullyShardedDataParallel (_ranks/held.py).
"""

import torch

if tuple(map(int, torch.__version__.split(".")[:2])) < (2, 6):
    raise ImportError(f"emad needs PyTorch 2.6 or later, and {torch.__version__} is installed: upgrade it")

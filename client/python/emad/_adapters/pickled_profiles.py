"""Takes further profiles through a distributed checkpoint, for the classes whose state dict can have no further key.

torch's and timm's classes reject unknown keys, and torch.distributed.checkpoint.load() fails for a key that an older
checkpoint lacks. But it loads whatever is stored under a known key. So one small tensor of the state dict asks to be
stored as a pickle, of a plain tensor with the profiles in an attribute. For all other uses it is that plain tensor.
"""

from __future__ import annotations

import copy
import sys
from collections.abc import Iterable, Mapping, MutableMapping
from typing import Any

import torch

from .._models.loading import is_plain

_STAGING = "torch.distributed._state_dict_utils"
_as_plain: Any = torch.nn.Parameter.__torch_function__


class _Carrier(torch.Tensor):
    extras: Mapping[str, Any]

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Results are plain tensors, except the copy that async_save() fills before PyTorch 2.9."""
        result = _as_plain(function, types, args, kwargs or {})
        is_copied = function is torch.Tensor.copy_ and isinstance(args[1], cls)
        if is_copied and sys._getframe(1).f_globals.get("__name__") == _STAGING:  # noqa: SLF001
            result.__class__, result.extras = cls, args[1].extras
        return result

    def __create_write_items__(self, fqn: str, _object: Any) -> list[Any]:
        from torch.distributed.checkpoint.metadata import MetadataIndex
        from torch.distributed.checkpoint.planner import WriteItem, WriteItemType

        return [WriteItem(MetadataIndex(fqn), WriteItemType.BYTE_IO)]

    def __get_tensor_shard__(self, _index: Any) -> torch.Tensor:
        plain = self.detach()
        vars(plain)["emad"] = self.extras
        return plain

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.detach().__reduce_ex__(protocol)  # type: ignore[no-untyped-call]

    def __deepcopy__(self, memo: dict[int, Any]) -> _Carrier:
        return _carrier_of(self.detach().clone(), copy.deepcopy(self.extras, memo))

    def new_empty(self, *arguments: Any, **options: Any) -> Any:
        """async_save() makes its copies with this method."""
        return _carrier_of(self.detach().new_empty(*arguments, **options), self.extras)


def _carrier_of(tensor: torch.Tensor, extras: Mapping[str, Any]) -> _Carrier:
    made = tensor.as_subclass(_Carrier)
    made.extras = extras
    return made


def put(
    layout: MutableMapping[str, Any], keys: Iterable[str], extras: Mapping[str, Any], needs_count: bool = False
) -> None:
    """Makes the smallest of these entries carry `extras`, if those have further profiles or the only count."""
    plain = [key for key in keys if is_plain(layout.get(key)) and not layout[key].requires_grad]
    if (extras["profiles"] or needs_count) and plain:
        key = min(plain, key=lambda key: (layout[key].is_floating_point(), layout[key].numel()))
        layout[key] = _carrier_of(layout[key], extras)


def take(state: MutableMapping[str, Any], prefix: str = "") -> Mapping[str, Any] | None:
    """Makes the entries under `prefix` plain tensors. Returns the extras that a checkpoint has loaded into them."""
    found = None
    for key, value in list(state.items()):
        if key.startswith(prefix) and isinstance(value, torch.Tensor):
            found = vars(value).get("emad", found)
            state[key] = value.detach() if isinstance(value, _Carrier) else value
    return found

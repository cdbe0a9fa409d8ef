"""Sources: which tensors are averaged, where they are, and how they map to the daemon's names and to a state_dict's."""

from __future__ import annotations

import abc
import operator
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch

from .._device import upload
from .._device.pieces import to_cpu
from .._errors import ManifestError
from .._group.replica_check import Replicated, all_parameters
from .._models.members import parameters_in
from .._models.mirror import Mirror
from .._models.modules import AsReal, Place, canonical_name, without_fabric
from .._models.selection import Selection, drops
from .._models.swap import Swap
from .._ranks.placement import Placement
from .._tensors import as_real
from .unaveraged import Carrier, following

Tensors = Mapping[str, Any]
Read = Callable[[Callable[[Tensors], None]], object]
"""Calls its argument with the EMA's tensors by the daemon's names. They are valid during that call only."""


class WeightSource(abc.ABC):
    """The tensors that this process pushes.

    Three kinds of names occur. A place has the name under which it is registered. The daemon drops the parts that wrappers add, so a
    view has canonical names. A state has the names of the model's own state_dict().
    """

    module: torch.nn.Module | None = None
    """The model without its wrappers, if the EMA is one of a module."""
    is_flat = False
    """Whether the model is sharded in flat ranges, as by FSDP and ZeRO-3. There can be no shadow model then."""
    infinite: Collection[str] = ()
    """The canonical names of buffers that have held infinity or NaN from the start."""
    has_refused_masks = False
    """Whether the run has infinite buffers, and is now at a daemon of an earlier release, which refuses them."""
    unlisted: tuple[str, ...] = ()
    """How the canonical names of the averaged tensors begin for which a state_dict has no keys."""

    def __init__(self, kind: str, owner: str) -> None:
        """kind: what the model is called in a made-up name. owner: the name of the public class, for messages."""
        self.kind, self.owner = kind, owner
        self.name = ""
        """The EMA's name, for messages."""
        self.places: list[Place] = []
        self.all: list[Place] = []
        """The places of all of the model's tensors, also of those that are not pushed."""
        self.lacks: Mapping[str, Any] = {}
        """For a list of parameters: the attribute ``emad.lacks``, if their module is known and has more."""
        self.placement: Placement = {}
        """Of a Megatron model: where the tensors lie in the whole model, also if the EMA is of this shard alone."""
        self.on_free: Callable[[], None] = lambda: None
        """Called when the script has freed the module, or a parameter of the list."""
        self._carrier = Carrier()
        self._tables: list[Any] = []
        self._keys: list[Any] = []

    @property
    def is_freed(self) -> bool:
        """Whether the script has freed the module, and forget_weights() is still to be called."""
        return False

    def tensors(self) -> list[Any]:
        """The tensors that are at the places now. Called in every update."""
        try:
            return list(map(operator.getitem, self._tables, self._keys))
        except KeyError as error:
            raise self.gone(
                next(p.name for p in self.places if p.key == error.args[0] and p.table.get(p.key) is None)
            ) from None

    def snapshot(self, step: int) -> list[Any]:
        """The tensors to push as this step."""
        return self.tensors()

    def named(self, step: int | None = None) -> dict[str, Any]:
        """The weights as Client.trainer takes them. step: the one they are thought to be of."""
        return {place.name: place.table[place.key] for place in self.places}

    def as_view(self) -> dict[str, Any]:
        """The weights as a view of an EMA that starts with them would have them."""
        return {canonical_name(place.name): place.table[place.key].detach() for place in self.places}

    def seed_of(self, values: Tensors) -> dict[str, Any]:
        """Values by canonical names as Trainer.seed takes them, without a copy. The model's own fill the gaps."""
        found = ((place, values.get(canonical_name(place.name))) for place in self.places)
        return {
            place.name: as_real(place.table[place.key] if value is None else value).detach() for place, value in found
        }

    def seed_of_view(self, view: Tensors) -> dict[str, Any]:
        """The same of the daemon's tensors. Never a collective."""
        return self.seed_of(view)

    def state_of(self, read: Read, copy: Callable[[torch.Tensor], torch.Tensor]) -> OrderedDict[str, Any]:
        """A copy of the EMA by the names of the model's state_dict."""
        state: OrderedDict[str, Any] = OrderedDict()

        def take(found: Tensors) -> None:
            state.clear()
            for place in self.places:
                if canonical_name(place.name) in found:
                    value = copy(found[canonical_name(place.name)])
                    state[place.state_name] = torch.view_as_complex(value) if isinstance(place.table, AsReal) else value

        read(take)
        return state

    def shapes(self) -> dict[str, tuple[int, ...]]:
        """The shapes as the daemon has them, by the registered names."""
        return {place.name: tuple(place.table[place.key].shape) for place in self.places}

    def tied(self) -> dict[str, str]:
        """The further canonical names of tied weights, each with the one that is registered."""
        return {}

    def registration(self) -> dict[str, Any]:
        """What Client.trainer needs to know of the tensors."""
        return {"buffers": [place.name for place in self.places if place.is_buffer]}

    def attributes(self) -> dict[str, Any]:
        """What readers need to know of the tensors."""
        return {}

    def selection(self) -> Selection:
        """The tensors that every schedule copies instead of averaging them."""
        return Selection([])

    def rules(self) -> list[str]:
        return self.selection().rules

    def dropped_by(self, specification: str, marked: Collection[str]) -> set[str]:
        """The tensors of which a profile holds nothing, by the names that rules know them by."""
        marked = {*marked, *self.selection().marked}
        return {name for name, *kind in self._kinds() if drops(specification, name, name in marked, *kind)}

    def following(self, view: Tensors) -> list[Place]:
        """The model's places for which an EMA with these tensors has no average. They follow the model."""
        averaged = set(map(without_fabric, view)).difference(self.infinite)
        return following(self.all, averaged)

    def parameters(self) -> Iterable[Any]:
        """The parameters of which this process may have a gradient."""
        if self.module is not None:
            return parameters_in(self.module)
        return [found for place in self.places if (found := place.found()) is not None]

    def replicated(self, target: Any) -> Replicated:
        """The parameters that other ranks of this EMA are taken to have, too."""
        return all_parameters(target, self.places)

    def adopt(self, names_at_daemon: Callable[[], Collection[str] | None]) -> None:
        """Chooses the tensors as the existing run has them. The argument returns their names, or None without such a run."""

    def check_adaptable(self, shapes: Mapping[str, tuple[int, ...]]) -> None:
        """Raises ManifestError if resume="adapt" could not tell which of a run's tensors are these."""

    def reset(self) -> None:
        """Undoes adopt(), because a new run starts."""

    def follow(self, target: Any) -> Callable[[], None] | None:
        """Looks whether the tensors are still at the places. If not, returns what binds the new ones, once no copy is running."""
        return None

    def forget_weights(self, kept: Collection[str]) -> None:
        """Lets go of the parameters of a module that has been freed, but for those with these names."""

    def is_untied(self) -> bool:
        """Whether tied weights have become different tensors."""
        return False

    def untie(self, target: Any) -> Callable[[], None]:
        """Takes the formerly tied weights in. Returns what undoes that."""
        raise ManifestError(f"weights of '{self.name}' that were tied have become different ones: {self.advice()}")

    def completed(self, view: Tensors, dropped: Callable[[], Collection[str]]) -> Tensors:
        """The daemon's tensors with the model's own for those that are new: after resume="adapt" it gets them with the next update."""
        own = {
            canonical_name(place.name): place.table[place.key].detach()
            for place in self.places
            if place.found() is not None
        }
        absent = dropped() if own.keys() - view.keys() else ()
        new = {
            name: value
            for name, value in own.items()
            if (value.shape != view[name].shape if name in view else name not in absent)
        }
        return {**view, **new}

    def report(self) -> str:
        """What to add to the daemon's report."""
        return ""

    def advice(self) -> str:
        """What to do when the model no longer fits its EMA."""
        return f"a new {self.owner} with name={self.name!r} and resume='adapt' keeps the EMA of the tensors that remain"

    def gone(self, name: str) -> ManifestError:
        return ManifestError(f"tensor '{name}' of '{self.name}' is no longer in the model: {self.advice()}")

    def completing(self, path: Any, tied_once: bool) -> AbstractContextManager[Any]:
        """Yields where to export the EMA, so that the file at `path` then has all that the model needs to load it."""
        return nullcontext(path)

    def as_saved(self, state: Any) -> Any:
        """What state_of() gives, as the model's own state_dict() would have it."""
        return state

    def carry(self, places: Sequence[Place], target: torch.nn.Module) -> None:
        """Gives another module the model's values at these places, which following() has returned."""
        self._carrier.carry(self.module, places, target)

    def carry_into(self, mirror: Mirror, takes_passing: bool) -> None:
        """Copies the layers' extra state into the shadow model. takes_passing: non-persistent buffers, too."""

    def has_other_ties(self, mirror: Mirror) -> bool:
        """Whether the shadow model ties weights that the model no longer does."""
        return False

    def died(self) -> Sequence[int]:
        """The indices of tensors that were garbage-collected since the last call."""
        return ()

    def before_restore(self, target: Any) -> None:
        """Called before a swap gives the target its raw weights back."""

    @abc.abstractmethod
    def swap_in(self, target: Any, read: Read, swap: Swap) -> None:
        """Gives the target the EMA's values until the swap is restored."""

    def needed(self) -> dict[str, list[str]]:
        """The canonical names of the tensors that a state must have, each with the names that rules know it by."""
        return {}

    def values_in(self, state: Tensors, needed: Collection[str], is_as_saved: bool) -> dict[str, Any]:
        """The tensors of a user's state by canonical names, as the model would load them, in the state's own precision.

        Of the `needed` ones it has only those that come from the state. Raises ManifestError if the state does not fit.
        is_as_saved: the model's own state_dict() has made it, rather than state_of().
        """
        return {canonical_name(name): value for name, value in state.items()}

    @abc.abstractmethod
    def copy_to(self, target: Any, read: Read) -> None:
        """Writes the EMA into the target for good."""

    @abc.abstractmethod
    def new_shadow(self, read: Read, device: torch.device | None, fence: Callable[[], None]) -> torch.nn.Module:
        """A module with the EMA's tensors, whose values are filled in later. device: where they are; None: beside the weights."""

    def fill_shadow(self, shadow: torch.nn.Module, places: Iterable[Place], view: Tensors) -> None:
        """Copies the EMA into a module that new_shadow() has made."""
        values = ((place.table[place.key], view.get(canonical_name(place.name))) for place in places)
        upload.fill((tensor, value) for tensor, value in values if value is not None)

    def _kinds(self) -> Iterable[tuple[str, bool, bool]]:
        """The name of each registered tensor, whether it has floating-point values, and whether it is a buffer."""
        found = (place for place in self.places if place.found() is not None)
        return ((canonical_name(one.name), one.table[one.key].is_floating_point(), one.is_buffer) for one in found)

    def _use(self, places: list[Place]) -> None:
        self.places = places
        self._tables, self._keys = [place.table for place in places], [place.key for place in places]

    def _check_names(self, registered: Collection[str], here: Collection[str]) -> None:
        for name in (one for one in registered if one not in here):
            raise self.gone(name)
        for name in sorted(one for one in here if one not in registered):
            raise ManifestError(f"tensor '{name}' of the model was not there when '{self.name}' began: {self.advice()}")

    def _in_registered_order(self, places: list[Place]) -> list[Place]:
        """Other places for the same names. Raises ManifestError if the names differ."""
        order = {canonical_name(place.name): index for index, place in enumerate(self.places)}
        self._check_names(order, {canonical_name(place.name) for place in places})
        return sorted(places, key=lambda place: order[canonical_name(place.name)])


def map_tensors(function: Callable[[torch.Tensor], torch.Tensor], tensors: Tensors) -> dict[str, Any]:
    """Applies a function to the values that Client.trainer takes. Of a sharded tensor a rank may have a list of boxes, or nothing."""

    def apply(value: Any) -> Any:
        if isinstance(value, list):
            return [function(box) for box in value]
        is_placeholder = value.numel() > 1 and not any(value.stride())
        return value if is_placeholder else function(value)

    return {name: apply(value) for name, value in tensors.items()}


def boxes_in(tensors: Tensors) -> list[torch.Tensor]:
    """The same values in one list."""
    return [box for value in tensors.values() for box in (value if isinstance(value, list) else [value])]


def cpu_copy(tensors: Tensors) -> dict[str, Any]:
    """A copy of them on the CPU."""
    return map_tensors(lambda tensor: to_cpu(tensor, copy=True), tensors)

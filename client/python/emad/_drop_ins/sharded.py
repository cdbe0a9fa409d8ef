"""Sharded: the part of a drop-in whose model several processes hold together. All of them make the drop-in, and each pushes its part."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Iterable, Mapping
from typing import Any

import torch

from .._client import Client, Exported, tell_overflow
from .._errors import NoModelError
from .._models.modules import Places
from .._models.optimizers import FirstStep, made_in_first_step, optimizers_of
from .._ranks import new_layout, together
from .._ranks.node_boxes import MARK, box_of
from .._ranks.shard_values import averages, fill_sharded, rows_of
from .._ranks.shards import Plan
from .._tensors import served_name, served_number
from . import names
from .average import OTHERS_SECONDS
from .given import name_of
from .shown import Shown


class Sharded(Shown):
    """The part of a drop-in that knows of the other processes."""

    _plan: Plan | None = None
    """Which process has what of the model. None: this one has all of it."""
    _refusal = ""
    """The latest refusal of a snapshot that all nodes have been told of."""

    _first_step: FirstStep | None = None
    """What the training's first step makes in each process of this node, on the average."""
    _known: Collection[str] = ()
    """Names that the average has already. Earlier releases kept tied weights under all their names, and most files have one of these."""

    def _all_places_of(self, module: torch.nn.Module) -> Places:
        """The places of all tensors that this process has of the module."""
        raise NotImplementedError

    def _places_of(self, module: torch.nn.Module) -> Any:
        """The places of all tensors that this process pushes."""
        raise NotImplementedError

    def _connect_shards(
        self,
        module: torch.nn.Module,
        group: Any,
        fallback: str,
        former_urls: Iterable[str],
        *,
        client: Client | None = None,
        url: str | None = None,
        timeout: float = 10.0,
        attributes: Mapping[str, Any] | None = None,
        choices: Mapping[str, Any] | None = None,
        **arguments: Any,
    ) -> None:
        """For a module that several processes hold. fallback: what the average is called if nobody has given it a name."""
        places = self._all_places_of(module)
        optimizers = arguments["optimizer"] = optimizers_of(arguments.get("optimizer"))
        made = made_in_first_step(optimizers, module.parameters())
        name, resume = name_of(arguments.get("name")), arguments.get("resume")

        def daemon() -> tuple[int, Collection[str]]:
            instance = self._open_client(client, url, timeout).ping().instance
            return instance, self._known if name is not None and resume != "never" and self._ask_names(name) else ()

        if name is not None:
            names.keep(name)  # before any process registers: Plan waits for all of them
        try:
            plan = Plan(places, group, fallback, daemon)
            self._share_first_step(plan, made)
            if plan.node_count > 1:
                choices = _shared_choices(choices or {})
            if name is not None and resume != "never":
                goes_back = (choices or {}).get("rewind") == "back"
                latest = arguments.get("updates", 0) if goes_back else None
                taken = new_layout.take_over(plan, self._client, name, resume or "auto", latest, list(former_urls))
                if taken == "anew":
                    plan.begin_anew()
                if resume is not None or taken != "auto":  # otherwise the first weights decide whether the average goes on
                    arguments["resume"] = taken
        except BaseException:
            if self._client is not None and self._has_own_client:
                self._client.close()
            raise
        self._plan = plan
        if plan.node_count > 1:
            attributes = {**(attributes or {}), **plan.attributes}
        failure: Exception | None = None
        try:
            self._connect(
                self._places_of(module),
                default_name=lambda: plan.name,
                attributes=attributes,
                choices={**(choices or {}), **plan.options()},
                **arguments,
            )
        except Exception as error:  # noqa: BLE001  # the other processes must hear of it
            failure = error
        self._agree(plan, failure)

    def _share_first_step(self, plan: Plan, made: FirstStep) -> None:
        """A collective. The daemon takes all processes of its node to need the same. Stages of a pipeline do not, so each says the average."""
        node = plan.attributes[MARK]["node"]
        here = [other for its_node, other in plan.tell_all((node, made)) if its_node == node]
        self._first_step = FirstStep(*(sum(parts) // len(here) for parts in zip(*here)))

    def _made_in_first_step(self) -> FirstStep | None:
        return super()._made_in_first_step() if self._plan is None else self._first_step

    def _agree(self, plan: Plan, failure: Exception | None) -> None:
        """Ends the registration: all processes go on from the same step, or all of them fail. failure: of this process."""
        try:
            behind = plan.agree(failure, self._step_continued() if failure is None else None)
            metadata = self._metadata if failure is None else {}
            while behind is not None:
                try:
                    self._go_back(behind)
                except Exception as error:  # noqa: BLE001  # the other processes must hear of it
                    failure = error
                behind = plan.agree(failure, self._step_continued())
            if plan.node_count > 1:
                try:
                    if self._metadata is not metadata:
                        self._metadata = metadata
                        self._trainer.set_attributes(metadata)
                    together.begin(plan, self._trainer, self._client.timeout)
                except Exception as error:  # noqa: BLE001  # the other processes must hear of it
                    failure = error
                plan.agree(failure, None)
        except BaseException:
            if failure is None:
                self.close()
            raise

    def _ask_names(self, name: str) -> bool:
        """Asks the daemon for the names and attributes of an average. Returns whether there is one."""
        try:
            there = self._client.show(name)
        except NoModelError:
            return False
        self._known = {box_of(row["name"], tuple(row["shape"])).tensor for row in there["tensors"]}
        self._former = {key: value for key, value in there["attributes"].items() if key != MARK}
        return True

    def _step_continued(self) -> int | None:
        """The step from which the average goes on; None: it begins."""
        return self._trainer.last_step if self._trainer.resumed and self._trainer.version else None

    def _go_back(self, step: int) -> None:
        """Goes back to the step of another node, where the former training ended before a step was published that this one has."""
        before, choices = self._trainer, self._choices
        with self._client.view(self.name, tensors=[]) as newest:  # the other nodes' versions have its mark until the next step
            self._metadata = {**self._metadata, MARK: newest._json("emad.attributes", {}).get(MARK)}
        before.set_attributes(self._metadata)
        self._choices = {**choices, "rewind": "back"}
        try:
            self._register(self._places.tensors(), step, "must")
        finally:
            self._choices = choices
        before.close()
        self._updates = self._trainer.last_step

    def _tensors_at(self, step: int | None) -> Mapping[str, torch.Tensor]:
        if self._plan is not None:
            self._plan.begin_step(step)
        return super()._tensors_at(step)

    def _tensors(self) -> list[Any]:
        if self._plan is None:
            return super()._tensors()
        self._plan.begin_step(self._updates)
        with torch.no_grad():  # entered here once, and not for each local tensor
            return super()._tensors()

    def _tell_parts(self) -> None:
        if self._plan is not None and self._plan.node_count > 1:
            together.begin(self._plan, self._trainer, self._client.timeout)

    def _settle(self, profile: str) -> int | None:
        if self._plan is None or self._plan.node_count == 1:
            return super()._settle(profile)
        self._plan.await_all("the average", self._updates, OTHERS_SECONDS)
        failure: Exception | None = None
        before, refusal = self._refusal, ""
        try:
            self.flush()
            self._refusal = refusal = self._trainer.flush().refusal
        except Exception as error:  # noqa: BLE001  # the other processes wait, and must hear of it
            failure = error
        return together.choose_step(self._plan, self._client, self.name, profile, "" if refusal == before else refusal, failure)

    @property
    def is_sharded(self) -> bool:
        """Whether several processes hold the model together: then all of them ask for its average at the same time."""
        return self._plan is not None

    @property
    def _is_first(self) -> bool:
        return super()._is_first if self._plan is None else self._plan.is_first

    @property
    def _has_other_parts(self) -> bool:
        return self.is_saved_together

    def _tell_nodes(self, mine: Any) -> list[Any]:
        return self._plan.tell_all(mine) if self._plan is not None and self._plan.node_count > 1 else [mine]

    def _tell_ranks(self, mine: Any) -> list[Any]:
        return [mine] if self._plan is None else self._plan.tell_all(mine)

    @property
    def is_saved_together(self) -> bool:
        """Whether save() needs all processes, and the first one writes the file: no node has all of the average."""
        return self._plan is not None and self._plan.node_count > 1

    def _fill(self, module: torch.nn.Module, state: Mapping[str, torch.Tensor]) -> None:
        if self._plan is not None:
            fill_sharded(module, state)
        else:
            super()._fill(module, state)

    def _read_shards(self, plan: Plan, state: dict[str, torch.Tensor]) -> None:
        held = self._places.held
        if plan.has_scattered:
            plan.await_all("state_dict()", self._updates, self._client.timeout)
        scattered = plan.scattered({name: one.shape for name, one in held.items() if one.kind is None})
        own: dict[str, Any] = {}

        def take(view_state: Mapping[str, torch.Tensor]) -> None:
            found, parts = averages(held, view_state, scattered)
            state.update(found)
            own.update(parts)

        failure: Exception | None = None
        try:
            self._read(None, take)
        except Exception as error:
            if not scattered:
                raise
            failure = error  # the other processes wait, and must hear of it
        for name, parts in plan.gathered(scattered, own, failure):
            if name in held:
                state[held[name].name] = rows_of(held[name], parts)

    def save(self, path: str | os.PathLike[str], profile: str | None = None, dtype: Any = None, *, tied_once: bool = False) -> Exported:
        if self._plan is not None and self._plan.node_count > 1:
            return self._save_together(self._plan, path, profile or self.profile, dtype)
        return super().save(path, profile, dtype, tied_once=tied_once)

    def _save_together(self, plan: Plan, path: str | os.PathLike[str], profile: str, dtype: Any) -> Exported:
        """A collective: no node has all of the average."""
        from .._ranks import nodes_save

        plan.await_all("save()", self._updates, self._client.timeout)
        failure: Exception | None = None
        try:
            self._hear_mirror()
        except Exception as error:  # noqa: BLE001  # the other processes must hear of it
            failure = error
        plan.hear_failures(failure, "read its part of the average")
        step = self._settle(profile)
        with contextlib.ExitStack() as stack:
            views: Any = None
            try:
                if plan.rank == 0:
                    opened = (self._client.view(self.name, profile, dtype=served, step=step, part=True) for served in (dtype, None))
                    views = tuple(map(stack.enter_context, opened))
            except Exception as error:  # noqa: BLE001  # the other processes must hear of it
                failure = error
            plan.hear_failures(failure, "read its part of the average")
            exported = nodes_save.save(plan, views, path)
        if plan.is_first:
            tell_overflow(exported, self.name, served_name(served_number(dtype)), path)
        return exported

    def _start_from(self, state: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        if self._plan is not None:
            return self._places.start_of(self._places.values_of(dict(state)))
        return super()._start_from(state)

    def _start_of_view(self, view: Any) -> dict[str, torch.Tensor]:
        if self._plan is not None:  # by itself: not all processes need to have this average still
            return self._places.start_of(self._places.pushed_of(view.state_dict()))
        return super()._start_of_view(view)


def _shared_choices(choices: Mapping[str, Any]) -> Mapping[str, Any]:
    """The choices for a model on several nodes. Their daemons decide separately, and must come to the same steps all the same."""
    shared = dict(choices)
    if shared.get("policy") == "skip":
        shared["policy"] = "coalesce"
    if shared.get("guards") is None:  # a NaN at one node must not refuse a step that the others average
        shared["guards"] = "nonfinite=skip-tensor"
    return shared

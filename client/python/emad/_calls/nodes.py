"""Opens one view of an EMA that is sharded across the daemons of several nodes.

The daemons do not communicate, so the reader must find a step that all of them have. It asks each for its newest step.
If these differ, it tries the highest, which the lagging daemons should publish soon. If that fails, it tries the
lowest, which the other daemons may still have.

Only Client.view() uses this module. Other multi-node reads use client/join/join.h, which copies the shards. This
module maps the shards of local daemons without copying, and fetches only the slices that a sharded evaluator needs.
"""

from __future__ import annotations

import contextlib
import difflib
import errno
import fnmatch
import json
import re
import struct
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple, TypeVar

from .._base.safetensors import SIZE_BYTES, add_tied, header_of, header_size
from .._connection import Connection, link_of
from .._errors import Error, ManifestError, NoModelError, NoVersionError, RevokedError, error_from
from .._errors import TimeoutError as EmadTimeoutError
from .._ranks.node_boxes import (
    MARK,
    STEPS,
    UNFINISHED,
    NodeBox,
    box_of,
    gap_in,
)
from .._ranks.standing import Standing, warn_differences
from .._view import View, stored_in
from .._view import open_view as open_one
from .._warn import warn
from .nodes_view import NodesView

_Answer = TypeVar("_Answer")

_ADVANCE_SECONDS = 1.0  # how long a reader waits for a step that training has not reached yet
_RESTORING = ("seeded", "rewound", "continued")  # the kinds of history entry that resuming a run writes
_PAUSE_SECONDS = 0.05
# The daemon pads its safetensors headers, so try to parse only this many bytes before reading a whole header.
_HEADER_BYTES = 16384


class Wish(NamedTuple):
    """The arguments of Client.view()."""

    model: str
    profile: str | None
    min_step: int | None
    step: int | None
    dtype: Any
    tensors: list[str] | None
    module: Any


class _Header(NamedTuple):
    """The shapes of a daemon's tensors, and the `emad.nodes` attribute that says which shard of the EMA they are."""

    shapes: dict[str, tuple[int, ...]]
    mark: dict[str, Any]


class _Nodes:
    """Sends requests to the daemons of all nodes in parallel."""

    def __init__(self, clients: Sequence[Connection], threads: ThreadPoolExecutor):
        self.clients = clients
        self._threads = threads

    def ask(self, question: Callable[[int, Connection], _Answer]) -> list[_Answer]:
        """Returns each daemon's answer. On failure, closes any views among them and raises with the daemon's URL."""
        asked = [self._threads.submit(question, index, client) for index, client in enumerate(self.clients)]
        answers: list[_Answer] = []
        failures: list[Error] = []
        for client, future in zip(self.clients, asked):
            try:
                answers.append(future.result())
            except Error as error:
                failures.append(_named(error, client))
        if failures:
            _close(answers)
            raise next((error for error in failures if not isinstance(error, NoVersionError)), failures[0])
        return answers


def _named(error: Error, client: Connection) -> Error:
    """Returns a copy of the error with the daemon's URL in its message."""
    text = str(error)
    return error_from(
        error.code, error.name, text if str(client.url) in text else f"{client.url}: {text}", error.reason
    )


def _close(answers: Sequence[Any]) -> None:
    for answer in answers:
        if isinstance(answer, View):
            answer.close()


def open_view(clients: Sequence[Connection], wish: Wish, timeout: float | None) -> NodesView:
    """Opens the newest step that all daemons have. Waits for one if there is none yet."""
    try:
        return _open_common(clients, wish, timeout)
    except NoModelError:
        # NAME@STEP names a best version that was kept on disk. A node that joined the run after that step lacks it, so
        # retry without such nodes. _open_common() checks that the remaining nodes have all shards.
        holders = [client for client in clients if re.search(r"@\d+$", wish.model) and _is_sharded_at(client, wish)]
        if len(holders) in (0, len(clients)):
            raise
        return _open_common(holders, wish, timeout)


def _is_sharded_at(client: Connection, wish: Wish) -> bool:
    try:
        return bool(_header_of(client, wish, None).mark)
    except NoModelError:
        return False


def _open_common(clients: Sequence[Connection], wish: Wish, timeout: float | None) -> NodesView:
    seconds = clients[0].timeout if timeout is None else timeout
    deadline = time.monotonic() + seconds
    with ThreadPoolExecutor(len(clients), "emad-nodes") as threads:
        nodes = _Nodes(clients, threads)
        parts = _Parts(clients, nodes.ask(lambda _, client: _header_of(client, wish, timeout)), wish)
        if timeout is None:  # do not count the time that the daemons took to read their shards from disk
            deadline = time.monotonic() + seconds
        before = first = wish.min_step or 0
        while True:
            # These views contain no weights. They only keep a local daemon from freeing the version before it is read.
            opened: list[View] = []
            latest = wish.step or 0
            try:
                if wish.step is None:
                    opened += _newest(nodes, parts, wish, first, deadline)
                    latest = max(view.step for view in opened)
                common = min((view.step for view in opened), default=latest)
                if common < latest:
                    soon = min(deadline, time.monotonic() + _ADVANCE_SECONDS)
                    with contextlib.suppress(NoVersionError, EmadTimeoutError):
                        return _open(nodes, parts, wish, latest, opened, soon)
                    with contextlib.suppress(NoVersionError):
                        return _open(nodes, parts, wish, common, opened, deadline)
                return _open(nodes, parts, wish, latest, opened, deadline)
            except (NoVersionError, RevokedError) as error:
                if wish.step is not None:
                    raise
                if time.monotonic() >= deadline:
                    raise EmadTimeoutError(
                        f"timed out after {seconds:g} s waiting for all nodes to have the EMA of the same step: "
                        f"{error}. Check that all nodes are training, or pass a longer timeout"
                    ) from error
                # Training moved on, and some daemon freed this step before all of them had opened it. Next time, wait
                # for a future step: twice as far ahead as training has advanced since the previous attempt.
                first, before = latest + 2 * max(1, latest - before), latest
            finally:
                _close(opened)


def _left(deadline: float) -> float:
    return max(0.0, deadline - time.monotonic())


def _newest(nodes: _Nodes, parts: _Parts, wish: Wish, first: int, deadline: float) -> list[View]:
    """Opens each daemon's newest version, after waiting briefly for it to reach the step `first`."""

    def open_probe(index: int, client: Connection, step: int, timeout: float) -> View:
        return open_one(client, wish.model, wish.profile, step, timeout, tensors=parts.witness(index))

    if first > (wish.min_step or 0):
        with contextlib.suppress(EmadTimeoutError):
            return nodes.ask(
                lambda index, client: open_probe(index, client, first, min(_left(deadline), _ADVANCE_SECONDS))
            )
    return nodes.ask(lambda index, client: open_probe(index, client, wish.min_step or 0, _left(deadline)))


def _header_of(client: Connection, wish: Wish, timeout: float | None) -> _Header:
    deadline = time.monotonic() + (client.timeout if timeout is None else timeout)
    while True:
        try:
            size = client.read_image(
                wish.model, wish.profile, count=SIZE_BYTES, min_step=wish.min_step, timeout=timeout
            ).data
            break
        except NoVersionError:  # the daemon has not published the first version yet
            if time.monotonic() >= deadline:
                raise
            time.sleep(_PAUSE_SECONDS)
    byte_count = header_size(size)

    def read(count: int) -> tuple[dict[str, Any], dict[str, str]]:
        return header_of(client.read_image(wish.model, wish.profile, offset=SIZE_BYTES, count=count).data)

    try:
        header, metadata = read(min(byte_count, _HEADER_BYTES))
    except ValueError:
        header, metadata = read(byte_count)
    attributes = json.loads(metadata.get("emad.attributes") or "{}")
    add_tied(header, metadata)
    return _Header({name: tuple(fields["shape"]) for name, fields in header.items()}, attributes.get(MARK) or {})


def _open(nodes: _Nodes, parts: _Parts, wish: Wish, step: int, opened: list[View], deadline: float) -> NodesView:
    """Opens the given step at all daemons, and checks that the shards belong to one EMA.

    `opened` starts with a view of each daemon's newest version, if the caller has opened those. They are reused if they
    are of `step`. Temporary views that this function opens are appended to `opened` for the caller to close.
    """
    fitting = {index: view for index, view in enumerate(opened[: len(nodes.clients)]) if view.step == step}

    def head_of(index: int, client: Connection) -> View:
        if index in fitting:
            return fitting[index]
        return open_one(
            client, wish.model, wish.profile, None, _left(deadline), tensors=parts.witness(index), step=step
        )

    newest = [view.step for view in opened[: len(nodes.clients)]]
    heads = nodes.ask(head_of)
    opened += heads
    _check_together(nodes.clients, heads)
    refusals = nodes.ask(lambda _, client: _refusal_at(client, wish.model, step))
    views = nodes.ask(
        lambda index, client: open_one(
            client,
            wish.model,
            wish.profile,
            None,
            _left(deadline),
            wish.dtype,
            parts.names(index),
            step,
            parts.elements(index),
        )
    )
    if any(view.version != head.version for view, head in zip(views, heads)):
        _close(views)
        raise RevokedError(f"step {step} of '{wish.model}' was replaced while it was being opened: try again")
    # warn_differences() warns about daemons that lag behind. If `step` is the highest step in `newest`, all daemons
    # have reached it by now, so do not pass the steps that they had earlier.
    steps = newest if step < max(newest, default=0) else [step] * len(heads)
    urls = [str(client.url) for client in nodes.clients]
    updates, witnesses = [view.updates for view in heads], [_steps_in(view) for view in heads]
    warn_differences(wish.model, list(map(Standing, urls, steps, updates, witnesses, refusals)))
    if not any(refusals):
        _warn_of_skipped_tensors(wish.model, urls, heads)
    return NodesView(wish.model, wish.profile, [views[index] for index in parts.order], parts.boxes)


def _check_together(clients: Sequence[Connection], views: Sequence[View]) -> None:
    """Raises unless all views are shards of the same run, written by the same job, and none is being resharded."""
    marks = [json.loads(view.image_metadata.get("emad.attributes") or "{}").get(MARK) or {} for view in views]
    launches: dict[str | None, Connection] = {}
    for client, view, mark in zip(clients, views, marks):
        if UNFINISHED in view.metadata:
            raise RevokedError(
                f"{client.url} is still resharding the EMA '{view.model}', because training has restarted on other "
                "nodes: try again after the next update"
            )
        if mark.get("id") != marks[0].get("id"):
            raise ManifestError(
                f"{client.url} has a different run of '{view.model}' than {clients[0].url}, so their shards do not "
                "form one EMA. Check that both daemons belong to the same training job"
            )
        # Each start of a training job has its own "launch" id, so different ids mean that two jobs wrote the shards.
        # Skip shards that a resume has just restored: they already have the new job's id, while the other shards get it
        # only with the next update.
        if not any(entry["step"] == view.step and entry["change"] in _RESTORING for entry in view.history):
            launches.setdefault(mark.get("launch"), client)
    if len(launches) > 1:
        one, other, *_ = launches.values()
        raise ManifestError(
            f"the shards at {other.url} and {one.url} cannot be joined: two jobs have continued this run separately. "
            "Pass only the daemons of one job"
        )


def _warn_of_skipped_tensors(model: str, urls: Sequence[str], views: Sequence[View]) -> None:
    steps = [int(view.image_metadata.get("emad.partial_step", 0)) for view in views]
    if len(set(steps)) > 1:
        warn(
            f"'{model}': {urls[steps.index(max(steps))]} has skipped tensors with NaN or infinite values at step "
            f"{max(steps)}, so that step is averaged into only some of the EMA's shards. Check whether training has "
            "diverged"
        )


def _refusal_at(client: Connection, model: str, step: int) -> str:
    """Returns why a daemon rejected or skipped weights at this step or a later one, or "" if it did not."""
    texts = [row.get("refusal") or "" for row in link_of(client).show(model)["ranks"]]
    return next((text for text in texts if (found := re.match(r"step (\d+)", text)) and int(found[1]) >= step), "")


def _steps_in(view: View) -> tuple[float, ...]:
    """Returns the EMA of the STEPS tensor, a fingerprint of which steps were averaged, or () if the run has none."""
    if STEPS not in view:
        return ()
    stored = stored_in(view, STEPS)
    return tuple(value for (value,) in struct.iter_unpack("<d" if stored.dtype == "F64" else "<f", stored.data))


class _Parts:
    """Decides which slices to read from which daemon."""

    def __init__(self, clients: Sequence[Connection], headers: Sequence[_Header], wish: Wish):
        self._headers = headers
        # If several nodes hold the same slice, it is read from the first of them.
        self.order = sorted(range(len(headers)), key=lambda index: headers[index].mark.get("node", index))
        held: dict[str, list[tuple[int, str, NodeBox]]] = {}
        for index in self.order:
            for name, shape in headers[index].shapes.items():
                box = box_of(name, shape)
                if name == STEPS:
                    continue
                others = held.setdefault(box.tensor, [])
                if not any(other.has(box.offset, box.extent) for _, _, other in others):
                    others.append((index, name, box))
        for tensor, found in held.items():  # drop empty slices, which occur if a tensor has fewer rows than ranks
            held[tensor] = [part for part in found if 0 not in part[2].extent] or found[:1]
        chosen = _choose(list(held), wish)
        self.boxes: dict[str, list[tuple[int, str, NodeBox]]] = {}
        urls = ", ".join(str(client.url) for client in clients)
        missing = self._missing()
        for tensor in chosen:
            _check_whole([box for _, _, box in held[tensor]], f"{urls}{missing}")
            self.boxes[tensor] = [(self.order.index(index), name, box) for index, name, box in held[tensor]]
        if missing and wish.tensors is None:  # the missing node may be the only one to hold some tensors
            raise ManifestError(
                f"only part of the EMA '{wish.model}' is on the daemons that you passed ({urls}){missing}. Pass the "
                "daemons of all nodes to emad.Client([...])"
            )
        self._elements = None if wish.module is None else _elements_of(wish.module, self.boxes)

    def witness(self, index: int) -> list[str]:
        """Returns the names of the tensors to request from daemon `index` for a view that holds no weights.

        That is only the small STEPS tensor, which shows which steps the daemon has averaged, if the run has it.
        """
        return [STEPS] if STEPS in self._headers[index].shapes else []

    def names(self, index: int) -> list[str] | None:
        """Returns the names of the tensors to request from a daemon, or None for all of them."""
        place = self.order.index(index)
        wanted = [name for boxes in self.boxes.values() for node, name, _ in boxes if node == place]
        return None if len(wanted) + len(self.witness(index)) == len(self._headers[index].shapes) else wanted

    def elements(self, index: int) -> list[tuple[str, int, int]] | None:
        """Returns the element ranges (name, start, count) to request from a daemon, or None for all elements."""
        return None if self._elements is None else self._elements.get(self.order.index(index), [])

    def _missing(self) -> str:
        """Returns an error message suffix that names a node whose shard is missing, or "" if none is."""
        marks = [header.mark for header in self._headers]
        count = max(mark.get("nodes", 0) for mark in marks)
        shards = {mark.get("shard") for mark in marks}
        if all(len(shards) == mark.get("shards") for mark in marks):  # any missing nodes are only replicas
            return ""
        missing = sorted(set(range(count)) - {mark.get("node") for mark in marks})
        return (
            f": it is sharded over {count} nodes, and the daemon of node {missing[0]} is not among them"
            if missing
            else ""
        )


def _check_whole(boxes: Sequence[NodeBox], where: str) -> None:
    """Raises ManifestError unless the slices together cover their tensor."""
    tensor, shape = boxes[0].tensor, boxes[0].shape
    if any(box.shape != shape for box in boxes):
        raise ManifestError(
            f"the daemons disagree on the shape of tensor '{tensor}': {sorted({box.shape for box in boxes})} at "
            f"{where}. They seem to hold different models: pass only the daemons of one training job"
        )
    gap = gap_in(shape, tuple((box.offset, box.extent) for box in boxes))
    if gap is not None:
        raise ManifestError(
            f"the EMA's shard {NodeBox(tensor, shape, *gap).name} is missing from {where}: pass the daemons of all "
            "nodes"
        )


def _choose(tensors: list[str], wish: Wish) -> list[str]:
    """Returns the tensors that match the names or patterns which were passed to Client.view()."""
    if wish.tensors is None:
        return tensors
    chosen: dict[str, None] = {}
    for text in wish.tensors:
        found = [text] if text in tensors else [name for name in tensors if fnmatch.fnmatchcase(name, text)]
        if not found:
            nearest = difflib.get_close_matches(text, tensors, 1, 0)
            hint = f"; did you mean '{nearest[0]}'?" if nearest else ""
            raise error_from(-errno.ENOENT, "ENOENT", f"model '{wish.model}' has no tensor '{text}'{hint}")
        chosen.update(dict.fromkeys(found))
    return list(chosen)


def _elements_of(
    module: Any, boxes: dict[str, list[tuple[int, str, NodeBox]]]
) -> dict[int, list[tuple[str, int, int]]]:
    """Returns the element ranges (name, start, count) that this rank's shard of `module` needs from each node."""
    from .._ranks.boxes import Box
    from .._ranks.held import by_key, held_for

    found: dict[int, list[tuple[str, int, int]]] = {}
    for tensor, held in by_key(held_for(module, boxes)).items():
        for node, name, part in boxes.get(tensor, ()):
            for _, (_, _, box) in held:
                shared = part.shared_with(box.offset, box.extent)
                if shared:
                    at = tuple(begin - first for begin, first in zip(shared[0], part.offset))
                    runs = Box(at, shared[1], ()).runs(part.extent)
                    found.setdefault(node, []).extend((name, first, count) for first, count in runs)
    return found

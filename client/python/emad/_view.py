"""View: one consistent version of an average, read in place.

The image of a profile is a whole safetensors file in shared memory. A view maps it a second time, privately and
copy-on-write: tensors over it may be handed to code that insists on writable memory, and a write by mistake stays in
this process. The mapping lives as long as the last array over it. Its values never change: before the
daemon may reuse the memory, because the view is closed or old, this process copies the pages that arrays lie over.

Of a daemon over the network the library copies the image first, or what is wanted of it, in the dtype that is wanted:
the memory is this process's own, and is never taken back.

A tensor that is asked for by its name is found without reading what the image's header says of the others.

A view may be asked for another dtype. Then the library converts what is not kept in it, each tensor when it is taken,
into memory of its own.
"""

from __future__ import annotations

import errno
import functools
import contextlib
import json
import math
import mmap
import threading
import time
import weakref
from collections import OrderedDict
from collections.abc import Mapping
from ctypes import CDLL, addressof, byref, c_char_p, c_ubyte, c_uint64, c_void_p
from typing import Any, Callable, Collection, Dict, Iterator, List, NamedTuple, Optional, Set, Tuple, TypeVar

from . import _library, _scores
from ._base.abi import EMAD_EREVOKED, CElements, CViewInfo, CViewOptions, CViewTensor
from ._push.arguments import step_number
from ._base.own_names import NAMES, own_name
from ._base.closing import close_unless_program_ends
from ._connection import Connection, link_of, wait_in_slices
from ._errors import ClosedError, CorruptError, ManifestError, RevokedError
from ._library import milliseconds
from ._ranks.node_boxes import MARK, NodeBox, box_of
from ._base.safetensors import (
    OWN_ATTRIBUTES, SIZE_BYTES, add_tied, header_of, header_size, metadata_of, without_metadata,
)
from ._tensors import DTYPES, FLOATS, kept_name, numpy_dtype, served_name, served_number, strides_of, torch_dtype
from ._base.waiting import reported
from ._warn import warn

_PAGE_BYTES = 4096  # a kernel's pages have this size or a multiple of it

_Value = TypeVar("_Value")


class _Entry(NamedTuple):
    dtype: str
    shape: Tuple[int, ...]
    offset: int
    count: int


class Stored(NamedTuple):
    """A tensor in the image of one daemon, for readers that may have neither NumPy nor PyTorch."""

    shape: Tuple[int, ...]
    dtype: str
    served_dtype: str
    """The dtype in which the view gives it."""
    data: memoryview
    """Valid while the view is open."""


class _Held:
    """The memory under the arrays and tensors of a view, as long as somebody uses them."""

    image = memoryview(b"")

    def __init__(self, model: str) -> None:
        self.model = model
        self._parts: "Dict[int, weakref.ref[Any]]" = {}  # by their offsets in the image
        self._kept: Set[int] = set()  # the offsets of the parts whose pages are this process's own
        self.timer: Optional[threading.Timer] = None
        self.flats: Dict[str, Any] = {}
        """The whole image as a torch tensor, by dtype. See View._borrowed()."""

    def part(self, offset: int, byte_count: int) -> Any:
        """Some bytes of the image, as an object that lives as long as the arrays and tensors over them."""
        known = self._parts.get(offset)
        part = known and known()
        if part is None:
            part = (c_ubyte * byte_count).from_buffer(self.image, offset)
            if offset not in self._kept:
                self._parts[offset] = weakref.ref(part)
        return part

    def is_kept(self, offset: int) -> bool:
        return offset in self._kept

    def keep(self, check: Callable[[], object], is_always_checked: bool = False) -> None:
        """Writes into each page that is still used, so that the kernel copies it for this process.

        check: raises if the daemon has taken the memory back meanwhile.
        """
        self.flats.clear()
        parts = {offset: part for offset, known in self._parts.copy().items() if (part := known()) is not None}
        for offset, part in parts.items():
            memory = self.image[offset : offset + len(part)]
            for places in (slice(None, None, _PAGE_BYTES), slice(-1, None)):
                memory[places] = memory[places]
        self._parts.clear()
        if parts or is_always_checked:
            check()
        self._kept.update(parts)

    def let_go(self) -> None:
        """Forgets which memory is used: the daemon has taken it back, and the values are wrong."""
        self.flats.clear()
        self._parts.clear()


class View(Mapping):
    """A version of a profile: a read-only mapping of tensor names to NumPy arrays. Made by Client.view.

    The values of its arrays and tensors never change. The daemon guarantees the memory for 30 s (lease-min=), and may
    then reclaim it. So those that are in use are copied when half of that time is over, or when the view is closed.
    Taking another one after the daemon has reclaimed the memory raises RevokedError.

    dtype: the safetensors name of the dtype that was asked for, or None. Tensors that are stored in another one
    are then converted on each access, into private copies, which are checked already; integers stay as they are.
    """

    _has_own_names = True  # The view of a shard has the stored names, by which the shards are joined.
    _by_own_name: Optional[Dict[str, str]] = None
    _evaluator: Any = None  # of a view that was opened as the newest version, which training may overwrite

    __hash__ = object.__hash__
    __eq__ = object.__eq__  # that of Mapping would compare arrays

    def __init__(self, client: Connection, model: str, profile: Optional[str], handle: c_void_p, served: int = 0, is_part: bool = False):
        self.model = model
        self.profile = profile
        self.dtype: Optional[str] = served_name(served)
        self._served = served
        self._is_part = is_part  # the view has some of the image's tensors alone
        self._is_copy = client.is_remote
        self._client = client
        self._library = _library.load()
        self._lock = threading.RLock()  # after Ctrl-C or in a signal handler, the thread that closes the view may still hold it
        self._held = _Held(model)
        self._finalizer = close_unless_program_ends(self, _close, self._library, handle, link_of(client).handle, self._held)
        self._handle: Optional[c_void_p] = handle
        self._checked = False
        self._is_kept = False  # Whether all that was read so far is known to be right, and safe from the daemon.
        lease_ms = self._library.emad_view_lease_ms(handle)
        self._keep_at = time.monotonic() + lease_ms / 2000 if lease_ms >= 0 else math.inf
        self._entries: Optional[Dict[str, _Entry]] = None
        self._found: Dict[str, _Entry] = {}  # the tensors that were asked for by name, while _entries is None
        self._may_be_part = True  # False: the whole average is wanted, and not what one of several nodes has of it
        self._strings: Optional[Dict[str, str]] = None
        info = CViewInfo()
        _library.check(self._library.emad_view_facts(handle, byref(info)))
        self._scored = _scores.named(handle)
        self.version: int = info.version
        self.step: int = info.step
        self.updates: int = info.updates
        self.decay: float = info.decay
        """The decay of the version's last update."""
        self.published: float = info.published_us / 1e6
        """When the daemon published the version, in seconds since 1970."""
        self.image_bytes: int = info.image_bytes
        self._address = addressof(info.image.contents)
        self._tensor_count: Optional[int] = info.tensor_count if is_part else None
        # The image begins at a multiple of 4096 bytes. A mapping has to begin at a whole page, and a page may have 64 KiB.
        before = info.fd_offset % mmap.ALLOCATIONGRANULARITY
        mapping = mmap.mmap(
            info.fd, before + info.image_bytes, access=mmap.ACCESS_COPY, offset=info.fd_offset - before
        )
        self._image = self._held.image = memoryview(mapping)[before:]

    def check(self) -> None:
        """Raises RevokedError if the daemon has reclaimed the memory before the tensors in use were copied.

        That can happen to a process that was stopped. What was read must then be discarded. Leaving a with block calls
        it, unless you have done so yourself.
        """
        with self._lock:
            self._open_handle()
            if not self._is_kept:
                self._check_lease()
            self._checked = True

    def _check_lease(self) -> None:
        with self._lock:
            try:
                _library.check(self._library.emad_view_check(self._open_handle()))
            except RevokedError:
                self._held.let_go()
                raise

    def _keep(self) -> None:
        with self._lock:
            self._held.keep(self._check_lease, is_always_checked=True)
            self._is_kept = True

    def close(self) -> None:
        """Lets the daemon reuse the memory. Arrays and tensors that are still used keep their values: they are copied."""
        with self._lock:
            self._count()  # for len(), which also answers when the view is closed
            self._handle = None
            self._finalizer()

    def __enter__(self) -> "View":
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        try:
            if kind is None and self._handle is not None and not self._checked:
                self.check()
        finally:
            self.close()

    def __getitem__(self, name: str) -> Any:
        """A read-only NumPy array over the shared memory, or a converted copy."""
        import numpy

        entry = self._entry(name)
        served = self._served_dtype(entry)
        dtype = numpy_dtype(served)
        if dtype is None:
            raise TypeError(
                f"tensor '{name}' is {served}, which NumPy does not have; use tensor('{name}') or state_dict(), or install ml_dtypes"
            )
        if not entry.count:
            return numpy.empty(entry.shape, dtype)
        if served != entry.dtype:
            array = numpy.empty(entry.shape, dtype)
            self._read(name, entry, served, array.ctypes.data)
            return array
        # NumPy cannot make an array writable again if its memory is read-only.
        return numpy.frombuffer(memoryview(self._memory(entry)).toreadonly(), dtype).reshape(entry.shape)

    def tensor(self, name: str) -> Any:
        """A torch tensor over the shared memory, or a converted copy.

        Writing into it changes this process' copy of the page alone.
        """
        import torch

        entry = self._entry(name)
        served = self._served_dtype(entry)
        dtype = torch_dtype(served)
        if dtype is None:
            raise TypeError(
                f"tensor '{name}' is {served}, which torch {torch.__version__} does not have: upgrade PyTorch"
            )
        if not entry.count:
            return torch.empty(entry.shape, dtype=dtype, device="cpu")
        if served != entry.dtype:
            tensor = torch.empty(entry.shape, dtype=dtype, device="cpu")
            self._read(name, entry, served, tensor.data_ptr())
            return tensor
        flat = torch.frombuffer(self._memory(entry), dtype=dtype)
        return flat if len(entry.shape) == 1 else flat.view(*entry.shape or [()])  # PyTorch parses numbers faster than a tuple

    def _borrowed(self, name: str) -> Any:
        """As tensor(), but faster. Drop it before close(), which would otherwise copy the whole image."""
        entry = self._entries.get(name) if self._entries and self._handle is not None else None
        if entry is None or not entry.count or self._is_copy or self._served_dtype(entry) != entry.dtype:
            return self.tensor(name)
        kind, shape, offset, _ = entry
        width = DTYPES[kind][1]
        if (flat := self._held.flats.get(kind)) is None:
            import torch

            with self._lock:
                if self._is_kept or (dtype := torch_dtype(kind)) is None:
                    return self.tensor(name)
                image = self._held.part(0, self.image_bytes)
                flat = self._held.flats[kind] = torch.frombuffer(image, dtype=dtype, count=self.image_bytes // width)
        return self.tensor(name) if offset % width else flat.as_strided(shape, strides_of(shape), offset // width)

    def _all_borrowed(self) -> Dict[str, Any]:
        """As _borrowed() for each name. Its checks depend on the dtype alone, and take longer than making a tensor."""
        found, flats = {}, self._held.flats if self.dtype is None and not self._is_copy else {}
        for name, (kind, shape, offset, count) in self._tensors().items():
            if (flat := flats.get(kind)) is None or not count or offset % (width := DTYPES[kind][1]):
                found[name] = self._borrowed(name)
            else:
                found[name] = flat.as_strided(shape, strides_of(shape), offset // width)
        return found

    def _values(self, name: str) -> "List[Tuple[NodeBox, Any]]":
        """A tensor with its place in the whole one, for those who need a part of it. A view of several nodes has more than one."""
        tensor = self._borrowed(name)
        return [(box_of(name, tuple(tensor.shape)), tensor)]

    def state_dict(self, device: Any = None) -> "OrderedDict[str, Any]":
        """All tensors as torch tensors over the shared memory: nothing is copied but what has to be converted.

        device: return copies on this device; to a GPU they go through pinned memory.
        """
        state = OrderedDict((name, self.tensor(name)) for name in self)
        if device is None:
            return state
        import torch

        from ._device.upload import fill

        copies = OrderedDict((name, torch.empty_like(tensor, device=device)) for name, tensor in state.items())
        fill((copies[name], tensor) for name, tensor in state.items())
        return copies

    def load_into(self, module: Any, strict: bool = True) -> None:
        """Copies the EMA into a torch module, in place; with a sharded module, each rank copies its shard.

        strict: ManifestError where the module or the view has a tensor that the other one does not have.
        It says why the EMA lacks a tensor. For a frozen quantized base it only warns.
        """
        from ._ranks.shard_values import load

        load(self._stored_names(), self._values, module, strict, self.image_metadata)
        self.check()

    def score(self, scores: Any = None, *, lower: _scores.Lower = None, **named: Any) -> None:
        """Stores metrics of this version: view.score(accuracy=0.93), or view.score({"val/loss": 0.2}).

        The best version of each metric stays on the daemon's disk until a better one comes: client.view(model, best="accuracy") opens
        it. NaN is stored, but is never the best. Scoring a name again replaces its value. The view may be closed by then.

        After a client's first score, the daemon writes each newest version that it opens to disk, as for
        watch(..., score=True). A MetricWarning reports a value that is no number, and a version that was rolled back.

        Args:
            scores: Numbers by their names, which may be any printable text of up to 128 bytes.
            lower: Whether lower is better, for all these metrics or by name: {"crps": True}. The run remembers it.
                Without it emad goes by a plain, well-known name, such as val_loss or mAP. Of any other metric it keeps
                the lowest and the highest version, which best="NAME=min" and "NAME=max" read.
            **named: More metrics.

        Raises:
            NoVersionError: The first version that the client scores has left memory. Use watch(..., score=True).
            AwayError: The daemon has been unreachable for a minute.
            TimeoutError: Its disk has made no progress for ten minutes.
            SystemCallError: With errno EACCES, the client lacks the daemon's push permission.
        """
        values = _scores.by_name(scores, named)
        with self._evaluator.scoring(self) if self._evaluator else contextlib.nullcontext():
            _scores.give(self._versions(), values, lower)

    def _versions(self) -> List[_scores.Version]:
        """Names the version at each daemon that the view is from, so that scores can be given there."""
        return [_scores.Version(self._client, self.model, self.profile, self._scored)]

    @property
    def image_metadata(self) -> Dict[str, str]:
        """The image's own metadata, strings only as in safetensors: emad.schedule, emad.rules, emad.decay, ..."""
        return dict(self._texts())

    @property
    def attributes(self) -> Dict[str, Any]:
        """The attributes that are stored with the model."""
        hidden = OWN_ATTRIBUTES if "nodes" in mark_of(self) else (*OWN_ATTRIBUTES, MARK)
        return {name: value for name, value in self._json("emad.attributes", {}).items() if name not in hidden}

    @property
    def metadata(self) -> Dict[str, Any]:
        """What the push of this version carried as its metadata; {} for nothing."""
        return self._json("emad.metadata", {})

    @property
    def history(self) -> List[Dict[str, Any]]:
        """What was changed while the profile ran, oldest first.

        Each has "step", "updates" and "change" (started, schedule, seeded, rewound, continued), and some "from" and
        "to".
        """
        return self._json("emad.history", [])

    def __iter__(self) -> Iterator[str]:
        stored = self._stored_names()
        names = self._json("emad.attributes", {}).get(NAMES) if self._has_own_names else None
        return (own_name(names, name) for name in stored) if names else iter(stored)

    def _stored_names(self) -> Collection[str]:
        return self._tensors()

    def _stored_name(self, name: Any) -> Any:
        """The name under which a tensor is stored, if it is in a layer called "module"."""
        if not (isinstance(name, str) and "module." in name and self._has_own_names):
            return name
        if self._by_own_name is None:
            self._by_own_name = dict(zip(self, self._stored_names()))
        return self._by_own_name.get(name, name)

    def __contains__(self, name: object) -> bool:
        return self._stored_name(name) in self._tensors() if self._handle is None else self._find(name) is not None

    def __len__(self) -> int:
        with self._lock:
            self._count()
        return len(self._index()) if self._tensor_count is None else self._tensor_count

    def __reduce__(self) -> str:
        raise TypeError(f"{self!r} cannot be copied or pickled: copy its tensors, or open a view in the other process")

    def __repr__(self) -> str:
        state = "closed" if self._handle is None else f"{self.image_bytes} bytes"
        return f"<emad.View {self.model!r} {self.profile or ''} version {self.version}, step {self.step}: {state}>"

    def _json(self, key: str, absent: Any) -> Any:
        text = self._texts().get(key)
        return json.loads(text) if text else absent

    def _count(self) -> None:
        info = CViewInfo()
        if self._handle is not None and self._tensor_count is None and self._library.emad_view_info(self._handle, byref(info)) == 0:
            self._tensor_count = info.tensor_count

    def _open_handle(self) -> c_void_p:
        if self._handle is None:
            raise ClosedError(
                f"the view of '{self.model}' is closed: read it inside its `with` block, or open a new one"
            )
        return self._handle

    def _entry(self, name: str) -> _Entry:
        self._open_handle()
        entry = self._find(name)
        if entry is None:
            raise KeyError(f"'{self.model}' holds no tensor '{name}'")
        return entry

    def _find(self, name: object) -> Optional[_Entry]:
        self._refuse_part()
        name = self._stored_name(name)
        entry = (self._found if self._entries is None else self._entries).get(name)  # type: ignore[call-overload]
        if entry is not None or self._entries is not None or not isinstance(name, str) or "\0" in name:
            return entry
        found = CViewTensor()
        with self._lock:
            code = self._library.emad_view_find(self._open_handle(), name.encode(errors="replace"), byref(found))
            if code == EMAD_EREVOKED:
                self._held.let_go()
            if code != -errno.ENOENT:
                _library.check(code)
                self._found[name] = self._entry_of(found)[1]
        return self._found.get(name)

    def _memory(self, entry: _Entry) -> Any:
        byte_count = entry.count * DTYPES[entry.dtype][1]
        if self._is_copy:
            return self._image[entry.offset : entry.offset + byte_count]
        with self._lock:
            part, seconds = self._held.part(entry.offset, byte_count), self._keep_at - time.monotonic()
            if (seconds <= 0 or self._is_kept) and not self._held.is_kept(entry.offset):
                self._keep()
            elif self._held.timer is None and 0 < seconds < math.inf:
                self._held.timer = _timer(seconds, weakref.WeakMethod(self._keep))
        return part

    def _stored(self, name: str) -> Stored:
        entry = self._entry(name)
        data = self._image[entry.offset : entry.offset + entry.count * DTYPES[entry.dtype][1]]
        return Stored(entry.shape, entry.dtype, self._served_dtype(entry), data)

    def _served_dtype(self, entry: _Entry) -> str:
        return self.dtype if self.dtype is not None and entry.dtype in FLOATS else entry.dtype

    def _read(self, name: str, entry: _Entry, served: str, address: int) -> None:
        """Has the library convert a tensor into memory at that address."""
        byte_count, name = entry.count * DTYPES[served][1], self._stored_name(name)
        with self._lock:
            _library.check(
                self._library.emad_view_read_named(self._open_handle(), name.encode(), self._served, address, byte_count)
            )

    def _entry_of(self, found: CViewTensor) -> Tuple[str, _Entry]:
        shape = tuple(found.shape[: found.dimension_count])
        return found.name.decode(), _Entry(kept_name(found.dtype), shape, found.data - self._address, math.prod(shape))

    def _part_entries(self) -> Dict[str, _Entry]:
        """Has the library find the view's own tensors. Python would take much longer to read the header of the whole image."""
        found, entries = CViewTensor(), {}
        count = len(self)
        with self._lock:
            for index in range(count):
                _library.check(self._library.emad_view_tensor(self._open_handle(), index, byref(found)))
                name, entries[name] = self._entry_of(found)
        if any("module." in name for name in entries):  # The library gives the model's own names.
            names = self._json("emad.attributes", {}).get(NAMES, {})
            return {name: entry for name, entry in self._all_entries().items() if own_name(names, name) in entries}
        return entries

    def _refuse_part(self) -> None:
        if self._may_be_part:
            return
        mark = mark_of(self)
        if mark.get("nodes", 1) > 1:
            raise ManifestError(
                f"this is one shard of the EMA '{self.model}' (node {mark['node']} of {mark['nodes']}). To read the "
                "whole model, pass the addresses of all nodes' daemons to emad.Client([...]), or the parent of their "
                "state directories as 'dir://PATH' (--from). To read only this shard, pass part=True"
            )
        self._may_be_part = True

    def _tensors(self) -> Dict[str, _Entry]:
        self._refuse_part()
        return self._index()

    def _index(self) -> Dict[str, _Entry]:
        if self._entries is None:
            self._entries = self._from_header(self._part_entries if self._is_part else self._all_entries)
        return self._entries

    def _all_entries(self) -> Dict[str, _Entry]:
        text = _header(self._image)
        entries = dict(_entries(without_metadata(bytes(text)), SIZE_BYTES + len(text), self.image_bytes))
        add_tied(entries, metadata_of(text))
        return entries

    def _texts(self) -> Dict[str, str]:
        if self._strings is None:
            self._strings = self._from_header(lambda: metadata_of(_header(self._image)))
        return self._strings

    def _from_header(self, reading: Callable[[], Dict[str, _Value]]) -> Dict[str, _Value]:
        """Returns what reading() returns, if the header still belongs to this version."""
        try:
            found = reading()
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            self._check_lease()  # the daemon may have taken the memory back, and written something else there
            raise CorruptError(
                f"the safetensors data of '{self.model}' is damaged: {error}. Try another version; "
                "Client.history() lists them"
            ) from error
        if self._handle is not None:
            self._check_lease()
        return found


# The package's other modules use these functions, because a method of View would be public API.


def versions_of(view: View) -> List[_scores.Version]:
    """Names a view's version at each daemon that it is from."""
    return view._versions()  # noqa: SLF001


def set_evaluator(view: View, evaluator: Any) -> None:
    view._evaluator = evaluator  # noqa: SLF001


def borrowed_state(view: View) -> Dict[str, Any]:
    """As state_dict() of a single daemon's view, for a caller that drops the tensors before the view is closed."""
    return view._all_borrowed()  # noqa: SLF001


def stored_in(view: View, name: str) -> Stored:
    """A tensor of a single daemon's view, which is neither converted nor copied."""
    return view._stored(name)  # noqa: SLF001


def open_view(
    client: Connection,
    model: str,
    profile: Optional[str],
    min_step: Optional[int],
    timeout: Optional[float],
    dtype: Any = None,
    tensors: Optional[List[str]] = None,
    step: Optional[int] = None,
    elements: Optional[List[Tuple[str, int, int]]] = None,
    part: bool = True,
) -> View:
    """Opens a view at a single daemon. The arguments are those of Client.view.

    elements: the only ones that are read; of each tensor where they begin, in its order, and how many.
    """
    library, served = _library.load(), served_number(dtype)
    options = CViewOptions(step_number(min_step or 0), milliseconds(timeout), served)
    if tensors is not None:
        options.tensors = (c_char_p * max(1, len(tensors)))(*(_library.text(text, "a tensor") for text in tensors))
        options.tensor_count = len(tensors)
    handle = c_void_p()
    arguments = (
        _library.text(model, "model"),
        None if profile is None else _library.text(profile, "profile"),
        None if step is None else byref(c_uint64(step_number(step))),
        byref(options),
        *_elements_array(elements),
        byref(handle),
    )

    def opening(slice_ms: int) -> int:
        options.timeout_ms = slice_ms
        return library.emad_view_open_elements(link_of(client).pointer(), *arguments)

    if min_step or step is not None:
        wait_in_slices(client, opening, timeout)
    else:
        with reported(library):
            _library.check(opening(milliseconds(timeout)))
    view = View(client, model, profile, handle, served, tensors is not None)
    # This is the factory of View, whose constructor is public API.
    view._may_be_part, view._has_own_names = part, not part  # noqa: SLF001
    warnings = library.emad_view_warning(handle).decode().splitlines()
    link_of(client).remember(view)  # From here on, Client.close() in another thread may free the handle.
    for text in warnings:
        warn(f"'{model}': {text}")
    return view


def mark_of(view: View) -> Dict[str, Any]:
    """Returns the attribute `emad.nodes`, or {}. View.attributes shows it only for a shard."""
    return view._json("emad.attributes", {}).get(MARK) or {}  # noqa: SLF001


def is_shard(view: View) -> bool:
    """Whether a view has only one node's shard of the model."""
    return bool(mark_of(view).get("nodes", 1) > 1)


def _elements_array(elements: Optional[List[Tuple[str, int, int]]]) -> Tuple[Any, int]:
    """The arguments of the library for these elements; (None, 0) for all."""
    if elements is None:
        return None, 0
    array = (CElements * max(1, len(elements)))(*((name.encode(), first, count) for name, first, count in elements))
    return array, len(elements)


def _timer(seconds: float, keep: Callable[[], Optional[Callable[[], None]]]) -> threading.Timer:
    def run() -> None:
        # After a failure the view's own check() raises.
        with contextlib.suppress(RevokedError, ClosedError):
            if (method := keep()) is not None:
                method()

    timer = threading.Timer(seconds, run)
    timer.name, timer.daemon = "emad-view", True
    with contextlib.suppress(RuntimeError):  # Threads cannot start during interpreter shutdown.
        timer.start()
    return timer


def _close(library: CDLL, handle: c_void_p, _client: object, held: _Held) -> None:
    def warn_if_revoked() -> None:
        if library.emad_view_check(handle) == EMAD_EREVOKED:
            warn(
                f"tensors of '{held.model}' are used after their view was closed, so their values are wrong. The EMA "
                "in the daemon is unaffected. Clone the tensors before closing the view"
            )

    if held.timer is not None:
        held.timer.cancel()
    # The mapping is not closed: arrays and tensors may lie over it, and the last of them unmaps it.
    held.keep(warn_if_revoked)
    library.emad_view_close(handle)


def _header(image: memoryview) -> memoryview:
    """The JSON in front of an image's tensors."""
    begin = SIZE_BYTES + header_size(image)
    if begin > len(image):
        raise ValueError(f"its header claims {begin - SIZE_BYTES} bytes, but there are only {len(image)}")
    return image[SIZE_BYTES:begin]


@functools.lru_cache(maxsize=2)  # a process mostly reads version after version of one model
def _entries(header: bytes, begin: int, image_bytes: int) -> Dict[str, _Entry]:
    return {name: _entry(name, fields, begin, image_bytes) for name, fields in header_of(header)[0].items()}


def _entry(name: str, fields: Dict[str, Any], begin: int, image_bytes: int) -> _Entry:
    dtype = fields["dtype"]
    shape = tuple(fields["shape"])
    first, last = fields["data_offsets"]
    count = math.prod(shape)
    if not 0 <= first <= last <= image_bytes - begin or count * DTYPES[dtype][1] != last - first:
        raise ValueError(f"the data offsets of tensor '{name}' do not match its shape or the file's size")
    return _Entry(dtype, shape, begin + first, count)

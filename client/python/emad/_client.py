"""Client: all that users ask of a daemon."""

from __future__ import annotations

import json
import os
from ctypes import byref, c_char_p, c_uint64, c_void_p
from typing import Any, Callable, Dict, Iterable, Iterator, List, Mapping, NamedTuple, Optional, Sequence, Tuple, Union

from . import _library, _runs, _scores, _tune, _watch
from ._abi import (
    EMAD_ROLLBACK_ASIDE,
    EMAD_ROLLBACK_BEFORE_CHANGE,
    EMAD_ROLLBACK_DRY_RUN,
    CExportInfo,
    CExportOptions,
    CRolledBack,
    CTuneOptions,
)
from ._arguments import Guards, Profiles, count_number, specifications_of, step_number
from ._connection import Connection
from ._errors import ArgumentError, NoModelError, NoVersionError
from ._files.torch_files import written_as_called
from ._library import milliseconds
from ._pieces import Pieces
from ._safetensors import LACKS
from ._tensors import served_name, served_number
from ._trainer import Trainer
from ._view import View, open_view
from ._warn import ModelWarning, warn


class Exported(NamedTuple):
    """What an export has written."""

    version: int
    step: int
    updates: int
    decay: float
    bytes: int
    overflow_count: int = 0
    """Values that were finite and, too large for the dtype asked for, are infinite now, or 448 in F8_E4M3."""
    overflow_tensor: Optional[str] = None
    """The first tensor with such a value."""


class RolledBack(NamedTuple):
    """Which version an average went back to."""

    version: int
    """Its new number, which makes it the newest version."""
    step: int
    updates: int
    step_before: int
    """The step of the version that was the newest before."""
    taken: int
    """The number that the version had before; the same as version where nothing was to be done."""
    source: str
    """"memory" or "disk"."""


class Client(Connection):
    """A connection to the daemon, for any number of trainers and views, from any number of threads.

    url: "ipc:///run/emad/emad.sock", a path, or HOST:PORT. None: the environment's EMAD_SOCKET, else the system's daemon, else
    this user's own, which is started if need be. All processes of the user share that one, and it ends with the last of them.
    A list of urls: the daemons of several nodes that average a model together. view() and watch() read the model as one; for all else
    ask the client of one daemon, in .nodes.
    timeout: seconds that any call may take unless it is given its own; a daemon that does not answer is given up a
    second after that.
    token_file, tls_...: for a daemon on another host ("tcp://HOST:PORT", "tls+tcp://HOST:PORT"): the client's token, the
    authority that the daemon's certificate is from, the client's own certificate and its key, all files; and the name in
    the daemon's certificate where it is not the url's. None: the environment's EMAD_TOKEN_FILE, EMAD_TLS_CA,
    EMAD_TLS_CERTIFICATE, EMAD_TLS_KEY and EMAD_TLS_NAME.

    The connection comes back by itself after the daemon was away. A child that was forked while its parent used emad
    gets a ForkedError, from a client of its own too: it must exec first, as multiprocessing does with "spawn" and
    "forkserver".
    """

    def __init__(
        self,
        url: Union[str, Sequence[str], None] = None,
        timeout: float = 10.0,
        *,
        token_file: Union[str, os.PathLike, None] = None,
        tls_ca: Union[str, os.PathLike, None] = None,
        tls_certificate: Union[str, os.PathLike, None] = None,
        tls_key: Union[str, os.PathLike, None] = None,
        tls_name: Optional[str] = None,
    ):
        super().__init__(url, timeout)
        files = (token_file, tls_ca, tls_certificate, tls_key, tls_name)
        self.nodes: Tuple[Client, ...] = ()
        """A client of each daemon, where there are several."""
        if isinstance(url, (list, tuple)):
            if not url:
                raise ArgumentError("the list of urls is empty: name the daemon of each node")
            self.nodes = tuple(
                Client(one, timeout, token_file=token_file, tls_ca=tls_ca, tls_certificate=tls_certificate,
                       tls_key=tls_key, tls_name=tls_name)
                for one in url
            )  # fmt: skip
        else:
            self._connect(url, files)

    def trainer(
        self,
        model: str,
        tensors: Mapping[str, Any],
        *,
        profiles: Profiles = None,
        attributes: Optional[Mapping[str, Any]] = None,
        start_step: Optional[int] = None,
        resume: str = "auto",
        rewind: str = "refuse",
        policy: str = "block",
        stride: Optional[int] = None,
        guards: Guards = None,
        rank: int = 0,
        world: int = 1,
        pieces: Optional[Pieces] = None,
        buffers: Optional[Iterable[str]] = None,
        timeout: Optional[float] = None,
        wire: Any = None,
        unnamed: bool = False,
        device: bool = False,
        trained: Optional[Mapping[str, int]] = None,
        marked: Optional[Iterable[str]] = None,
    ) -> Trainer:
        """Registers a model, or this rank of it.

        tensors: names and NumPy arrays, torch tensors, or anything with __array__ or __dlpack__ (JAX). A model of that name with the same names, dtypes and shapes
        is continued (Trainer.resumed, Trainer.last_step); otherwise these values are the start of its averages, at
        start_step (None: 0). resume="never" replaces a model of that name. resume="anew" does so too, but sets the old average aside
        whole, and rollback(aside=True) brings it back. resume="must" raises NoModelError when there is no such model.
        resume="adapt" continues it whatever the tensors, profiles and world are: tensors of the same name and shape
        go on from their average, new ones start with the next push, and Trainer.report says what was new and what is
        gone. Tensors that have no average (unsigned integers of more than 8 bits, sparse and quantized ones) are left out; the
        report names them.
        profiles: {"ema": "yolo:decay=0.999"}, up to 16; None: {"ema": "yolo"}; {}: those that the daemon's settings have
        for the model. Rules may follow for tensors that are to be treated otherwise than the schedule's library does,
        the first that matches wins:
        {"ema": "yolo;copy=*.running_*;average@0.99=lora_*;drop=head.*"}. The same as a list: ["ema=yolo;drop=head.*"].
        rewind: what it means that the model is averaged beyond start_step, because training went back to an older
        checkpoint. "refuse": there is a warning, and pushes are stale until training is ahead again; "continue": the
        average stays as it is and goes on; "back": it goes back to the newest version up to start_step that the daemon
        still has in memory or on disk (NoVersionError says what there is). Without start_step the step of the first push
        counts. "aside": as "back", with a start_step, and the present average is set aside whole. "restore": the caller has kept the
        average of start_step, and gives it back with Trainer.seed; the present one is set aside whole.
        policy: what a push does while the daemon has no room for another snapshot: "block" waits, for the push's timeout at most;
        "skip" returns at once with the outcome "skipped"; "coalesce" gives up an older snapshot. The next snapshot that
        is applied also counts for those that were left out.
        stride: steps from one call of the schedules to the next. A trainer that pushes every 10th step passes 10, one
        that counts images the batch size; a distance of k strides between two pushes counts as k calls. None: what the
        daemon's settings say for the model, else 1.
        guards: what a snapshot must satisfy, "nonfinite=skip-tensor,loss_max=10,norm_jump=5" or the same as a mapping.
        nonfinite: refuse (the default), skip-tensor (those tensors keep their average) or apply; loss_max: the largest loss
        that a push may carry; norm_jump: the largest relative change of a tensor's L2 norm from one snapshot to the next.
        attributes: what can be written as JSON; it travels with the averages.
        buffers: the names of tensors that are state but are not trained (running means, counters); schedules treat
        them as their library of origin does.
        marked: the names of the tensors that the pattern @marked matches, for a rule such as "copy=@marked".
        rank, world, pieces: a model that is spread over several processes; pieces says for each tensor of which this
        rank holds a part where that part lies. If it holds several parts of a tensor, pieces and tensors both have a list of them.
        An empty list: this rank holds nothing of the tensor, and the one in tensors only says its dtype and whole shape.
        timeout: seconds; None: the client's, but at least a minute, because much memory takes its time.
        wire: "bf16", "f16" or "f32", or such a torch or NumPy dtype: over tcp:// and tls+tcp:// floating-point values that
        are wider travel in this dtype, each rounded once, with half of the bytes for float32; the average is that of the
        rounded values. Other tensors, and a seed, travel as they are. Has no effect where memory is shared.
        unnamed: the program has made the name up, and nobody will look for it. When no trainer has the model any more and
        nobody reads it, the daemon removes it, with its checkpoints, where another model needs the room.
        device: an accelerator writes the snapshots, as for the classes of emad.torch; it gets room for two of them at once.
        trained: for each tensor, how many more of its size the first training step makes: with Adam 3, the gradient and two that
        the optimizer keeps. OutOfMemoryError if the container has no room for these as well.

        ManifestError and ProfileError name the first difference to the model that is there; ScheduleError, NameError,
        LimitError, ArgumentError (guards); OutOfMemoryError says what is needed and what there is; RefusedError: the
        start is not finite; NoModelError, AwayError, TimeoutError.
        """
        opened = Trainer(
            self,
            model,
            tensors,
            profiles=profiles,
            attributes=attributes,
            start_step=start_step,
            resume=resume,
            rewind=rewind,
            policy=policy,
            stride=stride,
            guards=guards,
            rank=rank,
            world=world,
            pieces=pieces,
            buffers=buffers,
            timeout=timeout,
            wire=wire,
            unnamed=unnamed,
            device=device,
            trained=trained,
            marked=marked,
        )
        self._remember(opened)
        return opened

    def view(
        self,
        model: str,
        profile: Optional[str] = None,
        min_step: Optional[int] = None,
        timeout: Optional[float] = None,
        dtype: Any = None,
        tensors: Union[str, Iterable[str], None] = None,
        step: Optional[int] = None,
        module: Any = None,
        group: Any = None,
        part: bool = False,
        best: Optional[str] = None,
        run: Optional[str] = None,
    ) -> View:
        """Opens the newest version of a profile (None: the model's first) for reading in place; over tcp, copies it.

        min_step: waits for a version of that step or later, for timeout seconds at most.
        dtype: torch.bfloat16, "bf16", a NumPy dtype: floating-point tensors that are kept in another one are served as
        converted copies, each value rounded once. None: all as they are kept. Over tcp the daemon converts what gets
        shorter by it, so that fewer bytes travel.
        tensors: the only tensors that the view is to have: a name or a pattern (head.*, with ? and [a-z] as well), or
        several. Over tcp nothing else travels but, for patterns, the image's header. Where one of them fits no tensor,
        an emad.SystemCallError says the nearest name.
        step: the version of this step alone, as long as it is in memory (the newest one is, and those that somebody reads), or on disk
        for its score. So you read another profile of a version that watch() has given you.
        module: the torch module that View.load_into() will fill. Where it is sharded, over tcp only those values travel that
        this process holds of it; the rest of the view's tensors is 0.
        group: the processes of torch.distributed that all open the same version now; torch.distributed.group.WORLD: all
        processes. Without it each process opens the newest version, which may differ between them while training goes on.
        best: the version with the best score of this name instead of the newest: see View.score. profile None: the profile
        that earned this score.
        run: read the archived run with this id (see history) instead of the current one: its last version, or with best its best.
        part: an average that lies at the daemons of several nodes is read by a client of them all. True: the part that this
        daemon has is enough; otherwise reading its tensors raises ManifestError.

        A client of several daemons opens the newest step that all of them have, and waits for one for timeout seconds at most.
        Failures name the daemon that is away, has lost its part, or began anew without the others (ManifestError).
        """

        def kept(name: str, profile: Optional[str]) -> View:
            """A version that is on disk for its score, or in an archived run."""
            opened = self._view(name, profile, None, timeout, dtype, tensors, None, module, group, part)
            opened.model = model
            return opened

        if run is not None:
            if step is not None or min_step is not None:
                raise ArgumentError("step and min_step do not go with run: an archived run is read at its last step, or with best")
            stored = _runs.find_version(self.history(model, timeout), run, best)
            return kept(stored.model, profile or stored.profile)
        if best is not None:
            found = _scores.best_of(self.nodes[0] if self.nodes else self, model, best)
            return kept(found["model"], profile or found["profile"])
        try:
            return self._view(model, profile, min_step, timeout, dtype, tensors, step, module, group, part)
        except (NoVersionError, NoModelError) as error:
            if step is None or group is not None:  # each process of a group has looked on disk by itself
                raise
            try:
                return kept(f"{model}@{step}", profile)
            except NoModelError:
                raise error from None

    def _view(
        self,
        model: str,
        profile: Optional[str],
        min_step: Optional[int],
        timeout: Optional[float],
        dtype: Any,
        tensors: Union[str, Iterable[str], None],
        step: Optional[int],
        module: Any,
        group: Any,
        part: bool,
    ) -> View:
        wait = self.timeout if timeout is None else timeout
        texts = None if tensors is None else [tensors] if isinstance(tensors, str) else list(tensors)
        # Imported where it is needed, because it imports PyTorch.
        if group is not None:
            from ._ranks import same_version

            wish = {"model": model, "profile": profile, "min_step": min_step, "step": step}
            wish.update(dtype=dtype, tensors=texts, module=module, part=part)
            return same_version.open_view(self.view, group, wish, wait)
        if self.nodes:
            from ._ranks import nodes

            together = nodes.open_view(self.nodes, nodes.Wish(model, profile, min_step, step, dtype, texts, module), wait)
            self._remember(together)
            return together
        elements = None
        if module is not None:
            from ._ranks.held import elements_of

            elements = elements_of(module)
        view = open_view(self, model, profile, min_step, timeout, dtype, texts, step, elements)
        view._may_be_part = part
        return view

    def watch(
        self,
        model: str,
        profile: Union[str, Sequence[str], None] = None,
        *,
        every: int = 1,
        until_step: Optional[int] = None,
        timeout: Optional[float] = None,
        dtype: Any = None,
        tensors: Union[str, Iterable[str], None] = None,
        part: bool = False,
        score: bool = False,
    ) -> Iterator[View]:
        """Yields a view of each version that is due, as they come::

            for view in client.watch("run42/net", every=1000):
                evaluate(view.state_dict(), view.step)

        every: a version is due when its step has reached a multiple of this number that was not taken yet; at the start
        the newest version too, if it is of such a step. If several become due while the loop is busy, the newest is next.
        until_step: the loop ends when a version of this step or later was taken.
        timeout: seconds that a version may take to come (TimeoutError); the training need not have begun. None: for ever.
        score: each version is on the daemon's disk before you get it, and stays there until View.score() says how good it is, however
        long that takes. The latest four stay.
        profile: with score=True also several, as ["ema", "raw"]: you get each version in one after the other.
        dtype, tensors and part: as for view. A view is closed when the next is asked for. The daemon waits for no reader
        and may need the view's memory before: check() it after a long evaluation, or keep a copy.

        The loop outlives restarts of the daemon. NoModelError and NoProfileError at the start, or when the model or the profile was
        removed; with a timeout NoModelError when that has passed.
        """
        every = count_number(every, "every")
        if every < 1:
            raise ValueError("every is 0; a version can be due at each step at most: 1")
        if not (profile is None or isinstance(profile, str) or score):
            raise ValueError("several profiles need score=True: each version then stays until it was evaluated in all of them")
        until = None if until_step is None else step_number(until_step)
        texts = tensors if tensors is None or isinstance(tensors, str) else list(tensors)
        daemons = self.nodes or (self,)
        return _watch.follow(self.view, daemons, model, profile, every, until, timeout, {"dtype": dtype, "tensors": texts, "part": part}, score)

    def export(
        self,
        model: str,
        profile: Optional[str],
        path: Union[str, "os.PathLike[str]"],
        min_step: Optional[int] = None,
        timeout: Optional[float] = None,
        progress: Optional[Callable[[int, int], Any]] = None,
        dtype: Any = None,
        part: bool = False,
        run: Optional[str] = None,
        tied_once: bool = False,
    ) -> Exported:
        """Writes a profile to a safetensors file. On any failure the file is as it was.

        path: called .pt, .pth, .ckpt or .bin it becomes a file of torch.save, with the state_dict that torch.load() gives.
        progress: called now and then with the bytes written and the bytes in all; what it raises stops the export.
        dtype: torch.bfloat16, "bf16", a NumPy dtype: all floating-point tensors are converted to it, each value rounded
        once. A RuntimeWarning tells of values that are too large for it; see Exported.overflow_count.
        part, run: as for view.
        tied_once: tied weights are written under their first name only, as save_pretrained() does.
        """
        if run is not None:
            model = _runs.find_version(self.history(model, timeout), run, None).model
        lacks = None
        if not part and not self.nodes:
            with self.view(model, profile, min_step, timeout, tensors=[]) as view:
                iter(view)  # ManifestError: this daemon has only a shard
                lacks = json.loads(view.image_metadata.get("emad.attributes") or "{}").get(LACKS)
        raised: List[BaseException] = []
        served = served_number(dtype)
        callback = _library.progress_callback(progress, raised)
        options = CExportOptions(step_number(min_step or 0), milliseconds(timeout), served, callback, None)
        info = CExportInfo()
        write = self._library.emad_export_tied_once if tied_once else self._library.emad_export
        with written_as_called(path) as file:
            code = write(
                self._pointer(),
                _library.text(model, "model"),
                None if profile is None else _library.text(profile, "profile"),
                os.fsencode(file),
                byref(options),
                byref(info),
            )
            if raised:
                raise raised[0]
            _library.check(code)
        exported = Exported(
            info.version,
            info.step,
            info.updates,
            info.decay,
            os.path.getsize(path),
            info.overflow_count,
            info.overflow_tensor.decode() or None,
        )
        tell_overflow(exported, model, served_name(served), path)
        tell_lacking(lacks, path, "ema.save() in the training script writes them, too")
        return exported

    def remove(self, model: str, timeout: Optional[float] = None, *, run: Optional[str] = None) -> int:
        """Deletes a model with all its runs, from memory and from disk. Views that are open stay readable.

        Args:
            model: The model's name.
            timeout: Seconds; None: the client's.
            run: Delete only the archived run with this id (see history).

        Returns:
            The bytes of memory that were freed; 0 for an archived run.

        Raises:
            NoModelError: There is no such model.
            NoVersionError: It has no such archived run.
            VersionError: The daemon is too old to choose a run. Nothing was deleted.
        """
        if run is not None:
            names = _library.text(model, "model"), _library.text(run, "run")
            _library.check(self._library.emad_remove_run(self._pointer(), *names, milliseconds(timeout)))
            return 0
        freed = c_uint64()
        _library.check(
            self._library.emad_remove(
                self._pointer(), _library.text(model, "model"), milliseconds(timeout), byref(freed)
            )
        )
        return freed.value

    def checkpoint(self, model: Optional[str] = None, timeout: Optional[float] = None) -> int:
        """Writes the newest version of a model, or of all, to the daemon's disk; returns the step that is there.

        Training and reading go on meanwhile. Without a model it returns 0 when all are on disk. ArgumentError when the
        daemon has no state directory; NoVersionError, NoModelError, TimeoutError; OSError when it cannot be written.
        """
        step = c_uint64()
        name = None if model is None else _library.text(model, "model")
        _library.check(self._library.emad_checkpoint(self._pointer(), name, milliseconds(timeout), byref(step)))
        return step.value

    def keep_checkpoint(self, model: str, step: int, keep: bool = True, timeout: Optional[float] = None) -> None:
        """Marks the checkpoint of that step as one that stays when older ones are removed, or takes the mark away.

        NoVersionError says of which steps there are checkpoints; ArgumentError when the daemon has no state directory.
        """
        _library.check(
            self._library.emad_checkpoint_keep(
                self._pointer(), _library.text(model, "model"), step_number(step), int(keep), milliseconds(timeout)
            )
        )

    def history(self, model: str, timeout: Optional[float] = None) -> Dict[str, Any]:
        """What there is of a model, newest first: "versions" in memory, "generations" on disk (state is "whole",
        "damaged" or "aside"), "snapshots" (averages kept under their steps), "changes" of the profiles.

        "run" has the "id" of the current run. "archived" lists earlier runs, and steps that a resume abandoned, with "id", "kind"
        ("run" or "abandoned"), "step", "updates", "written_us", "bytes" and the "best" scores. view, export, rollback and remove take
        such an id as run=.
        """
        return self._json(self._library.emad_history_json, (_library.text(model, "model"),), timeout)

    def scores(self, model: str, timeout: Optional[float] = None) -> Dict[str, Any]:
        """What evaluations have said of a model (View.score), by names.

        Each has "lower" (whether lower values are better), "scores" in the order of their "step", with "profile" and "value" (None: not
        finite), and "best": the same of the best score, with "model", the name of its version on disk (None: it is not there).
        """
        return _scores.read(self, model, timeout)

    def tune(
        self,
        model: str,
        evaluate: Callable[[Any], Any],
        *,
        score: Optional[str] = None,
        lower: Optional[bool] = None,
        output: Union[str, "os.PathLike[str]", None] = None,
        trials: int = 12,
        std_range: Tuple[float, float] = (0.01, 0.28),
        step: Optional[int] = None,
        dtype: Any = None,
        files: bool = False,
        snapshots: Union[str, "os.PathLike[str]", None] = None,
        directory: Union[str, "os.PathLike[str]"] = ".",
        restart: bool = False,
    ) -> _tune.Tuned:
        """Finds the EMA length with the best metric after a run with posthoc=, as `emactl tune` does::

            def evaluate(weights):
                model.load_state_dict(weights)
                return validation_loss(model)

            tuned = client.tune("run42/net", evaluate, lower=True, output="best.safetensors")
            print(tuned.best.std, tuned.best.decay)

        It reconstructs EMAs from the run's snapshots: first a coarse range of lengths, then around the best. If it is interrupted, the
        same call resumes it. A MetricWarning reports an evaluation that failed and was skipped, a best length at the edge of the
        range, and too few snapshots.

        Args:
            model: The run's name.
            evaluate: Takes a state_dict of CPU tensors. Returns the metric, or a dict of metrics. Give it a fixed seed.
            score: The metric's name; needed if evaluate returns a dict.
            lower: Whether lower is better. None: as the run's scores of that name say, or else the name of the metric or of the
                function. A function of which nothing is known is minimized, with a warning.
            output: A file for the best weights: safetensors, or for .pt, .pth, .ckpt and .bin one of torch.save.
            trials: How many evaluations, from 3 to 100.
            std_range: The shortest and the longest length, as fractions of the run, within 0.001 and 0.2886.
            step: The step of a snapshot; None: the newest.
            dtype: Of the floating-point tensors, such as torch.bfloat16; None: as in the snapshots.
            files: Pass evaluate the Path of a safetensors file instead of a state_dict. This needs no PyTorch.
            snapshots: Their directory; None: ask the daemon, whose disk this process must be able to read.
            directory: Where one candidate at a time and the results so far are kept.
            restart: Ignore the results of an interrupted search.

        Returns:
            The best trial and all others.

        Raises:
            NoVersionError: There is no snapshot (of that step), or every evaluation has failed.
            ArgumentError: An argument is out of range, or evaluate returned a dict without `score`.
            ManifestError: The EMA is sharded over several nodes.
            OSError: A snapshot cannot be read, or a file cannot be written.
        """
        if count_number(trials, "trials") not in range(3, 101) or min(std_range) <= 0:
            raise ArgumentError(f"tune() takes 3 to 100 trials and positive lengths, not {trials} and {std_range}")
        found, known = _tune.find_snapshots(self.nodes[0] if self.nodes else self, model, snapshots)
        objective = _tune.Objective(evaluate, score, files)
        served = served_name(served_number(dtype))
        options = CTuneOptions(
            is_lower_better=objective.is_lower_better(known) if lower is None else bool(lower),
            trial_count=trials,
            std_min=std_range[0],
            std_max=std_range[1],
            directory=os.fsencode(directory),
            restart=bool(restart),
            step=step_number(step or 0),
            model=_library.text(model, "model"),
            dtype=served and served.encode(),
        )
        return _tune.search(found, objective, options, output)

    def rollback(
        self,
        model: str,
        step: Optional[int] = None,
        *,
        before_change: bool = False,
        dry_run: bool = False,
        aside: bool = False,
        run: Optional[str] = None,
        timeout: Optional[float] = None,
    ) -> RolledBack:
        """Takes the average back to the newest version of that step or an earlier one, in memory or on disk.

        It becomes a new version of all profiles at once. Snapshots that waited are dropped ("incomplete"). A trainer
        that begins again after that step is averaged as ever; so is one that simply goes on, and its next push counts for
        all steps since. Asking again changes nothing.
        before_change: only to a version from before the latest change of tensors, ranks or profiles. Where several nodes average
        the model, that version is in memory until the second step after the change.
        dry_run: only says which version it would be.
        aside: instead of a step: brings back the newest archived run, with its scores and best versions. The current run is
        archived in exchange, so that asking again undoes this. No trainer may have the model.
        run: as aside, but brings back the archived run with this id (see history). Asking again changes nothing. VersionError if
        the daemon is too old to choose a run.

        NoVersionError, which says what there is; ManifestError when the checkpoint is of other tensors; NoModelError,
        TimeoutError; PermissionError: it needs the daemon's admin permission.
        """
        if (step is None) != (aside or run is not None):
            raise TypeError("rollback() takes a step, or aside=True, or a run")
        name, found = _library.text(model, "model"), CRolledBack()
        if run is None:
            choices = {EMAD_ROLLBACK_DRY_RUN: dry_run, EMAD_ROLLBACK_BEFORE_CHANGE: before_change, EMAD_ROLLBACK_ASIDE: aside}
            flags = sum(flag for flag, is_chosen in choices.items() if is_chosen)
            code = self._library.emad_rollback(self._pointer(), name, step_number(step or 0), flags, milliseconds(timeout), byref(found))
        elif dry_run or before_change:
            raise ArgumentError("dry_run and before_change go with a step, not with a run")
        else:
            code = self._library.emad_rollback_run(self._pointer(), name, _library.text(run, "run"), milliseconds(timeout), byref(found))
        _library.check(code)
        return RolledBack(
            found.version,
            found.step,
            found.updates,
            found.step_before,
            found.taken,
            "disk" if found.from_disk else "memory",
        )

    def set_profiles(self, model: str, profiles: Profiles, timeout: Optional[float] = None) -> str:
        """Adds profiles to a model, or changes those of the same names, from its next update on.

        profiles: {"slow": "yolo:decay=0.99999;drop=head.*"}, or a list of "name=schedule;rules". A new one starts from
        the next snapshot; a known one goes on from its average and its counts. Training and reading go on meanwhile.
        From then on registrations take the profiles as they are, unless they say resume="adapt".
        Returns what each profile averages, copies, freezes and drops by which rules.

        ScheduleError, NameError, ProfileError, NoModelError, LimitError (more than 16), OutOfMemoryError (need and
        have), TimeoutError.
        """
        specifications = specifications_of(profiles)
        array = (c_char_p * max(1, len(specifications)))(*specifications)
        report = c_void_p()
        _library.check(
            self._library.emad_profile_set(
                self._pointer(),
                _library.text(model, "model"),
                array,
                len(specifications),
                milliseconds(timeout),
                byref(report),
            )
        )
        return _library.take_string(self._library, report)

    def remove_profile(self, model: str, name: str, timeout: Optional[float] = None) -> str:
        """Stops one profile from the next update on; returns the report on those that are left.

        NoProfileError; ProfileError when it is the only one; NoModelError, TimeoutError.
        """
        report = c_void_p()
        _library.check(
            self._library.emad_profile_remove(
                self._pointer(),
                _library.text(model, "model"),
                _library.text(name, "a profile's name"),
                milliseconds(timeout),
                byref(report),
            )
        )
        return _library.take_string(self._library, report)

    def close(self) -> None:
        """Closes the connection with its trainers and views. No other thread may be using them."""
        with self._lock:
            self._is_closed = True
            for opened in list(self._opened):
                opened.close()
            for node in self.nodes:
                node.close()
            if not self.nodes:
                self._handle.close()

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __reduce__(self) -> str:
        raise TypeError(f"{self!r} cannot be copied or pickled: make one of the same url in the other process")

    def __repr__(self) -> str:
        return f"<emad.Client {self.url or 'default'}{': closed' if self._is_closed else ''}>"

    def _pointer(self) -> c_void_p:
        if self.nodes and not self._is_closed:
            raise ArgumentError(
                f"this client reads what {len(self.nodes)} daemons average together, by view() and watch(). For a file, torch.save() what "
                "view(...).state_dict() gives. For all else ask one of .nodes"
            )
        return super()._pointer()


def tell_lacking(lacks: Optional[Mapping[str, Any]], path: Union[str, "os.PathLike[str]"], advice: str) -> None:
    """Warns of entries of the model's state_dict that a file does not have. lacks: the attribute emad.lacks."""
    if lacks:
        text = f"lacks {lacks['count']} entries of the model's state_dict that are not averaged, such as '{lacks['first']}'"
        warn(f"{os.fspath(path)!r} {text}; {advice}", ModelWarning)


def tell_overflow(exported: Exported, model: str, dtype: Optional[str], path: Union[str, "os.PathLike[str]"]) -> None:
    """Warns of values that are too large for a file's dtype."""
    if exported.overflow_count:
        warn(
            f"{exported.overflow_count} values of '{model}' are too large for {dtype} and are "
            f"{'448' if dtype == 'F8_E4M3' else 'infinite'} in {os.fspath(path)!r}, the first of them in tensor "
            f"'{exported.overflow_tensor}'"
        )

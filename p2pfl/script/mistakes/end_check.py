"""Checks at a script's end that its files and its model have no local weights, and that a file has the job's result.

It compares them with excerpts of the models that the script has had. A model that matches none is named only if it was
saved inside the loop, since a script may fine-tune its model afterwards.
"""

import atexit
import math
import os
import sys
import threading
import weakref
import zipfile
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path
from typing import Any, NamedTuple

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.held_out_check import check_result
from p2pfl.core.metrics import Mode
from p2pfl.core.text import counted, printable, round_text
from p2pfl.script.mistakes.excerpts import Excerpts, ExcerptSearch, are_among, excerpts_of, has_floats_named, is_telling
from p2pfl.script.mistakes.samples import arrays_of, bare_model, has_floats
from p2pfl.script.mistakes.saves_log import About, SavesLog
from p2pfl.script.mistakes.written_files import MAX_PATHS, WrittenFiles, own_reads
from p2pfl.script.model.leaves import is_torch_model
from p2pfl.script.model.weights import Weights
from p2pfl.script.own_results import absent_labels
from p2pfl.script.role import own_output
from p2pfl.script.stops import fail_at_exit
from p2pfl.script.warning import Mistake, some, warn

_ONLY_IF_GLOBAL = "validate, copy and save the model only after federation.step() has returned True"
SAVES_LOCAL = Mistake(
    "saves-local",
    "{file} has this member's local weights, and not a global model{more}",
    f"{_ONLY_IF_GLOBAL}; p2pfl export writes the job's result",
)
SAVES_OTHER = Mistake(
    "saves-other",
    "{file} was saved inside the loop, and matches no global model, so it may differ between members",
    "change the weights only before federation.step(), also with optimizer.eval(), and put an EMA into model=; "
    "p2pfl export writes the job's result",
)
SAVES_WORSE = Mistake(
    "saves-worse",
    "{file} has an earlier global model, whose {metric} on this member's held-out data is {saved:.3g}, while the job's "
    "result has {result:.3g}",
    "save the model after the loop too, or deploy the result, which p2pfl export writes",
)
RESULT_NOT_SAVED = Mistake(
    "result-not-saved",
    "the script has not saved the job's result: {file} has an earlier global model",
    "save the model after the loop too, or write the result with p2pfl export",
)
BEST_OF_OWN_CLASSES = Mistake(
    "best-of-own-classes",
    "{file} has an earlier global model, and this member's rows lack {labels}, so it may not have learned these yet",
    "deploy the job's result, which p2pfl export writes, or let training.monitor choose by all members' rows",
)
LOCAL_WEIGHTS = Mistake(
    "local-weights",
    "the script has ended with this member's local weights from inside {round} in its model",
    f"to keep the best global model, {_ONLY_IF_GLOBAL}, or set training.monitor",
)
MAX_MODELS = 50_000
"""Only so many of the latest models are recognized. A round has about two, and each takes a few kilobytes."""
MODELS_IN_SEARCH = 4000
"""A search takes far more memory for a model, so the files are read again for each so many."""
MAX_STEPS = 1000
"""Later steps within a round are looked at only if they write a file, because that waits for the GPU."""
MAX_BYTES = 16 << 30
"""So much is read, beginning with the newest file."""
_ARRAYS = 6


class Kind(IntEnum):
    """If a file fits several models equally well, as it may in half precision, the highest kind counts."""

    OTHER = -1
    LOCAL = 0
    GLOBAL = 1
    INITIAL = 2
    RESULT = 3


class _Model(NamedTuple):
    kind: Kind
    round: int


@dataclass
class Saved:
    """What the script's files have.

    Attributes:
        has_result: whether one has the job's result; None if none has a known model.
        is_wrong: whether only local weights are saved, or the deployed file has those, or a model that is rejected.
        is_accepted: whether the deployed file has a global model that was judged beside the result, and has passed.
    """

    has_result: bool | None = None
    is_wrong: bool = False
    is_accepted: bool = False


_due: dict[int, EndCheck] = {}
"""By thread, the check of its last `join`."""
os.register_at_fork(after_in_child=_due.clear)


class EndCheck:
    """Follows a script's model through the job.

    Args:
        weights: the model.
        keys: its trained and averaged arrays, the largest first.
        is_continued: whether the initial model is an earlier job's result, and so no untrained one.
        checks_files: False under a trainer, whose periodic checkpoints are local by design.

    Attributes:
        has_restarted: whether the script's log shows a file or a completed round from an earlier start.
    """

    def __init__(self, weights: Weights, keys: Sequence[str], *, is_continued: bool, checks_files: bool) -> None:
        self._modes: Mapping[str, Mode] = {}
        self._is_continued = is_continued
        self._weights: Weights | None = weights
        # In `model={"model": model, "ema": ema}`, a file may have either part alone.
        largest_of_part = {key.partition(".")[0]: key for key in reversed(keys)}
        firsts = [key for key in keys if key in largest_of_part.values()][:_ARRAYS]
        twins = [f"{first.partition('.')[0]}.{key.partition('.')[2]}" for key in keys[:_ARRAYS] for first in firsts]
        chosen = dict.fromkeys([*firsts, *keys[:_ARRAYS], *twins])
        self._keys = [key for key in chosen if key in keys][: 3 * _ARRAYS]
        self._names = _names_in_files(weights, keys[:_ARRAYS])
        self._least_bytes = 2 * math.prod(weights.shapes()[keys[0]]) if keys else 0
        self._saved_in_loop: set[Path] = set()
        self._is_in_pass = False
        self._tensors: list[Any] | None = None
        self._models: dict[Excerpts, _Model] = {}
        self._metrics: dict[Excerpts, Mapping[str, float]] = {}
        self._evaluated: list[Excerpts] = []
        self._start: Excerpts = frozenset()
        self._final: Excerpts | None = None
        self._round: int | None = None
        self._steps = 0
        self._has_result = False
        self._saved = Saved()
        self._earlier_error = getattr(sys, "last_value", None)
        self.has_restarted = False
        self._log = SavesLog()
        self._unlogged: dict[Excerpts, _Model] = {}
        if (replaced := _due.get(threading.get_ident())) is not None:  # Nothing else would undo its wrappers.
            replaced.stop()
        self._files = WrittenFiles(self._note_write) if checks_files else None
        if self._files is not None:
            for path, line, models in self._log.read():
                if path is not None:
                    self._files.lines[path] = line
                self.has_restarted |= path is not None or any(each.round for each in models.values())
                self._models |= {excerpts: _Model(Kind(each.kind), each.round) for excerpts, each in models.items()}
                self._metrics |= {excerpts: each.metrics for excerpts, each in models.items() if each.metrics}
        _due[threading.get_ident()] = self

    @property
    def written(self) -> Mapping[Path, str]:
        """The script's line for each file that it has written, also before a restart."""
        return {} if self._files is None else self._files.lines

    def note_evaluated(self) -> None:
        """Note a model that `evaluate=` gets, and may save. The next round tells whether it was global."""
        self._evaluated.append(self._loaded())

    def note_metrics(self, metrics: Mapping[str, float], modes: Mapping[str, Mode]) -> None:
        """Note what `evaluate=` has returned for the present model, and the directions of what can judge it."""
        if not metrics or self._files is None:
            return
        self._modes = modes
        excerpts = self._loaded()
        self._metrics[excerpts] = dict(metrics)
        if model := self._models.get(excerpts):  # Otherwise the next round logs it.
            self._append(None, "", {excerpts: model})

    def begin_round(self, round: int, *, is_global: bool) -> None:
        self._round = round
        self._start = self._loaded()
        kind = Kind.GLOBAL if is_global else Kind.LOCAL
        self._add(kind if round else Kind.INITIAL, *self._evaluated, self._start)
        self._evaluated = []
        if self._files is not None:
            self._files.wrap()
            if model := self._unlogged.pop(self._start, None):  # A copy in `keep` may be saved only after a restart.
                self._append(None, "", {self._start: model})

    def note_step(self) -> None:
        """Note the model after a step. The script may copy it now, and save the copy later."""
        self._steps += 1
        if self._steps <= MAX_STEPS:
            self._note_local()

    def end_round(self) -> None:
        self._find_tensors()  # An EMA's update may have replaced its tensors.
        self._note_local()
        self._round = None

    def note_result(self) -> None:
        self._add(Kind.GLOBAL, *self._evaluated)
        self._start = self._loaded()
        self._add(Kind.RESULT, self._start)
        self._has_result = True

    def note_pass(self, *, is_under_way: bool) -> None:
        """Note the start or the end of a pass of the loop. The last one goes on after the job's end."""
        self._is_in_pass = is_under_way
        if self._files is not None and self._has_result and not is_under_way:
            self._files.unwrap()

    def close(self, *, has_failed: bool) -> None:
        """Restore the wrapped functions. The check itself waits, since scripts save after their last step."""
        self._round = None
        self._has_result &= not has_failed
        if self._files is not None and not (self._is_in_pass and self._has_result):
            self._files.unwrap()
        if self._weights is not None and self._tensors is not None:  # The script may need the GPU's memory back.
            weakref.finalize(bare_model(self._weights.model), self._release).atexit = False
            self._weights = None

    def stop(self) -> None:
        if self._files is not None:
            self._files.stop()

    def run(self) -> Saved:
        """Report once, unless the script has failed or left early."""
        self.stop()
        self._release()
        has_result, self._has_result = self._has_result, False
        if not has_result or getattr(sys, "last_value", None) is not self._earlier_error:
            return self._saved
        with own_reads():  # In a trial, the search also opens the files that other copies have saved.
            mistake = None if self._files is None else self._mistake_in(self._files)
        if mistake:
            report = fail_at_exit if self._saved.is_wrong else warn
            report(mistake)
        # Otherwise the next start must still recognize the earlier models.
        if self._saved.has_result is not False and not self._saved.is_wrong:
            self._log.remove()
        if self._final and (model := self._models.get(self._final)) and model.kind is Kind.LOCAL:
            warn(LOCAL_WEIGHTS.format(round=round_text(model.round)))
        return self._saved

    def _mistake_in(self, files: WrittenFiles) -> Mistake | None:
        if not (sizes := files.existing()):
            return None
        holders: dict[Kind, list[str]] = {kind: [] for kind in Kind}
        deployed: list[tuple[bool, Kind, Excerpts, str]] = []
        earlier_bests: list[str] = []
        for path, excerpts in self._excerpts_in(sizes).items():
            with suppress(OSError):
                if excerpts:
                    model = max(self._models, key=lambda each: (len(excerpts & each), self._models[each].kind))
                    kind = self._models[model].kind
                    holders[kind].append(_described(path, files.lines.get(path)))
                    if is_deployed(path):  # `model.pt` counts first: a `model.ckpt` beside it may serve restarts.
                        deployed.append((path.suffix == ".pt", kind, model, holders[kind][-1]))
                    if kind is Kind.GLOBAL and "best" in path.name.lower():
                        earlier_bests.append(holders[kind][-1])
                elif path in self._saved_in_loop and self._is_unknown_model(path, sizes[path]):
                    holders[Kind.OTHER].append(_described(path, files.lines.get(path)))
        if any(holders.values()):
            self._saved.has_result = bool(holders[Kind.RESULT])
        has_read_all = sum(sizes.values()) <= MAX_BYTES
        _, deployed_kind, model, file = max(deployed, default=(False, None, Excerpts(), ""))
        if deployed and (mistake := self._judge_deployed(model, file)):
            return mistake
        if local := holders[Kind.LOCAL]:
            may_have_global = holders[Kind.GLOBAL] or holders[Kind.RESULT] or not has_read_all
            self._saved.is_wrong = deployed_kind is Kind.LOCAL or not may_have_global
            more = f", like {counted(len(local) - 1, 'other file')}" if local[1:] else ""
            return SAVES_LOCAL.format(file=local[0], more=more)
        if others := holders[Kind.OTHER]:
            return SAVES_OTHER.format(file=others[0])
        if holders[Kind.GLOBAL] and not holders[Kind.RESULT] and has_read_all:
            return RESULT_NOT_SAVED.format(file=holders[Kind.GLOBAL][0])
        if earlier_bests and (labels := sorted(f"{each!r:.40}" for each in set().union(*absent_labels.values()))):
            return BEST_OF_OWN_CLASSES.format(file=earlier_bests[0], labels=some(labels))
        return None

    def _judge_deployed(self, model: Excerpts, file: str) -> Mistake | None:
        """Judge the file's global model beside the result, if the script has evaluated both."""
        saved, result = self._metrics.get(model), self._metrics.get(self._start)
        if not saved or not result or self._models[model].kind is Kind.LOCAL:
            return None
        initial = next((each for each, known in self._models.items() if known.kind is Kind.INITIAL), Excerpts())
        untrained = None if self._is_continued else self._metrics.get(initial)
        check = check_result(saved, result, self._modes, untrained=untrained)
        if check is None or check.is_beside_untrained:
            return None
        if not check.is_rejected:
            self._saved.is_accepted = True
            return None
        self._saved.is_wrong = True
        gain = check.gain
        return SAVES_WORSE.format(file=file, metric=printable(gain.metric), saved=gain.after, result=gain.before)

    def _excerpts_in(self, sizes: Mapping[Path, int]) -> dict[Path, Excerpts]:
        """Return the known excerpts in each file that can be read within `MAX_BYTES`."""
        models = list(self._models)
        excerpts: dict[Path, Excerpts] = {}
        for first in range(0, len(models), MODELS_IN_SEARCH):
            search = ExcerptSearch(models[first : first + MODELS_IN_SEARCH])
            bytes_left = MAX_BYTES
            for path, size in sizes.items():
                if (bytes_left := bytes_left - size) < 0:
                    break
                with suppress(OSError, EOFError, zipfile.BadZipFile, zlib.error):
                    excerpts[path] = search.in_file(path, bytes_left + size).union(excerpts.get(path, ()))
        return excerpts

    def _is_unknown_model(self, path: Path, size: int) -> bool:
        """Judge a file without known values. One with merged adapters lacks their names."""
        knows_all = len(self._models) < MAX_MODELS and any(map(is_telling, self._start))
        return knows_all and bool(self._names) and size >= self._least_bytes and has_floats_named(path, self._names)

    def _note_write(self, path: Path, line: str) -> None:
        self._saved_in_loop.discard(path)
        if (self._round is not None or self._is_in_pass) and len(self._saved_in_loop) < MAX_PATHS:
            self._saved_in_loop.add(path)
        self._note_local()
        self._append(path, line, self._unlogged)
        self._unlogged = {}

    def _append(self, path: Path | None, line: str, models: Mapping[Excerpts, _Model]) -> None:
        self._log.append(path, line, {each: About(*model, self._metrics.get(each)) for each, model in models.items()})

    def _note_local(self) -> None:
        if (self._round is None and not self._has_result) or _is_compiling():
            return
        excerpts = self._excerpts()
        if excerpts <= self._start:  # A script may copy the averaged EMA into its model, to save it.
            return
        if (start := self._models.get(self._start)) is not None and are_among(excerpts, self._start):
            self._add(start.kind, excerpts)
        elif self._round is not None:
            self._add(Kind.LOCAL, excerpts)
        elif self._is_in_pass:
            self._add(Kind.OTHER, excerpts)

    def _add(self, kind: Kind, *models: Excerpts) -> None:
        model = _Model(kind, self._round or 0)
        for excerpts in models:
            known = self._models.pop(excerpts, None)
            self._models[excerpts] = max(model, known or model)
            if self._models[excerpts] != known:
                self._unlogged[excerpts] = model
            while len(self._models) > MAX_MODELS:
                oldest = next(iter(self._models))
                del self._models[oldest]
                self._unlogged.pop(oldest, None)
                self._metrics.pop(oldest, None)

    def _loaded(self) -> Excerpts:
        self._find_tensors()
        return self._excerpts()

    def _find_tensors(self) -> None:
        # Keep torch's tensors: under FSDP, a `state_dict` amid a round at one rank could make the next step hang.
        if self._weights is not None and is_torch_model(self._weights.model):
            self._tensors = self._arrays()

    def _arrays(self) -> list[Any]:
        arrays = {} if self._weights is None else arrays_of(self._weights.model)
        return [arrays[key] for key in self._keys if key in arrays and has_floats(arrays[key])]

    def _excerpts(self) -> Excerpts:
        with suppress(InvalidConfig, RuntimeError, TypeError, ValueError):  # JAX has freed an array, or traces it.
            return excerpts_of(self._arrays() if self._tensors is None else self._tensors)
        return frozenset()

    def _release(self) -> None:
        if self._final is None and self._has_result:
            self._final = self._excerpts()
        self._tensors = None
        self._weights = None


def _names_in_files(weights: Weights, keys: Sequence[str]) -> list[str]:
    """Return the names that mark a file as one of a torch model.

    There are none if `keep` has weights, which may be a mean of global models. `kept_copy.py` watches those.
    """
    if not is_torch_model(weights.model):
        return []
    from p2pfl.script.model.modules import Modules  # noqa: PLC0415 - imports torch
    from p2pfl.script.model.plain_ema import own_weights  # noqa: PLC0415 - imports torch

    if any(own_weights([each] if is_torch_model(each) else each, [weights.model]) for each in weights.keep):
        return []
    has_parts = isinstance(weights.model, Modules)
    return [key.partition(".")[2] if has_parts else key for key in keys]


def _is_compiling() -> bool:
    """Return whether torch's compiler runs. It writes files, and would trace a look at the model."""
    compiler = getattr(sys.modules.get("torch"), "compiler", None)  # It is missing while torch is being imported.
    return compiler is not None and bool(compiler.is_compiling())


def _described(path: Path, line: str | None) -> str:
    folder = (own_output() or Path.cwd()).resolve()
    name = printable(str(path.relative_to(folder) if path.is_relative_to(folder) else path))
    return f"{name} (written at {line})" if line else name


def is_deployed(path: Path) -> bool:
    """Return whether a file is the `model.pt` or the like of the job's own output folder, which hooks deploy."""
    return path.stem == "model" and (output := own_output()) is not None and path.parent == output.resolve()


def check_last_join() -> None:
    """Check this thread's last `join` now, while its job still gets the records."""
    if (check := _due.pop(threading.get_ident(), None)) is not None:
        check.run()


@atexit.register
def _check_all() -> None:
    while _due:
        _due.popitem()[1].run()

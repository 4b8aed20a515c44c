"""Keeps the global model that was best on a member's held-out data, and notes the figures for its check.

Among three to eight members, neither a median nor a norm bound stops poisoning, and one false update in the last round
can ruin the result. The member then deploys nothing, and still has its best model. This needs no message, and finds no
backdoor.
"""

import json
import math
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import numpy as np
from safetensors import SafetensorError, safe_open

from p2pfl.core.errors import P2pflError
from p2pfl.core.held_out_check import Metrics, check_result, is_as_good, replaces_best, untrained_wins
from p2pfl.core.machine import Vector
from p2pfl.core.metric_kinds import modes_of
from p2pfl.core.metrics import Mode
from p2pfl.core.terms.shared import EXAMPLES
from p2pfl.core.text import printable
from p2pfl.crypto.keyring import Signer
from p2pfl.learning.baselines import Training, alone_models
from p2pfl.learning.dp_sgd.isolated_model import without_traces
from p2pfl.learning.loop_task import LoopTask
from p2pfl.learning.paired_losses import Losses, losses_of_rows
from p2pfl.learning.task import make_model
from p2pfl.learning.tensors.raw_tensor import RawTensor, to_safetensors
from p2pfl.learning.tensors.tensor_codec import decode
from p2pfl.learning.vector import assign, flatten, load_model, save_model
from p2pfl.node.disk.background import in_background
from p2pfl.node.disk.charter_file import load_charter
from p2pfl.node.disk.due_comparison import read_due
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.mistakes_file import Mistake
from p2pfl.node.disk.own_figures import note_figures, read_figures
from p2pfl.node.disk.run_files import MODEL_FILE, SET_ASIDE_FILE, own_best_file
from p2pfl.node.disk.start_file import metadata_in
from p2pfl.node.disk.store import link, read_bytes, replace_durably
from p2pfl.node.jobs.training.better_model import AFTER_CUT_OFF, has_trained_best
from p2pfl.node.jobs.training.ending import NOT_CHECKED, REJECTED, REJECTED_WITHOUT_BEST, add_to_model, mark_unchecked
from p2pfl.node.jobs.training.global_models import KNOWN_GLOBAL, is_stored_global
from p2pfl.node.jobs.training.own_result import check_of, modes_in
from p2pfl.node.jobs.training.result_fault import cut_off_in
from p2pfl.node.jobs.training.script.steps import metrics_of_earlier
from p2pfl.node.jobs.training.script.task import HELLO_FILE
from p2pfl.node.jobs.training.setup import Peer
from p2pfl.node.jobs.training.shared_metrics import SharedMetrics
from p2pfl.node.memory import LARGE

SPACING = 1.1
"""After a look at round r, the next is after round `SPACING` * r. Each may cost a pass over the data, and a file."""
BIAS_LEARNED_ROUNDS = 5
"""After so many rounds, an average has learned the bias of its outputs, such as how frequent each class is. Only then
may a later model be rejected for having a worse bias."""
ALONE_PARAMETERS = 10**6
ALONE_STEPS = 1000
ALONE_SECONDS = 10.0
"""At the end, a peer trains a model on its own data alone, for comparison. These three limit the cost."""
WORSE_THAN_ALONE = (
    "on this member's held-out data, the model is clearly worse than one trained on its own data alone; the members' "
    "data may differ widely, or updates were poisoned: compare them with p2pfl alone and p2pfl evaluate"
)


@dataclass(frozen=True)
class _Seen:
    """Describes a global model. The best one itself is on the disk only, where it also survives a restart.

    Attributes:
        rounds: after how many rounds it was the average.
        metrics: on today's held-out data; empty until it has been evaluated on that.
        losses: those of single rows, if the task has any.
        is_carried: whether it is from an earlier version or job.
        is_measured: False while `metrics` or `losses` are still to be measured.
    """

    rounds: int
    metrics: Metrics
    losses: Losses | None = None
    is_carried: bool = False
    is_measured: bool = True


class OwnBest:
    """Sees the global models of a peer, keeps the best one, and judges the last one beside it.

    Attributes:
        last_round: the number of the training's last round, counted from 0. The model from which it starts is looked
            at whenever it is global.
    """

    def __init__(self, peer: Peer) -> None:
        self._peer = peer
        self._charter = peer.federation.charter
        self._run = peer.home.run_path
        self._path = self._run / own_best_file(self._charter.training.monitor)
        self._best = self._stored(self._path)
        self._continues = read_figures(self._run).continues or self._charter.continues is not None
        self._next_look = 0
        """After how many rounds the next look is due."""
        self._failures: tuple[str, ...] = ()
        """The warning about the last look that has failed, if any; see `_noting_failure`."""
        self._storing: Future[None] | None = None
        self.last_round = peer.plan.rounds - 1

    def _stored(self, path: Path) -> _Seen | None:
        """Return the best model from before a restart, or of an earlier job, if there is one of the right size."""
        peer = self._peer
        with suppress(OSError, SafetensorError, ValueError, KeyError), safe_open(path, "numpy") as file:
            about = file.metadata() or {}
            if file.get_slice("model").get_shape() == [peer.trainer.size] and is_stored_global(peer.plan, about):
                # After a liar is removed, training may go on from the average that it has ruined, and only the model
                # of an earlier charter shows how bad that is.
                is_carried = about["charter"] != peer.started.charter
                metrics = {} if is_carried else json.loads(about.get("metrics", "{}"))
                return _Seen(int(about["rounds"]), metrics, None, is_carried, bool(metrics) and not self._has_rows)
        return None

    def see(self, rounds: int, model: Vector, metrics: Metrics) -> None:
        """Look at the global model after `rounds` rounds and its held-out metrics, if a look is due.

        A large model is stored while the next round trains, so it must not change; see `finish_storing`.

        Raises:
            StoreFailed: a file cannot be written; but see `_noting_failure`.
        """
        if not metrics or (rounds < self._next_look and rounds < self.last_round):
            return
        self._next_look = math.floor(SPACING * rounds) + 1
        with self._noting_failure():
            self.measure_stored(model, metrics)
            seen = self._measured(rounds, model, metrics)
            store = partial(self._store, seen, model, cut_off_in(self._run))  # The next round's cut does not count.
            if model.nbytes < LARGE:
                store()
            else:
                self._storing = in_background(store)

    def _store(self, seen: _Seen, model: Vector, cut_off: Mistake | None) -> None:
        self._keep_if_best(seen, model, cut_off)
        self._note(seen, last={}, **({} if seen.rounds else {"initial": seen.metrics}))

    def finish_storing(self) -> None:
        """Wait until what `see` has found is durable, as the next checkpoint must. Raises as `see` does."""
        if (storing := self._storing) is not None:
            with self._noting_failure():
                storing.result()

    def measure_stored(self, model: Vector | None = None, metrics: Metrics | None = None) -> None:
        """Measure the stored best model on today's rows, if that is still to do. It may be the given `model`."""
        self.finish_storing()
        best = self._best
        if best is None or best.is_measured:
            return
        with self._noting_failure():
            self._best = self._measured_anew(self._path, best, model, metrics)
            if best.is_carried and self._best.is_measured:
                self._keep_best_of_earlier_jobs(self._best)

    def _measured_anew(
        self, path: Path, seen: _Seen, model: Vector | None = None, metrics: Metrics | None = None
    ) -> _Seen:
        """Return a stored model as measured on today's rows, or `seen` if the script is gone."""
        with safe_open(path, "numpy") as file:
            stored: Vector = file.get_tensor("model")
        if metrics is None or model is None or not np.array_equal(stored, model):
            trainer = self._peer.trainer
            metrics = metrics_of_earlier(trainer, stored) if seen.is_carried else trainer.evaluate(stored)
        return replace(self._measured(seen.rounds, stored, metrics), is_carried=seen.is_carried) if metrics else seen

    def _keep_best_of_earlier_jobs(self, carried: _Seen) -> None:
        """Keep a month with wrong labels at this member from costing it the best model of the months before."""
        path = self._run / SET_ASIDE_FILE
        modes = self._modes(carried.metrics)
        if (stored := self._stored(path)) is not None:
            older = self._measured_anew(path, stored)
            if not is_as_good(carried.metrics, older.metrics, modes):
                link(path, self._path)
                path.unlink()
                self._best = older
                return
        on_its_own_rows = json.loads(metadata_in(self._path).get("metrics", "{}"))
        if (check := check_result(carried.metrics, on_its_own_rows, modes)) is not None and check.is_rejected:
            link(self._path, path)

    def check(self, last: Vector, metrics: Metrics, *, is_done: bool) -> tuple[str, ...]:
        """Note the figures of the model with which the run ends, and return warnings about it, which have no figure.

        If the training `is_done`, and `last` is its result, that may become the best model, and is also compared with
        local-only training.
        """
        warnings: tuple[str, ...] = ()
        with self._noting_failure():
            self.measure_stored(last, metrics)
            seen = self._measured(self.last_round + 1, last, metrics)
            is_clear, has_false_bias = self._by_rows(seen)
            self._note(seen, last=seen.metrics, is_clear=is_clear, has_false_bias=has_false_bias)
            if (check := check_of(read_figures(self._run))) is not None and check.is_rejected:
                warnings = (REJECTED if has_trained_best(self._path, self._charter) else REJECTED_WITHOUT_BEST,)
            elif is_done and metrics:
                self._keep_if_best(seen, last, cut_off_in(self._run))
                warnings = (WORSE_THAN_ALONE,) if self._is_worse_than_alone(seen) else ()
        return (*warnings, *self._failures)

    @contextmanager
    def _noting_failure(self) -> Iterator[None]:
        """Turn an error into a warning, if the charter hides failures; else let it pass.

        Under differential privacy, a member that stops because of one bad example would tell the others about it.
        """
        try:
            yield
        except Exception as error:
            if not self._charter.hides_failures:
                raise
            self._failures = (NOT_CHECKED.format(reason=printable(str(error))),)

    def _modes(self, metrics: Metrics) -> dict[str, Mode]:
        training = self._charter.training
        if not self._has_rows:
            return modes_in(self._run, training, metrics)
        of_task: dict[str, Mode] = dict.fromkeys(self._peer.federation.task.task.lower_is_better, "min")
        return modes_of(metrics, training.monitor, training.mode, of_task)

    def _is_untrained(self, seen: _Seen) -> bool:
        # A table's first rounds only average the statistics of its columns.
        return not (self._continues or seen.is_carried) and seen.rounds <= self._charter.task.all_member_rounds

    def _keep_if_best(self, seen: _Seen, model: Vector, cut_off: Mistake | None) -> None:
        best = self._best
        modes = self._modes(seen.metrics)
        if not modes:
            return
        if best is None:
            is_best = True
        elif not best.metrics:  # It could not be evaluated yet, and may be far better.
            is_best = False
        elif seen.losses is not None and best.losses is not None:
            has_learned = self._is_untrained(best) and not is_as_good(best.metrics, seen.metrics, modes)
            is_best = has_learned or (seen.losses.are_as_low_as(best.losses) and not self._by_rows(seen)[1])
        elif self._is_untrained(best):
            is_best = not untrained_wins(best.metrics, seen.metrics, modes)
        else:
            is_best = replaces_best(seen.metrics, best.metrics, modes, read_figures(self._run).start)
        if is_best:
            self._best = seen
            about = {"charter": self._peer.started.charter, "rounds": str(seen.rounds), KNOWN_GLOBAL: "true"}
            about["metrics"] = json.dumps(seen.metrics)
            if cut_off is not None and seen.rounds:
                about[AFTER_CUT_OFF] = cut_off.text
            replace_durably(self._path, to_safetensors({"model": RawTensor.of(model)}, about))

    def _by_rows(self, seen: _Seen) -> tuple[bool | None, bool]:
        """Return `is_clear` and `has_false_bias` of `OwnFigures`."""
        best = self._best
        if best is None or best.losses is None or seen.losses is None:
            return None, False
        has_false_bias = best.rounds >= BIAS_LEARNED_ROUNDS and seen.losses.have_false_bias(best.losses)
        return has_false_bias or seen.losses.are_clearly_above(best.losses), has_false_bias

    def _note(self, seen: _Seen, **changes: object) -> None:
        figures = read_figures(self._run)
        best = self._best
        if best is not None and self._is_untrained(best):
            changes["initial"] = best.metrics
        elif best is not None and best.metrics:
            changes |= {"best": best.metrics, "best_rounds": None if best.is_carried else best.rounds}
        losses = [each for each in (figures.lowest_loss, seen.metrics.get("loss")) if each and math.isfinite(each)]
        changes |= {"modes": self._modes(seen.metrics) or figures.modes, "lowest_loss": min(losses, default=None)}
        finite = {name: value for name, value in seen.metrics.items() if math.isfinite(value)}
        changes["lowest"] = figures.lowest | {
            name: min(value, figures.lowest.get(name, value)) for name, value in finite.items()
        }
        note_figures(self._run, continues=self._continues, is_judged=True, **changes)

    @property
    def _has_rows(self) -> bool:
        return not isinstance(self._peer.federation.task.task, LoopTask)

    def _measured(self, rounds: int, model: Vector, metrics: Metrics) -> _Seen:
        """Add what a task knows of its held-out rows: their number, and their losses."""
        if not (self._has_rows and metrics):
            return _Seen(rounds, metrics)
        peer = self._peer
        task = peer.federation.task.task
        assign(peer.trainer.model, model)
        # Under DP-SGD, what the model or the loss kept of these rows would steer later steps.
        with without_traces(peer.trainer.model, task.loss) if self._charter.example_budget else nullcontext():
            losses = losses_of_rows(task, peer.trainer.model, peer.data.test)
        return _Seen(rounds, {EXAMPLES: len(peer.data.test), **metrics}, losses)

    def _is_worse_than_alone(self, result: _Seen) -> bool:
        if (alone := self._trained_alone()) is None:
            return False
        if result.losses is not None and alone.losses is not None:  # They ignore that its bias suits this member.
            return result.losses.are_clearly_above(alone.losses)
        untrained = read_figures(self._run).untrained
        check = check_result(result.metrics, alone.metrics, self._modes(result.metrics), untrained=untrained)
        return check is not None and check.is_rejected

    def _trained_alone(self) -> _Seen | None:
        """Return a model trained on this member's data alone; None if that is too costly, or diverges.

        Noise costs accuracy on purpose, so a model with noise is not compared. A user's own loop may do anything, so it
        does not run unasked. A job on a table gets a better comparison after its end, for which nobody waits.
        """
        peer = self._peer
        terms = self._charter.training
        is_costly = peer.trainer.size > ALONE_PARAMETERS or not self._has_rows
        if is_costly or self._charter.privacy is not None or not terms.rounds or read_due(peer.home.path) is not None:
            return None
        task = peer.federation.task.task
        steps = terms.steps_for(len(peer.data.train))
        rounds = min(terms.rounds, math.ceil(ALONE_STEPS / steps))
        until = time.monotonic() + ALONE_SECONDS
        training = Training(steps, terms.batch_size, terms.clip_norm, peer.seed)
        try:
            model = make_model(task)
            load_model(peer.federation.model_path, model)
            # Each item is the model after one more round. Only the last one that is reached is measured.
            for vector in alone_models(task, peer.data, flatten(model), rounds, training):  # noqa: B007
                if time.monotonic() > until:
                    break
            return self._measured(rounds, vector, peer.trainer.evaluate(vector))
        except P2pflError:
            return None


def _match_fetched(peer: Peer) -> str:
    """Give a fetched model its shared metrics, and the personal layers that they are of. Return any warning."""
    path = peer.home.run_path / MODEL_FILE
    evaluated, warnings = SharedMetrics(peer).end_fetched()
    if evaluated is None:
        missed = "its script missed the end, and this peer has no shared metrics of that model"
        return mark_unchecked(peer.home, "; ".join((missed, *warnings)))
    warning = "; ".join(warnings)
    load_model(path, peer.trainer.model)
    assign(peer.trainer.model, evaluated)
    save_model(path, peer.trainer.model, metadata_in(path) | ({"warning": warning} if warning else {}))
    return warning


def check_fetched(home: Home, signer: Signer | None = None) -> str:
    """Judge the final model that a member has fetched from the others, because it missed the end of the training.

    The model is treated like a last average, so its file may get a warning. Returns that warning, or an empty text.

    A failure is a warning too: the member has the others' result, whatever has become of its data.
    """
    path = home.run_path / MODEL_FILE
    try:
        note_figures(home.run_path, last={})  # They were those of the model with which it had stopped.
        if load_charter(home.charter_path).shared_metrics:
            return _match_fetched(Peer.prepare(home, signer=signer, trains=False))
        if (hello := home.run_path / HELLO_FILE).exists():  # Only the script could evaluate, and none is connected.
            evaluates = decode(read_bytes(hello, "what the script has told"))["evaluates"]
            return mark_unchecked(home, "its script missed the end; evaluate the model yourself") if evaluates else ""
        peer = Peer.prepare(home, signer=signer, trains=False)
        load_model(path, peer.trainer.model)
        fetched = flatten(peer.trainer.model)
        warning = "; ".join(OwnBest(peer).check(fetched, peer.trainer.evaluate(fetched), is_done=True))
    except P2pflError as error:
        return mark_unchecked(home, str(error))
    return add_to_model(home, warning) if warning else ""

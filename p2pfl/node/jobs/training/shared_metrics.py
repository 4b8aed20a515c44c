"""The peer's side of shared metrics: asks the script, stores what it says, and names the final model's evaluation."""

import json
import math
import os
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple, cast

import numpy as np
import torch
from safetensors.torch import load_file

from p2pfl.core.errors import LocalError
from p2pfl.core.ids import PeerId
from p2pfl.core.machine import Vector
from p2pfl.core.terms.shared import HELD_OUT_COUNTS
from p2pfl.core.text import counted
from p2pfl.core.trace import Evaluated, EvaluationCanceled, Event, SharedEvaluated
from p2pfl.gossip.round.chunks import digest
from p2pfl.gossip.sharing.history import Evaluation, History
from p2pfl.gossip.sharing.machine import Sharing
from p2pfl.gossip.sharing.named_sum import Withheld
from p2pfl.learning.constants import tensors_of
from p2pfl.learning.dp_sgd.held_out_counts import noisy_counts
from p2pfl.learning.dp_sgd.noisy_sum import DEVIATION
from p2pfl.learning.dp_sgd.steps import ExampleNoise
from p2pfl.learning.vector import assign
from p2pfl.node.disk.evaluation_files import EvaluationFiles
from p2pfl.node.disk.noise_journal import NoiseJournal
from p2pfl.node.disk.run_files import AVERAGE_FILE
from p2pfl.node.disk.shared_values import OWN_METRICS, Stored, Values, read_values, write_values
from p2pfl.node.disk.warnings_file import add_warning
from p2pfl.node.jobs.training.own_result import note_standing
from p2pfl.node.jobs.training.script.messages import Hello
from p2pfl.node.jobs.training.script.steps import ScriptSteps
from p2pfl.node.jobs.training.script.task import link_of, warn_script
from p2pfl.node.jobs.training.script.values import decode_values, encode_values, example_counts
from p2pfl.node.jobs.training.setup import Peer
from p2pfl.node.jobs.training.shared_statistics import begin_summing, sum_timeout

POLL_SECONDS = 0.1
NO_METRICS = "the final model has no metrics over all members{why}; an evaluation job with --continue gives them"
NOT_BEST = (
    "the final model is not the best by {monitor}, the average after {rounds}{why}; p2pfl export --best has that one"
)
NO_BEST = "no evaluation gave a finite {monitor} over all members, so the final model is the last average"
INITIAL_IS_BEST = (
    "no average was better by {monitor} than the initial model, so that is the final model; check the learning rate "
    "and training.monitor_mode"
)
OUTVOTED = (
    "other members compute another {monitor} from the same totals, so the kept model may not be the best; ask them "
    "to upgrade p2pfl and their library of metrics"
)
OTHER_EXAMPLES = (
    "its script evaluates another number of examples than before its restart, and the totals would show the "
    "difference; start it on the earlier validation data, with the same split, batch size and number of ranks"
)
_VARIES = "varies"
"""In the metadata of the own values: the metrics whose number of examples a running script has changed."""


class _Measured(NamedTuple):
    """The model that is being evaluated, and until when a missing script is awaited for it."""

    rounds: int
    model: Vector
    is_last: bool
    until: float


class SharedMetrics:
    """The `Evaluator` of a peer whose charter shares metrics."""

    _measured: _Measured
    _results: Values

    def __init__(self, peer: Peer, journal: NoiseJournal | None = None) -> None:
        charter = peer.federation.charter
        training = charter.training
        self._peer = peer
        self._journal = journal
        self._run = peer.home.run_path
        self._steps = cast("ScriptSteps", peer.trainer.steps)
        self._history = History(training.monitor, training.mode, training.patience)
        self._files = EvaluationFiles(self._run, peer.plan.charter, self._history)
        self._asking = threading.Lock()
        self._is_closed = False
        self._sender: Hello | None = None
        """Stands for the start of the script whose values were last measured."""
        self._counts: dict[str, int] = {}
        """Their `example_counts`, also if withheld: a script may show only after a restart that it samples."""
        self._canceled: EvaluationCanceled | None = None
        self._own: Evaluated | None = None

    def sharing(self) -> Sharing:
        """Count a new start, and return what the machine needs."""
        charter = self._peer.federation.charter
        summing = begin_summing(charter, PeerId(self._peer.started.peer), self._run)
        return Sharing(summing, 1 if charter.shared is None else charter.shared.every, self._history, self)

    def measure(self, rounds: int, average: Vector, average_digest: bytes, *, is_last: bool) -> Values:
        """See `Evaluator.measure`. Two totals for one model would show by what this member's data has changed."""
        torch.set_num_threads(self._peer.home.config.threads)
        model = self._peer.trainer.model_after(average, mixed=False)  # as for the final model
        seconds = sum_timeout(self._peer.federation.charter) if is_last else 0.0
        self._measured = _Measured(rounds, model, is_last, time.monotonic() + seconds)
        model_digest = average_digest if model is average else digest(model)
        about = {"rounds": str(rounds), "average": average_digest.hex(), "model": model_digest.hex()}
        sent = read_values(self._run / OWN_METRICS)
        if sent is not None and sent.about["model"] == about["model"]:
            return sent.values
        if sent is not None and (sent.about["average"] == about["average"] or int(sent.about["rounds"]) > rounds):
            raise Withheld("it may have sent other values for this average before")
        answer = self._ask(partial(self._steps.shared_values, model, rounds))
        self._own = Evaluated(rounds, answer.metrics)
        if answer.withheld:
            raise Withheld(answer.withheld)
        values = self._protected(dict(answer.values))
        self._keep_own(values, about, sent)
        return values

    def _protected(self, values: Values) -> Values:
        """Under DP, return the first noisy counts of this job. Its epsilon pays for one draw, whatever restarts."""
        noise = ExampleNoise.of(self._peer.federation.charter, os.urandom)
        if noise is None:
            return values
        if self._journal is None:
            raise LocalError("an evaluation with DP can only be made by a running peer")
        counts = noisy_counts(values[HELD_OUT_COUNTS], noise.terms, noise.gaussian(DEVIATION))
        record = encode_values({HELD_OUT_COUNTS: counts})
        return decode_values(self._journal.keep(0, record))

    def _keep_own(self, values: Values, about: dict[str, str], sent: Stored | None) -> None:
        """Store the values to send, unless a restart has changed the examples.

        The size of each class is the same for every model, so two rounds' totals would show a removed row's label, and
        the restart its member. Nor could the later averages be compared with the best one.
        """
        link = link_of(self._peer.federation.task.task)
        sender = None if link is None else link.hello
        counts = example_counts(values)
        varying = set() if sent is None else set(json.loads(sent.about.get(_VARIES) or "[]"))
        if sender is self._sender:
            varying |= _changed(self._counts, counts)
        self._sender = sender
        self._counts = counts
        if sent is not None and _changed(example_counts(sent.values), counts) - varying:
            raise Withheld(OTHER_EXAMPLES)
        write_values(self._run / OWN_METRICS, values, about | {_VARIES: json.dumps(sorted(varying))})

    def compute(self, totals: Values) -> dict[str, float]:
        """See `Evaluator.compute`."""
        self._results = dict(self._ask(partial(self._steps.pooled, totals, self._measured.rounds)))
        results = {name: float(value.item()) for name, value in self._results.items() if value.size == 1}
        charter = self._peer.federation.charter
        may_be_final = self._measured.is_last or charter.training.monitor is not None
        if may_be_final and not charter.evaluation_noise and (sent := read_values(self._run / OWN_METRICS)):
            rounds = self._measured.rounds
            # After a restart the script is not asked again, and only the means follow from what was sent.
            own = self._own if self._own is not None and self._own.rounds == rounds else Evaluated(rounds, {})
            note_standing(self._run, charter, own, sent=sent.values, totals=totals, results=results)
        return results

    def store(self, evaluation: Evaluation) -> Evaluation:
        """See `Evaluator.store`."""
        if self._is_outvoted(evaluation):
            warning = OUTVOTED.format(monitor=self._history.monitor)
            add_warning(self._run, warning)
            warn_script(self._peer.federation.task.task, warning)
        may_be_final = evaluation.is_best or self._measured.is_last
        return self._files.store(evaluation, self._results, self._measured.model if may_be_final else None)

    def _is_outvoted(self, evaluation: Evaluation) -> bool:
        """Return whether the members' vote on a gain contradicts this member's figures by more than rounding."""
        history = self._history
        if history.monitor is None or history.best is None or history.is_gain(evaluation.metrics) == evaluation.is_best:
            return False
        new, best = (each.metrics.get(history.monitor, math.nan) for each in (evaluation, history.best))
        return not math.isclose(new, best, rel_tol=1e-4)

    def _ask[Answer](self, question: Callable[[], Answer | None]) -> Answer:
        """Return the script's answer. For the last evaluation, wait for a script that has ended to be started again."""
        link = link_of(self._peer.federation.task.task)
        while link is not None:
            with self._asking:
                if self._is_closed:
                    break
                answer = question()
            link.is_awaited = answer is None and time.monotonic() < self._measured.until
            if answer is not None:
                return answer
            if not link.is_awaited:
                break
            time.sleep(POLL_SECONDS)
        raise Withheld("its script does not run")

    def note(self, event: Event) -> None:
        """Take an event of the machine."""
        if isinstance(event, SharedEvaluated):
            self._canceled = None
            self._files.complete_latest()
        elif isinstance(event, EvaluationCanceled):
            self._canceled = event
            warn_script(self._peer.federation.task.task, event.text())

    def last_own_metrics(self, event: Event) -> Evaluated | None:
        """Return this member's metrics of the last average, if the event ends its evaluation under `training.monitor`.

        No round begins with that average, and the run may end with another, so nothing else would record them.
        """
        own = self._own
        if own is None or self._history.monitor is None or not isinstance(event, SharedEvaluated | EvaluationCanceled):
            return None
        is_last = self._measured.is_last or self._history.has_stopped
        return own if is_last and own.rounds == event.rounds else None

    def last_measured(self) -> tuple[int, Vector, dict[str, float]] | None:
        """Return the rounds, the model and this member's metrics of the last evaluation since the peer's start."""
        own = self._own
        if own is None or own.rounds != self._measured.rounds:
            return None
        return own.rounds, self._measured.model, own.metrics

    def close(self) -> bool:
        """Ask the script nothing further. Return whether a thread still waits for its answer."""
        self._is_closed = True
        return self._asking.locked()

    def evaluated_model(self, average: Vector) -> Vector | None:
        """Return the final average with the personal layers that it was evaluated with; None if they are not stored."""
        evaluation = self._evaluation_of(average)
        return None if evaluation is None else self._files.model_of(evaluation)

    def end(self, average: Vector, model: Vector) -> tuple[str, ...]:
        """Note which evaluation is of the final `model`, which has come of `average`. Return warnings about it."""
        evaluation = self._evaluation_of(average)
        evaluated = self.evaluated_model(average)
        if evaluated is None:  # The last rounds have failed, so an earlier evaluation has become the last.
            sent = read_values(self._run / OWN_METRICS)
            is_evaluated = sent is not None and sent.about["model"] == digest(model).hex()
        else:
            is_evaluated = np.array_equal(evaluated, model)
        return self._end_with(evaluation if is_evaluated else None)

    def end_fetched(self) -> tuple[Vector | None, tuple[str, ...]]:
        """Do `evaluated_model` and `end` for a member that has missed the end, and fetched the final average."""
        fetched = load_file(self._run / AVERAGE_FILE)
        history = self._history
        for evaluation in filter(None, (history.best, history.latest, history.pending)):
            if (model := self._files.model_of(evaluation)) is None:
                continue
            assign(self._peer.trainer.model, model)
            tensors = tensors_of(self._peer.trainer.model)
            if all(torch.equal(tensors[name].to(tensor), tensor) for name, tensor in fetched.items()):
                if evaluation is history.pending:
                    history.add(evaluation)
                    self._files.complete_latest()
                return model, self._end_with(evaluation)
        warnings = self._end_with(None)
        knows_best = history.pending is None or not history.pending.is_best  # The others may have counted that one.
        return None, warnings if knows_best else ()

    def _evaluation_of(self, average: Vector) -> Evaluation | None:
        wanted = digest(average)
        return next(
            (each for each in (self._history.best, self._history.latest) if each and each.digest == wanted), None
        )

    def _end_with(self, final: Evaluation | None) -> tuple[str, ...]:
        self._files.mark_final(final)
        monitor = self._history.monitor
        best = self._history.best
        why = "" if self._canceled is None else f", since {self._canceled.text()}"
        if monitor is None or not self._peer.plan.rounds:
            return (NO_METRICS.format(why=why),) if final is None else ()
        if best is None:
            return (NO_BEST.format(monitor=monitor),)
        if final is not best:
            return (NOT_BEST.format(monitor=monitor, rounds=counted(best.rounds, "round"), why=why),)
        return () if best.rounds else (INITIAL_IS_BEST.format(monitor=monitor),)


def _changed(before: dict[str, int], after: dict[str, int]) -> set[str]:
    return {metric for metric, _ in before.items() ^ after.items()}

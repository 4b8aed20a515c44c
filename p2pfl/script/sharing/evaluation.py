"""Answers the peer's requests for metrics, and keeps the shared ones while the script has their model."""

import os
import sys
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NoReturn

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig, problem_and_advice
from p2pfl.core.metrics import Mode
from p2pfl.core.terms.shared import EXAMPLES, HELD_OUT_COUNTS, HELD_OUT_METRICS
from p2pfl.core.text import figure_text
from p2pfl.learning.dp_sgd.held_out_counts import metrics_of
from p2pfl.node.disk.script_notes import EvaluateSource
from p2pfl.node.jobs.training.script.messages import Computed, Evaluate, Evaluated, Pooled
from p2pfl.node.jobs.training.script.values import Values, difference, encode_values
from p2pfl.node.monitoring.shared_metrics import means_of, metrics_text, noise_notes
from p2pfl.script.links.link import Link
from p2pfl.script.model import weights as model_access
from p2pfl.script.privacy.rules import EVALUATION_UNDONE
from p2pfl.script.role import ALONE, FOLDER, own_role
from p2pfl.script.sharing.directions import Directions
from p2pfl.script.sharing.returned import CALLER, Returned, single_numbers
from p2pfl.script.sharing.reused_metrics import ReusedMetrics
from p2pfl.script.sharing.torch_metrics import COARSE
from p2pfl.script.warning import Mistake, warn, warn_of_data
from p2pfl.script.window import Ranks

if TYPE_CHECKING:
    from p2pfl.script.privacy.held_out import HeldOutRows

_REPEATED = Mistake(
    "ranks-repeat-metrics",
    "evaluate returns the same values at all ranks, and they are added up, so this member's examples count several "
    "times",
    "let each rank return those of its own part, or return {} at all ranks but the first",
)


class _NoMetrics(dict[str, Any]):
    def __missing__(self, name: str) -> NoReturn:
        raise KeyError(
            f"{name}: this model has no shared metrics; they need --share-metrics, and an evaluation by all members"
        )


class Evaluation:
    """Calls a script's `evaluate=`. All ranks call each method together, and only the first one's answers count.

    Attributes:
        metrics: for `Joined.metrics`.
        held_out: the rows for an evaluation with DP, in which the results of `evaluate=` stay local.
    """

    _charter: Charter

    def __init__(
        self,
        weights: model_access.Weights,
        evaluate: model_access.Evaluate | None,
        ranks: Ranks | None,
        directions: Directions,
    ) -> None:
        self._weights = weights
        self._given = evaluate
        self._is_default = isinstance(evaluate, model_access.DefaultEvaluate) and not evaluate.runs_always
        self._directions = directions
        self._evaluate = evaluate
        self._ranks = ranks
        self._is_first_rank = ranks is None or ranks.is_first_rank
        self._returned: Returned | None = None
        self._warned: set[Mistake] = set()
        self._has_pooled = False
        self._pooled_after: int | None = None
        self._reused = ReusedMetrics(ranks)
        self._means: list[str] = []
        self._is_initial = True
        """Whether the model is the one that a training begins with."""
        self._initial_results = b""
        self.held_out: HeldOutRows | None = None
        self._initial_doubts: dict[str, Mistake] = {}
        self.metrics: dict[str, Any] = _NoMetrics()

    @property
    def is_on(self) -> bool:
        """Whether the script evaluates."""
        return self._evaluate is not None or self.is_private

    @property
    def is_private(self) -> bool:
        """Whether the job is an evaluation with DP."""
        return self._charter.is_private_script and self._charter.is_evaluation

    @property
    def _source(self) -> EvaluateSource:
        if self._evaluate is None:
            return "none"
        return "default" if isinstance(self._evaluate, model_access.DefaultEvaluate) else "script"

    def modes_of(self, names: Iterable[str]) -> dict[str, Mode]:
        """Return the directions of those metrics that can judge a model, the main one's first."""
        return self._directions.modes_of(names, self._charter.training)

    def note_terms(self) -> None:
        """Leave a note for the peer on how the script evaluates."""
        if self._is_first_rank and not self._charter.is_evaluation:
            self._directions.store(self._source)

    def verify_can_check(self) -> None:
        """Stop a script that expects a check which the metrics of its first evaluation cannot give."""
        is_expected = self._source == "script" and not self._charter.is_evaluation
        if is_expected and self._is_first_rank and self._returned is not None:
            self._directions.verify(self._returned, self._charter.training)

    def follow(self, charter: Charter) -> None:
        """Work under this charter. Raises `InvalidConfig` if that needs an `evaluate=`, and there is none."""
        self._charter = charter
        self._means = means_of(charter)
        is_required = charter.training.patience is not None or bool(charter.shared_metrics)
        is_shown = FOLDER in os.environ or own_role() is not None
        self._evaluate = None if self._is_default and not (is_required or is_shown) else self._given
        if self.is_on or not is_required or not self._is_first_rank:
            return
        if charter.shared_metrics:
            raise InvalidConfig(
                f"{CALLER}: the job shares the metric {min(charter.shared_metrics)!r}; add evaluate=, a function of "
                "the model that returns it, or give the trainer validation data"
            )
        raise InvalidConfig(
            f"{CALLER}: training.patience needs the validation loss; "
            'add evaluate=, a function of the model that returns {"loss": its mean per example}'
        )

    def evaluate(self, request: Evaluate, stage: str | None) -> Evaluated:
        """Evaluate the model. `stage` says which that is, for the printed line; with None, no line is printed."""
        if not self._charter.is_private_script:
            return self._evaluated(request, stage)
        terms = self._charter.evaluation_noise
        if terms is None or self.held_out is None or not request.shares:
            return self._without_traces(request, stage)
        counts = self.held_out.counts(terms.clip)
        local = self._without_traces(replace(request, shares=False), stage)
        return Evaluated(local.metrics, dict(HELD_OUT_METRICS), {HELD_OUT_COUNTS: counts})

    def measure(self) -> dict[str, float]:
        """Return the model's metrics as `counted` does, without showing or sharing them."""
        return self._call().counted

    @property
    def counted(self) -> dict[str, float]:
        """The member's metrics in the last evaluation, with its number of examples if that is known."""
        return {} if self._returned is None else self._returned.counted

    def _without_traces(self, request: Evaluate, stage: str | None) -> Evaluated:
        from p2pfl.learning.dp_sgd.isolated_model import without_traces  # noqa: PLC0415 - imports torch

        try:
            # What the model or the loss kept of these rows would steer later steps.
            with without_traces(self._weights.model, getattr(self._weights, "private_loss", None)) as state:
                answer = self._evaluated(request, stage)
        except Exception as error:  # noqa: BLE001 - no row may end a training
            # Other members would see this one leave, and one row may be the cause.
            cause = f"{type(error).__name__}: {' '.join(str(error).split())}"
            self._warn(Mistake("evaluation-failed", f"evaluate= has failed, and training goes on: {cause}", advice=""))
            return Evaluated({})
        if undone := state.changed_outside_model():
            self._warn(EVALUATION_UNDONE.format(name=min(undone)))
        return answer

    def _evaluated(self, request: Evaluate, stage: str | None) -> Evaluated:
        returned = self._call()
        role = own_role()
        answer = Evaluated(returned.counted)
        if not self._is_first_rank:
            return answer
        for failure in returned.failures:
            self._warn(Mistake("metric-failed", failure, advice=""))
        doubts = returned.doubts()
        self._note_doubts(doubts, request.after_rounds)
        if stage is not None:
            if request.lacks_average:
                stage += " (no average with this member)"
            self._show(f"{stage}, at this member" if self._charter.shared_metrics else stage, answer.metrics, doubts)
        if request.shares:
            self._share(returned, answer)
        elif role is not None:  # A later proposal may share what the trial does not.
            try:
                answer.shared = returned.describe(returned.entries)
            except InvalidConfig as error:
                answer.withheld = str(error)
        return answer

    def compute(self, request: Pooled, stage: str) -> Computed:
        """Compute the shared metrics from all members' totals."""
        if self.is_private and (terms := self._charter.evaluation_noise) is not None:
            noisy_members = 0 if ALONE in os.environ else len(self._charter.members)
            return self._shown_with_intervals(metrics_of(request.values[HELD_OUT_COUNTS], terms, noisy_members), stage)
        returned = self._returned or self._call()  # After a restart, only a call gives the torchmetrics objects.
        results = self._results(returned, request.values) if self._is_first_rank else {}
        if self._ranks is not None:
            results = self._ranks.gather(results)[0]
        self._has_pooled = True
        self._pooled_after = request.after_rounds
        doubts = returned.doubts(request.values) if self._is_first_rank else {}
        self._note_doubts(doubts, request.after_rounds)
        if self._is_initial and self._initial_doubts:
            self._initial_results = encode_values(results)
        self._publish(results, stage, doubts)
        return Computed(results)

    def _shown_with_intervals(self, results: Values, stage: str) -> Computed:
        if ALONE in os.environ or FOLDER in os.environ:
            whose = "at this member, without noise" if ALONE in os.environ else "over all members"
            figures = metrics_text(dict(sorted(results.items())), means=())
            for line in (f"{stage}, {whose}: {figures}", *noise_notes(self._charter, results)):
                sys.stderr.write(f"{CALLER}: {line}\n")
        return Computed(results)

    def begin_round(self, round: int) -> None:
        """Forget the metrics, unless they are of the average that this round begins with."""
        self._is_initial = False
        if self._pooled_after not in (None, round):
            self.forget()

    def forget(self) -> None:
        """Note that the script has another model now."""
        self.metrics = _NoMetrics()

    def end(self, link: Link) -> None:
        """Take the metrics of the final model, which may be that of an earlier round."""
        if not (self._charter.shared_metrics or self._has_pooled):
            return
        results = link.final_metrics()
        self._publish(results, "the final model" if self._has_pooled and self._charter.training.monitor else None)
        if self._initial_doubts and encode_values(results) == self._initial_results:
            self._note_doubts(self._initial_doubts, after_rounds=None)

    def _call(self) -> Returned:
        given = self._reused.call(lambda: {} if self._evaluate is None else self._weights.metrics(self._evaluate))
        self._returned = Returned(given, self._ranks, self._means)
        self._directions.learn(self._returned, self._charter.training, is_renamed=self._is_default)
        self._reused.reset(given.values())
        return self._returned

    def _note_doubts(self, doubts: Mapping[str, Mistake], after_rounds: int | None) -> None:
        """Warn of them. An untrained model's scores are nearly equal, so its bins matter only if it is kept."""
        if after_rounds or self._charter.is_evaluation:
            self._is_initial = False
        for name, doubt in doubts.items():
            if self._is_initial and doubt is COARSE:
                self._initial_doubts[name] = doubt
            else:
                self._warn(doubt.format(name=name))

    def _shared_names(self, returned: Returned) -> list[str]:
        listed = self._charter.shared_metrics
        return [name for name in returned.entries if name in listed or not listed]

    def _share(self, returned: Returned, answer: Evaluated) -> None:
        answer.shared = returned.describe(self._shared_names(returned))
        if reason := returned.why_withheld(answer.shared):
            answer.withheld = reason
            problem, advice = problem_and_advice(reason)
            self._warn(Mistake("metrics-withheld", f"this member cancels the evaluation for all: {problem}", advice))
            return
        answer.values = returned.values_for(answer.shared)
        if returned.is_repeated and not self._is_default:
            self._warn(_REPEATED)

    def _results(self, returned: Returned, totals: Values) -> Values:
        listed = self._charter.shared_metrics
        # The peer has checked the script that gave the values. A restarted one may have other metrics.
        if (
            listed
            and not self._has_pooled
            and (fault := difference(listed, returned.describe(self._shared_names(returned))))
        ):
            raise InvalidConfig(f"{CALLER}: {fault}")
        results = returned.compute(totals)
        monitor = self._charter.training.monitor
        if monitor is not None and monitor not in single_numbers(results):
            raise InvalidConfig(
                f"{CALLER}: training.monitor is {monitor!r}, which is no single number; monitor another"
            )
        return results

    def _publish(self, results: Values, stage: str | None, inexact: Collection[str] = ()) -> None:
        numbers = single_numbers(results)
        self.metrics = (results | numbers) or _NoMetrics()
        if stage is not None and ALONE not in os.environ:  # There the totals are only this member's.
            labeled = {f"{name} (mean)" if name in self._means else name: value for name, value in numbers.items()}
            self._show(f"{stage}, over all members", dict(sorted(labeled.items())), inexact)

    def _show(self, stage: str, metrics: Mapping[str, float], inexact: Collection[str]) -> None:
        """Print metrics under `p2pfl run --config`."""
        figures = "  ".join(f"{name} {figure_text(value)}" for name, value in metrics.items() if name != EXAMPLES)
        if figures and self._is_first_rank and FOLDER in os.environ:
            remark = f"; may be off by more than 0.01: {', '.join(inexact)}" if inexact else ""
            sys.stderr.write(f"{CALLER}: {stage}: {figures}{remark}\n")

    def _warn(self, warning: Mistake) -> None:
        if warning not in self._warned:
            self._warned.add(warning)
            show = warn_of_data if self._charter.is_private_script else warn
            show(warning)

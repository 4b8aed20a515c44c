"""The charter of a training. `p2pfl.core.conflicts` lists the settings that it refuses together."""

import math
from collections.abc import Mapping
from typing import Self

from pydantic import field_validator, model_validator

from p2pfl.core.algorithm_traits import is_own
from p2pfl.core.base_charter import BaseCharter, ConsortiumCharter, Member, check_name
from p2pfl.core.conflicts import Refused, refusal_of, without_effect
from p2pfl.core.contribution_terms import ContributionTerms
from p2pfl.core.example_privacy import ORDERS, ExampleBudget
from p2pfl.core.features import MOMENTS, TRAINED_ONLY
from p2pfl.core.fitted_noise import fitted_budget
from p2pfl.core.privacy import Budget
from p2pfl.core.privacy_account import Charge, epsilon_spent
from p2pfl.core.script_pack import ScriptTerms
from p2pfl.core.step_capacity import with_overflow
from p2pfl.core.table_terms import ColumnTerms, TableTerms
from p2pfl.core.terms import (
    LARGE,
    AveragingTerms,
    Deadlines,
    ExampleTerms,
    ModelTerms,
    PrivacyTerms,
    SharedMetric,
    SharedTerms,
    SharedValue,
    TaskTerms,
    TrainingTerms,
)
from p2pfl.core.terms.averaging import join_round
from p2pfl.core.terms.hints import HintTerms
from p2pfl.core.terms.series import Parameters, SeriesTerms, checked_parameters
from p2pfl.core.terms.shared import HELD_OUT_CELLS, HELD_OUT_METRICS
from p2pfl.core.terms.task import check_file_name
from p2pfl.core.verdict import SAFE_DELTA, SAFE_EPSILON

# Users' copies of the built-in tasks import ColumnTerms and TableTerms from here.
__all__ = [
    "BaseCharter", "Charter", "ColumnTerms", "ConsortiumCharter", "Member", "TableTerms", "check_name",
]  # fmt: skip


class Charter(BaseCharter):
    """The configuration of one training job, which all members sign.

    Attributes:
        parameters: the values of `--param`, which each member's script must receive.
        script: names the script that the job carries; None if each member brings its own.
    """

    task: TaskTerms
    model: ModelTerms
    training: TrainingTerms = TrainingTerms()
    averaging: AveragingTerms = AveragingTerms()
    privacy: PrivacyTerms | None = None
    deadlines: Deadlines = Deadlines()
    contributions: ContributionTerms | None = None
    shared: SharedTerms | None = None
    parameters: Parameters | None = None
    series: SeriesTerms | None = None
    hints: HintTerms | None = None
    script: ScriptTerms | None = None

    @field_validator("parameters", mode="before")
    @classmethod
    def _check_values(cls, given: object) -> Parameters | None:
        return None if given is None else checked_parameters(given)

    @model_validator(mode="after")
    def _check_conflicts(self) -> Charter:
        moments = (Refused.READING,) if self.members else (Refused.READING, Refused.SIGNING)
        if refusal := refusal_of(self, *moments):
            raise ValueError(refusal)
        return self

    @model_validator(mode="after")
    def _check_series(self) -> Charter:
        if self.series is not None and not self.parameters:
            raise ValueError("a series needs parameters; give several values with --param")
        return self

    @property
    def sums_need_all(self) -> bool:
        """Whether each sum needs all members, as in a series that differential privacy does not bound as a whole.

        Two sums from one model that differ by one member reveal its update. That is not only so in the first round: a
        round can fail, and parameters without effect give two jobs the same model in every round.
        """
        return self.series is not None and self.averaging.masks != "off" and self.series_epsilon > SAFE_EPSILON

    @property
    def series_epsilon(self) -> float:
        """What all jobs of this script's series can cost one row together; infinite if no noise bounds that."""
        bounds = []
        # In a window, the number of steps can depend on a row.
        if (examples := self.example_budget) and examples.delta <= SAFE_DELTA and not self.training.window:
            bounds.append(dict(zip(ORDERS, examples.divergences(examples.max_steps), strict=True)))
        if (budget := self.budget) and budget.delta <= SAFE_DELTA:
            rho = budget.row_rho
            bounds.append({order: order * rho for order in ORDERS})
        jobs = 1 if self.series is None else self.series.size
        return min((epsilon_spent((Charge.of_divergences(each),) * jobs) for each in bounds), default=math.inf)

    @model_validator(mode="after")
    def _check_algorithm_file(self) -> Charter:
        training = self.training
        if is_own(training.algorithm) and training.algorithm_file is None:
            raise ValueError("your own training.algorithm needs its hash; name it in p2pfl propose or charter from")
        if not is_own(training.algorithm) and training.algorithm_file is not None:
            raise ValueError("training.algorithm_file applies only to an algorithm in a file; remove it")
        if training.files and not training.rounds:
            raise ValueError("a job without rounds trains nothing; remove training.algorithm")
        others = {self.model.file: self.model.sha256, self.task.source.rpartition(":")[0]: self.task.sha256}
        for name, sha256 in training.files.items():
            if others.get(check_file_name(name), sha256) != sha256:
                raise ValueError(f"two different files are named {name}; rename that of training.algorithm")
        return self

    @model_validator(mode="after")
    def _check_monitor(self) -> Charter:
        monitor = self.training.monitor
        if monitor is None:
            return self
        if not self.shared_metrics:
            raise ValueError("training.monitor needs shared metrics; take them from a trial of a script with evaluate=")
        if monitor not in self.shared_metrics:
            raise ValueError(
                f"training.monitor = {monitor} is no shared metric; name one of {', '.join(self.shared_metrics)}"
            )
        return self

    @property
    def shared_statistics(self) -> Mapping[str, SharedValue]:
        """What a script passes to `secure_sum`, sorted by name."""
        return {} if self.shared is None else self.shared.statistics

    @property
    def shared_metrics(self) -> Mapping[str, SharedMetric]:
        """The metrics that are computed over all members, sorted by name."""
        return {} if self.shared is None else self.shared.metrics

    @property
    def obstacle_to_moments(self) -> str:
        """What keeps Adam's second moments with each member in spite of `training.share_moments`; empty for nothing."""
        return without_effect(MOMENTS, self)

    @property
    def shares_moments(self) -> bool:
        """Whether the sums also have the shape of Adam's second moments."""
        return bool(self.training.share_moments) and not self.obstacle_to_moments

    @property
    def counts_trained_only(self) -> bool:
        """Whether `averaging.trained_only` is in force."""
        return bool(self.averaging.trained_only) and not without_effect(TRAINED_ONLY, self)

    @property
    def has_secret_updates(self) -> bool:
        """Whether members train, and it is the others' updates that hide each one's, and not their noise."""
        return self.averaging.masks == "on" and self.budget is None and self.training.rounds > 0

    @property
    def is_evaluation(self) -> bool:
        """Whether the job trains nothing, and only opens the metrics of its initial model."""
        return self.training.rounds == 0 and bool(self.shared_metrics)

    @property
    def evaluation_noise(self) -> ExampleTerms | None:
        """The terms of an evaluation with DP, which costs what one step of DP-SGD on all rows does; else None."""
        if self.privacy is None or not self.is_evaluation or self.shared_metrics != HELD_OUT_METRICS:
            return None
        return self.privacy.examples

    @model_validator(mode="after")
    def _check_evaluation_noise(self) -> Charter:
        terms, budget = self.evaluation_noise, self.example_budget
        if terms is None or budget is None:
            return self
        if terms.rate != 1:
            raise ValueError("an evaluation counts every held-out row; remove privacy.examples.rate and samples_min")
        if not budget.allows(1):
            raise ValueError(f"privacy.examples.noise is too small for epsilon = {terms.epsilon:g}; remove it")
        return self

    @model_validator(mode="after")
    def _check_contributions(self) -> Charter:
        if self.contributions is None:
            return self
        is_job = self.name.startswith("job-")  # A consortium names the charters of its jobs like this.
        if not is_job:
            raise ValueError("contributions need the ledger, and so a job; remove them, or use `p2pfl propose`")
        if self.task.source != "tabular" or self.task.table is None:
            raise ValueError("contributions need a training job on a table; name its --target, or remove them")
        return self

    @property
    def allows_last_sum(self) -> bool:
        """Whether the other settings allow `averaging.last_sum`."""
        averaging = self.averaging
        has_stars = averaging.is_graph and averaging.masks == "on"
        return has_stars and self.deadlines.training is not None

    @property
    def has_last_sum(self) -> bool:
        """Whether the job trains on a graph, and ends with one masked sum of all members."""
        return bool(self.averaging.last_sum) and self.allows_last_sum and self.rounds > 0

    @property
    def join_round(self) -> int | None:
        """The first round, from 0, in which all members of a graph are one group; None without `averaging.join`."""
        return join_round(self.rounds) if self.averaging.join and self.has_last_sum else None

    @model_validator(mode="after")
    def _check_budgets(self) -> Charter:
        for budget, table in ((self.budget, "privacy"), (self.example_budget, "privacy.examples")):
            if budget is not None and self.training.rounds and not budget.max_rounds:
                raise ValueError(
                    f"{table}: epsilon = {budget.epsilon:g} is too small for one round with noise = {budget.noise:g} "
                    f"and delta = {budget.delta:g}; raise noise or epsilon"
                )
        return self

    def grown(self, before: int = 0) -> Self:
        """Return the draft with `averaging.combine_groups`, if it had `before` members and has just reached `LARGE`.

        With that setting, members need not all be in one sum. Smaller drafts do not need it.
        """
        becomes_large = before < LARGE <= self.size
        if not becomes_large or self.averaging.is_graph:
            return self
        return self.model_copy(update={"averaging": self.averaging.model_copy(update={"combine_groups": True})})

    @property
    def start_timeout(self) -> float:
        """Seconds that a peer waits for all members before round 0.

        `deadlines.training` replaces the default of `deadlines.start`, and not a value that the members have chosen.
        Scripts get the longer of the two, because people and batch queues start them.
        """
        deadlines = self.deadlines
        if deadlines.training is None:
            return deadlines.start
        if deadlines.start == Deadlines().start:
            return deadlines.training
        return max(deadlines.start, deadlines.training) if self.is_script else deadlines.start

    @property
    def budget(self) -> Budget | None:
        """The privacy budget of a member's whole data; None if sums have no noise."""
        privacy = self.privacy
        if privacy is None or privacy.noise is None or privacy.epsilon is None:
            return None
        return Budget(privacy.noise, privacy.epsilon, privacy.delta, self.model.parameters)

    @property
    def example_budget(self) -> ExampleBudget | None:
        """The privacy budget of a single example; None if gradients have no noise."""
        terms = None if self.privacy is None else self.privacy.examples
        if terms is None:
            return None
        if self.is_evaluation:
            return ExampleBudget.of(terms, self.training, HELD_OUT_CELLS)
        budget = ExampleBudget.of(terms, self.training, self.model.parameters)
        if self.training.steps_max is not None:
            budget = fitted_budget(budget, self.training.most_steps)
        return with_overflow(budget, self.training.most_steps)

    @property
    def hides_examples(self) -> bool:
        """Whether the noise hides that an example is there at all, so that no example may change what others see.

        That is so with `privacy.examples.rate`, under which even the number of a member's examples has noise.
        """
        examples = None if self.privacy is None else self.privacy.examples
        return examples is not None and examples.rate is not None

    @property
    def is_script(self) -> bool:
        """Whether members run scripts of their own, instead of a task that their peers run."""
        return self.task.source == "script"

    @property
    def is_private_script(self) -> bool:
        """Whether members train with DP-SGD in scripts of their own."""
        return self.is_script and self.privacy is not None and self.privacy.examples is not None

    @property
    def can_sample_persons(self) -> bool:
        """Whether DP-SGD protects persons at a member whose dataset names them. Other tasks give only examples."""
        has_noise = self.privacy is not None and self.privacy.examples is not None
        return self.is_private_script or (self.task.is_tabular_3 and has_noise)

    @property
    def hides_failures(self) -> bool:
        """Whether a member must go on training even with unusable data, because a failure would tell others about it.

        That is so with `hides_examples`. With noise on the sums, it is so only for version 3 of the task `tabular`,
        which reads each row by itself.
        """
        return self.hides_examples or (self.task.is_tabular_3 and self.budget is not None)

    @property
    def rounds(self) -> int:
        """How many rounds have local steps: `training.rounds`, or fewer if a privacy budget allows fewer.

        All members compute the same number. Each member uploads at most once in a round, so nobody exceeds the budget.
        """
        rounds = self.training.rounds
        budget, examples = self.budget, self.example_budget
        if budget is not None and not budget.allows(rounds):
            rounds = budget.max_rounds
        if examples is not None and not examples.allows(rounds * examples.steps):
            rounds = examples.max_rounds
        return rounds

    @property
    def exempts_statistics(self) -> bool:
        """Whether running statistics get the plain mean: they count in no norm, and no bound changes them.

        The sensitivity under `privacy.noise` and the proof of the norm check must cover every value that is sent.
        """
        needs_whole_norm = self.averaging.defense == "norm-check" or (
            self.privacy is not None and self.privacy.noise is not None
        )
        return self.averaging.bounds is not None and not needs_whole_norm

    @property
    def has_own_ranges(self) -> bool:
        """Whether values that are too large for a masked sum, such as running variances, are rescaled to fit into it.

        `p2pfl.learning.trainers.sum_encoding` does that, for charters that set `model.averaged`. It is off if
        `training.clip_norm` covers the statistics, because a norm assumes that all values have the same unit.
        """
        clips_statistics = bool(self.training.clip_norm) and not self.exempts_statistics
        return self.model.averaged is not None and self.averaging.masks == "on" and not clips_statistics

"""The features of a training that can be in conflict with each other. `p2pfl.core.conflicts` has the pairs."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from p2pfl.core.algorithm_traits import Traits
from p2pfl.core.contribution_terms import ContributionTerms
from p2pfl.core.terms import AveragingTerms, Deadlines, PrivacyTerms, SharedTerms, TaskTerms, TrainingTerms
from p2pfl.core.terms.series import Parameters


class Terms(Protocol):
    """What features read of a `Charter`, whose module imports this one."""

    task: TaskTerms
    training: TrainingTerms
    averaging: AveragingTerms
    privacy: PrivacyTerms | None
    deadlines: Deadlines
    contributions: ContributionTerms | None
    shared: SharedTerms | None
    parameters: Parameters | None

    @property
    def is_evaluation(self) -> bool: ...

    @property
    def evaluation_noise(self) -> object: ...

    @property
    def is_script(self) -> bool: ...

    @property
    def is_private_script(self) -> bool: ...


@dataclass(frozen=True, eq=False)
class Feature:
    """Something that a charter has or lacks.

    Attributes:
        phrase: follows "does not work". `p2pfl.core.conflicts.worded` fills in its braces.
        is_in: returns whether a charter has it.
        step: how a user gets rid of it; empty if no setting does that.
    """

    phrase: str
    is_in: Callable[[Terms], object]
    step: str = ""

    @property
    def name(self) -> str:
        """The feature as the subject of a sentence."""
        return self.phrase.removeprefix("with ").replace(" but no ", " without ")


def _key(key: str, is_in: Callable[[Terms], object]) -> Feature:
    return Feature(f"with {key}", is_in, f"remove {key}")


def _algorithm(has_trait: Callable[[Traits], object]) -> Feature:
    return Feature(
        "with training.algorithm = {algorithm}",
        lambda job: has_trait(job.training.traits),
        "set training.algorithm to fedavg",
    )


# The task
NO_SCRIPT = Feature("without a script", lambda job: not job.is_script)
SUMMED_SCALES = Feature(
    "with task.table.scaling = session", lambda job: job.task.all_member_rounds, "set task.table.scaling to charter"
)
PARAMETERS = _key("--param", lambda job: job.parameters is not None)
INPUTS = _key("model.inputs", lambda job: hasattr(job, "model") and job.model.inputs)  # A sketch has no model.
HINTS = Feature("with hints", lambda job: getattr(job, "hints", None), "set hints to false")  # A sketch has none.
SENT_SCRIPT = _key("--send-script", lambda job: getattr(job, "script", None))
CONTRIBUTIONS = _key("contributions", lambda job: job.contributions)

# Training
NOT_FEDAVG = _algorithm(lambda traits: not traits.is_fedavg)
NOT_PRIVATE = _algorithm(lambda traits: traits.against_privacy)
NOT_FOR_RECORD_DP = _algorithm(lambda traits: traits.against_record_dp)
TRACKER = _algorithm(lambda traits: traits.vectors > 1)
CORRECTIONS = _algorithm(lambda traits: (traits.vectors > 1 or traits.corrects_drift) and not traits.shares_a_part)
INNER_CORRECTIONS = _algorithm(lambda traits: (traits.vectors > 1 or traits.corrects_drift) and traits.shares_a_part)
EXTRAPOLATION = _algorithm(lambda traits: traits.extrapolates and not traits.corrects_drift)
OUTER_STEP = _algorithm(lambda traits: traits.outer_step)
OWN_OUTER_STEP = Feature(
    "with the outer step of your own algorithm",
    lambda job: job.training.traits.is_own and job.training.traits.outer_step,
)
PERSONAL_LAYERS = Feature("with personal layers", lambda job: job.training.traits.shares_a_part)
MONITOR = _key("training.monitor", lambda job: job.training.monitor)
PATIENCE = _key("training.patience", lambda job: job.training.patience)
LOSS_PATIENCE = Feature(
    "with training.patience but no training.monitor", lambda job: job.training.loss_patience, PATIENCE.step
)
MOMENTS = _key("training.share_moments", lambda job: job.training.share_moments)
WINDOW = _key("training.window", lambda job: job.training.window)
CLIPPING = Feature("with training.clip_norm", lambda job: job.training.clip_norm, "set training.clip_norm to 0")
NO_CLIPPING = Feature("without training.clip_norm", lambda job: not job.training.clip_norm)

# Averaging
GRAPH = Feature("on a graph", lambda job: job.averaging.is_graph, "set averaging.topology to groups")
COHORTS = Feature(
    "with averaging.regroup = never", lambda job: job.averaging.regroup == "never", "remove averaging.regroup"
)
COMBINED_GROUPS = _key("averaging.combine_groups", lambda job: job.averaging.combine_groups)
NO_MASKS = Feature("without secure aggregation", lambda job: job.averaging.masks == "off", "set averaging.masks to on")
TRAINED_ONLY = _key("averaging.trained_only", lambda job: job.averaging.trained_only)
WEIGHTS = Feature(
    "with averaging.weights = samples", lambda job: job.averaging.weights != "equal", "set averaging.weights to equal"
)
HALVED = Feature("with averaging.bits = 16", lambda job: job.averaging.halved, "set averaging.bits to 32")
LOSSY_BITS = Feature("with a stored averaging.bits = {bits}", lambda job: job.averaging.bits != 32, HALVED.step)
EIGHT_BITS = Feature("with a stored averaging.bits = 8", lambda job: job.averaging.bits == 8, HALVED.step)
PARTS = _key("averaging.{parts}", lambda job: job.averaging.parts_key)
DEFENSE = _key("averaging.defense", lambda job: job.averaging.defense)
NORM_CHECK = Feature(
    "with averaging.defense = norm-check", lambda job: job.averaging.defense == "norm-check", DEFENSE.step
)
NO_AUDIT = Feature(
    "with averaging.audit = off", lambda job: job.averaging.audit == "off", "set averaging.audit to full"
)
COLLUDERS = Feature(
    "with averaging.colluders > 1", lambda job: job.averaging.colluders > 1, "set averaging.colluders to 1"
)
NO_WAITING = Feature("without deadlines.training", lambda job: job.deadlines.training is None)

# Differential privacy
RECORD_DP = Feature("with record-level DP", lambda job: job.privacy and job.privacy.examples, "set epsilon to none")
SCRIPT_DP = Feature("with record-level DP in a script", lambda job: job.is_private_script, RECORD_DP.step)
MEMBER_DP = Feature("with member-level DP", lambda job: job.privacy and job.privacy.noise, "remove privacy.noise")

# Shared values
SHARING = Feature("with sharing statistics or metrics", lambda job: job.shared)
METRICS = _key("--share-metrics", lambda job: job.shared and job.shared.metrics)
STATISTICS = Feature("with secure_sum", lambda job: job.shared and job.shared.sums_statistics)
EVALUATION = Feature("with an evaluation job", lambda job: job.is_evaluation)
PRIVATE_EVALUATION = Feature("with an evaluation job with DP", lambda job: job.evaluation_noise)
EXACT_SHARING = Feature(SHARING.phrase, lambda job: job.shared and not job.evaluation_noise)
TOTALS = Feature("with the totals of secure_sum", lambda job: job.shared and job.shared.statistics)

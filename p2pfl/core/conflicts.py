"""The table of settings that do not work together.

Refusals, defaults that give way, and the manual's table all come from `CONFLICTS`. Rules on numbers of members and on
graphs are functions in `p2pfl.gossip.group.feasibility`, and those that need a task's code are in `verify_terms`.
"""

from enum import Enum, auto
from typing import NamedTuple

from p2pfl.core import features as f
from p2pfl.core.features import Feature, Terms


class Refused(Enum):
    """When a pair is refused. Stored charters must still open, so never move a released pair to `READING`."""

    READING = auto()  # No charter has both.
    SIGNING = auto()  # A draft is refused, and nobody agrees to it. What members have signed before still runs.
    PLANNING = auto()  # It is refused with the rules on members and graphs.
    TRAINING = auto()  # It is refused where the task is checked.
    NEVER = auto()  # The first feature has no effect.


class Conflict(NamedTuple):
    """Two features that do not work together.

    Attributes:
        why: follows "FIRST does not work with SECOND," in the refusal.
        step: what to do, if that is not to give up one of the two.
    """

    first: Feature
    second: Feature
    why: str
    when: Refused = Refused.READING
    step: str = ""

    def line(self, charter: Terms) -> str:
        """Return the refusal."""
        step = self.step or ", or ".join(each.step for each in (self.second, self.first) if each.step)
        return worded(f"{self.first.name} does not work {self.second.phrase}, {self.why}; {step}", charter)


_ONE_MODEL = "because all members need the same average of the whole model"
_NO_GROUPS = "because a graph has no groups"
_NO_NOISE = "because those totals have no noise"
_EXACT_LOSSES = "because held-out losses have no noise"
_FROM_ROWS = "because they come from rows, and have no noise"
_MASKED_ONLY = "because it is a part of the secure sum"
_SCRIPTS_ONLY = "because a task has no such values"
_WHOLE_MODELS = "because a defense needs whole models"
_LONG_UPDATES = "because an update can then be longer than training.clip_norm"
_PROOF = "because its proof relies on those checks"
_ZERO_SUM = "whose corrections must sum to 0 over all members"
_EVALUATE_LATER = "train without them, and evaluate the model afterwards: --continue JOB --rounds 0 --epsilon 1"
_GIVE_SCALES = "set task.table.scaling to charter, and give means and deviations"

CONFLICTS = (
    Conflict(f.PARAMETERS, f.NO_SCRIPT, _SCRIPTS_ONLY, step="remove it, and change a task's settings with --set"),
    Conflict(f.INPUTS, f.NO_SCRIPT, _SCRIPTS_ONLY, step="remove it, and list the columns in task.table"),
    Conflict(f.HINTS, f.NO_SCRIPT, _SCRIPTS_ONLY),
    Conflict(f.SENT_SCRIPT, f.NO_SCRIPT, _SCRIPTS_ONLY),
    Conflict(f.SHARING, f.NO_SCRIPT, _SCRIPTS_ONLY, step="remove them, or use `p2pfl study`"),
    Conflict(f.COHORTS, f.GRAPH, _NO_GROUPS),
    Conflict(f.COMBINED_GROUPS, f.GRAPH, _NO_GROUPS),
    Conflict(f.SUMMED_SCALES, f.GRAPH, "because it needs a round with all members in one sum"),

    Conflict(f.RECORD_DP, f.EXACT_SHARING, _NO_NOISE, step=_EVALUATE_LATER),
    Conflict(f.RECORD_DP, f.HINTS, _FROM_ROWS),
    Conflict(f.RECORD_DP, f.PATIENCE, _EXACT_LOSSES),
    Conflict(f.RECORD_DP, f.NOT_FOR_RECORD_DP, "{traits.against_record_dp}"),
    Conflict(f.RECORD_DP, f.CONTRIBUTIONS, _NO_NOISE),
    Conflict(f.RECORD_DP, f.SUMMED_SCALES, _NO_NOISE, step=_GIVE_SCALES),
    Conflict(f.SCRIPT_DP, f.WINDOW, "because one row could change how long a script trains", Refused.TRAINING),

    Conflict(f.MEMBER_DP, f.SHARING, _NO_NOISE, step=_EVALUATE_LATER),
    Conflict(f.MEMBER_DP, f.HINTS, _FROM_ROWS),
    Conflict(f.MEMBER_DP, f.PATIENCE, _EXACT_LOSSES),
    Conflict(f.MEMBER_DP, f.NOT_PRIVATE, "{traits.against_privacy}"),
    Conflict(f.MEMBER_DP, f.CONTRIBUTIONS, _NO_NOISE),
    Conflict(f.MEMBER_DP, f.SUMMED_SCALES, _NO_NOISE, step=_GIVE_SCALES),
    Conflict(f.MEMBER_DP, f.EIGHT_BITS, "because a byte has no room for the noise"),
    Conflict(f.MEMBER_DP, f.PARTS, "because its noise is set for whole updates"),
    Conflict(f.MEMBER_DP, f.NO_MASKS, "because each member adds only a share of the noise"),
    Conflict(f.MEMBER_DP, f.WEIGHTS, "because each sum would reveal the total number of samples"),
    Conflict(
        f.MEMBER_DP, f.NO_CLIPPING, "because privacy.noise is a multiple of it",
        step="set training.clip_norm to the largest L2 norm of an update",
    ),

    Conflict(f.METRICS, f.PARTS, _ONE_MODEL),
    Conflict(f.MONITOR, f.NO_SCRIPT, _SCRIPTS_ONLY, step="remove it, and stop early with training.patience"),
    Conflict(f.MONITOR, f.LOSSY_BITS, _ONE_MODEL),
    Conflict(f.MONITOR, f.DEFENSE, _ONE_MODEL),
    Conflict(
        f.EVALUATION, f.PERSONAL_LAYERS, "because it needs one whole model",
        step="read each member's own metrics with p2pfl jobs, or train without DP and with --share-metrics",
    ),
    Conflict(
        f.EVALUATION, f.STATISTICS, "because the model needs the statistics of its training",
        step="use --continue JOB, or replace secure_sum in the script by the exported totals",
    ),
    Conflict(
        f.PRIVATE_EVALUATION, f.TOTALS, _NO_NOISE,
        step="replace secure_sum in the script by constants, and propose --start FILE --rounds 0 --epsilon 1",
    ),
    Conflict(f.EVALUATION, f.MONITOR, "because it has only one model"),
    Conflict(f.EVALUATION, f.PATIENCE, "because it has only one model"),
    Conflict(f.LOSS_PATIENCE, f.NOT_FEDAVG, "which does not carry held-out losses"),
    Conflict(f.LOSS_PATIENCE, f.GRAPH, _ONE_MODEL),
    Conflict(f.LOSS_PATIENCE, f.LOSSY_BITS, _ONE_MODEL),
    Conflict(f.PATIENCE, f.DEFENSE, _ONE_MODEL),
    Conflict(f.PATIENCE, f.PARTS, _ONE_MODEL),

    Conflict(f.DEFENSE, f.GRAPH, _NO_GROUPS),
    Conflict(f.DEFENSE, f.LOSSY_BITS, _WHOLE_MODELS),
    Conflict(f.DEFENSE, f.PARTS, _WHOLE_MODELS),
    Conflict(f.DEFENSE, f.CORRECTIONS, _ZERO_SUM),
    Conflict(f.DEFENSE, f.INNER_CORRECTIONS, _ZERO_SUM, Refused.SIGNING),  # Up to 0.4.0, members could sign this.
    Conflict(f.DEFENSE, f.EXTRAPOLATION, "which would also lengthen a poisoned update"),
    Conflict(f.NORM_CHECK, f.NO_MASKS, _MASKED_ONLY),
    Conflict(f.NORM_CHECK, f.NO_AUDIT, _PROOF),
    Conflict(f.NORM_CHECK, f.WEIGHTS, "because a weight changes the length of an update"),
    Conflict(f.NORM_CHECK, f.COLLUDERS, "because it finds one malicious member"),
    Conflict(f.NORM_CHECK, f.MEMBER_DP, "because noise hides the length of updates", Refused.PLANNING),
    Conflict(f.NORM_CHECK, f.OUTER_STEP, _LONG_UPDATES, Refused.PLANNING),
    Conflict(f.NORM_CHECK, f.SUMMED_SCALES, _LONG_UPDATES, Refused.PLANNING),
    Conflict(f.CLIPPING, f.TRACKER, "which also averages steps, and these are not clipped", Refused.TRAINING),
    Conflict(f.CLIPPING, f.OWN_OUTER_STEP, "because that step has no known bound", Refused.TRAINING),

    Conflict(f.PARTS, f.GRAPH, _NO_GROUPS),
    Conflict(f.PARTS, f.NOT_FEDAVG, "which needs an average of the whole model"),
    Conflict(f.LOSSY_BITS, f.NO_MASKS, _MASKED_ONLY),
    Conflict(f.LOSSY_BITS, f.TRACKER, "which also averages steps, and these need 32 bits", Refused.TRAINING),
    Conflict(f.EIGHT_BITS, f.GRAPH, _NO_GROUPS),
    Conflict(f.HALVED, f.NO_MASKS, _MASKED_ONLY),
    *(
        Conflict(f.HALVED, other, "", Refused.NEVER)
        # Without `deadlines.training`, a member adverts before it has trained, and cannot know whether its change fits.
        for other in (
            f.MEMBER_DP, f.DEFENSE, f.TRACKER, f.PARTS, f.OWN_OUTER_STEP, f.GRAPH, f.LOSS_PATIENCE, f.NO_WAITING,
        )
    ),
    *(
        Conflict(f.MOMENTS, other, "", Refused.NEVER)
        for other in (f.NO_SCRIPT, f.RECORD_DP, f.MEMBER_DP, f.DEFENSE, f.NO_MASKS, f.LOSSY_BITS)
    ),
    # Member-level DP hides an idle member on purpose. Without waiting, a member adverts before it has trained.
    *(Conflict(f.TRAINED_ONLY, other, "", Refused.NEVER) for other in (f.NO_MASKS, f.MEMBER_DP, f.NO_WAITING)),
)  # fmt: skip


def refusal_of(charter: Terms, *moments: Refused, assuming: Feature | None = None) -> str:
    """Return the line of the first conflict that is refused at one of these moments; empty if there is none."""
    for row in CONFLICTS:
        if row.when in moments and all(each is assuming or each.is_in(charter) for each in (row.first, row.second)):
            return row.line(charter)
    return ""


def obstacle_to(feature: Feature, charter: Terms) -> str:
    """Return where a feature would be refused, such as "on a graph"; empty if the charter allows it.

    A default asks this, and gives way.
    """
    for row in CONFLICTS:
        other = {row.first: row.second, row.second: row.first}.get(feature)
        if other is not None and row.when is not Refused.NEVER and other.is_in(charter):
            return worded(other.phrase, charter)
    return ""


def obstacle_in(changed: Terms, before: Terms) -> str:
    """Return where a change of a charter would be refused, as `obstacle_to` does for one feature."""
    features = dict.fromkeys(feature for row in CONFLICTS for feature in (row.first, row.second))
    added = (feature for feature in features if feature.is_in(changed) and not feature.is_in(before))
    return next(filter(None, (obstacle_to(feature, changed) for feature in added)), "")


def without_effect(feature: Feature, charter: Terms) -> str:
    """Return where a feature would have no effect, such as "on a graph"; empty if it has one in this charter."""
    for row in CONFLICTS:
        if row.first is feature and row.when is Refused.NEVER and row.second.is_in(charter):
            return worded(row.second.phrase, charter)
    return ""


def worded(text: str, charter: Terms) -> str:
    """Return a text of the table with the charter's values in its braces."""
    traits, averaging = charter.training.traits, charter.averaging
    return text.format(algorithm=traits.name, traits=traits, parts=averaging.parts_key, bits=averaging.bits)

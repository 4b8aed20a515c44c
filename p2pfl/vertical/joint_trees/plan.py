"""The two messages that members exchange in the clear before they train trees together, and the checks on them.

The members have different columns about the same people, matched by id. The *label holder* has the target. Each
*partner* sends it an `Offer`, and gets a `Plan`. Both describe the sender's candidate splits, or *questions*, only by
their `run_lengths`: a *run* is, for example, the rising cuts of one number (`questions.py`).

The trees' leaves stay in secret shares, unless all partners consent to *open* them. After the training, the label
holder may have `terms.lookups` people scored in a day. Each such *look-up* shows something of a partner's columns.
"""

from typing import Annotated

from pydantic import AfterValidator, Field

from p2pfl.core.errors import Malformed, RoundFailed
from p2pfl.core.settings import Settings
from p2pfl.vertical.joint_trees.columns import Sizes
from p2pfl.vertical.joint_trees.losses import MAX_ROWS
from p2pfl.vertical.joint_trees.questions import MAX_CUTS, MAX_QUESTIONS
from p2pfl.vertical.rows.sample import Sample
from p2pfl.vertical.terms import VerticalTerms


def _few_enough(run_lengths: tuple[int, ...]) -> tuple[int, ...]:
    if sum(run_lengths) > MAX_QUESTIONS:
        raise ValueError("too many questions")
    return run_lengths


RunLengths = Annotated[tuple[Annotated[int, Field(ge=1, le=MAX_CUTS)], ...], AfterValidator(_few_enough)]
Rows = Annotated[int, Field(ge=1, le=MAX_ROWS)]


class Offer(Settings):
    """A partner's message: the number of questions in each of its runs, and whether it consents to open leaves."""

    run_lengths: RunLengths
    consents: bool


class Plan(Settings):
    """The label holder's message to each partner.

    Attributes:
        run_lengths: the number of questions in each of its runs.
        rows: the number of its rows whose id all members have. An id may have several rows.
        training_rows: how many of these are in training.
        is_logistic: whether its target has two classes.
        opens_leaves: whether all partners have consented to open leaves.
    """

    run_lengths: RunLengths
    rows: Rows
    training_rows: Rows
    is_logistic: bool
    opens_leaves: bool

    def sizes_with(self, offer: Offer) -> Sizes:
        """Return the array sizes for the computation between the label holder and the partner with this offer."""
        return Sizes(self.rows, self.training_rows, (self.run_lengths, offer.run_lengths))


def verify_plan(plan: Plan, offer: Offer, sample: Sample, terms: VerticalTerms) -> None:
    """Check a plan against one partner's offer. Both members call this, so that both can report the error.

    Raises:
        Malformed: no label holder that follows the protocol makes this plan.
        RoundFailed: the label holder would get more scores than the partner has approved.
    """
    if plan.opens_leaves and not offer.consents:
        raise Malformed("it wants to open leaves without this member's consent")
    held_out_ids = sample.ids - sample.training_ids
    held_out_rows = plan.rows - plan.training_rows
    repeated_rows = held_out_rows - held_out_ids
    if plan.training_rows < sample.training_ids or repeated_rows < 0:
        raise Malformed("it has fewer rows than common ids")
    # The label holder gets a score for each held-out row, and chooses its own values in it. So a row that repeats an id
    # shows as much as a look-up. A partner that consents to open leaves has agreed to show more than any scores do.
    if repeated_rows > terms.lookups and not offer.consents:
        raise RoundFailed(
            f"{repeated_rows:,} held-out rows of {terms.holder} repeat an id, and each shows as much as a look-up; it "
            f"must bring fewer rows of each id, or propose the job with --set lookups={repeated_rows}"
        )

"""Decides whether a round's sum has ended for this peer, and with which `Outcome`.

`session.py` asks after each step. A sum ends well when the sums of all chunks are here; the average is then *released*.
Before that, the members must have agreed on the *survivors*, whose vectors are summed. A sum fails when the deadlines
for either have passed. How bad that is depends on whether this peer's update is *spent*: whether it may have left it.
"""

from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.outcome import Outcome
from p2pfl.gossip.round.session_stages import SessionStages
from p2pfl.gossip.round.stages.upload import Upload


def conclusion(
    context: Context, upload: Upload, stages: SessionStages | None, *, is_short: bool, may_skip: bool
) -> Outcome | None:
    """Return how the round has ended; None while a stage may still bring more of the average.

    Args:
        context: has the deadlines.
        upload: the stage that sends this peer's update.
        stages: of the session that this peer is in, or follows; None if there is none.
        is_short: whether too few members have come for a sum, though the group has waited for them.
        may_skip: whether other groups go on without this group's sum.
    """
    if stages is not None and stages.summation.reduce is not None:  # The survivors are agreed on.
        if stages.summation.reduce.is_released:
            return with_average(context, upload, stages.summation.reduce.certificate)
        if stages.summation.may_bring_more():
            return None
        return Outcome.PARTIAL if stages.holdings.results.decoded else without_average(upload)

    deadlines = context.deadlines
    agree = None if stages is None else stages.agree
    if deadlines.is_due(Wait.CERTIFY) or (agree is not None and agree.are_votes_missing()):
        return without_average(upload)
    # `may_skip` has to hold for a while, so that a member that has only just arrived has time to announce itself.
    may_skip_for_long = deadlines.lasts(Wait.SKIP, may_skip, context.terms.patience)
    if deadlines.is_due(Wait.FAILED) or (is_short and may_skip_for_long):
        return Outcome.SKIP
    return None


def with_average(context: Context, upload: Upload, certificate: Certificate) -> Outcome:
    """Return the outcome of a round whose whole average is here. The certificate says whose updates are in it."""
    is_in_sum = context.terms.me in certificate.survivors and upload.is_sent
    return Outcome.FULL if is_in_sum else Outcome.LATE


def without_average(upload: Upload) -> Outcome:
    """Return the outcome of a round that ends with nothing of an average."""
    return Outcome.VOID if upload.is_spent else Outcome.SKIP

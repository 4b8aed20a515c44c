"""Checks each signed statement that another member sends in a round, and keeps those that count.

Equivocation convicts a member for those kinds of statements that no honest member signs twice, even after a restart.
For other kinds it is only left out of this round. Two members may sign a `Result`, so the check must hear of each that
differs.
"""

from enum import Enum, auto

from p2pfl.core.errors import Malformed
from p2pfl.core.moved import Moved
from p2pfl.core.statements import Advert, Enrollment, Ready, Result, Statement
from p2pfl.gossip.round.blame.conviction import signed_once
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.session_stages import SessionStages
from p2pfl.gossip.round.stages.enroll import Enroll

_NO_DEALS = bytes(32)
"""What a `Ready` has in place of the hash of the dealt key shares, in a round without masks."""


class Taken(Enum):
    """What became of a statement."""

    KEPT = auto()
    """It is new, and is now among the round's statements."""
    NOTED = auto()
    """It is not kept, but it contradicts another one, which gives the stages something to do."""
    DROPPED = auto()
    """It is not kept, and the stages need not run because of it."""


def take(context: Context, enroll: Enroll, stages: SessionStages | None, statement: Statement) -> Taken:
    """Check a statement, and keep it if it is new and of use.

    Args:
        context: keeps the round's statements, and the suspects.
        enroll: the stage that checks the keys in an `Advert`.
        stages: of the sum that this peer takes part in, or waits for; None if there is none.
        statement: what has arrived.

    Raises:
        BadSignature: the signature is wrong.
        WrongKeys: the statement is an advert without valid keys.
        Malformed: the statement cannot belong to this round.
    """
    content = statement.content
    _verify_belongs(context, statement)
    if isinstance(content, Ready) and context.masks is None and content.deals != _NO_DEALS:
        # Without masks, nobody deals keys. If this statement were kept, it would displace the signer's valid `Ready`,
        # with which other members may have begun.
        return Taken.DROPPED
    convict_equivocator(context, statement)
    if isinstance(content, Result) and stages is not None:
        rivals = stages.summation.check.rivals
        if rivals.contradicts(content, statement.signer):  # It differs from the result that is held.
            context.verify(statement)
            rivals.add(statement)
            return Taken.NOTED
        if rivals.convicts(content, statement.signer):  # It differs from a refuted result of the same signer.
            context.verify(statement)
            rivals.convict(content.chunk)
            return Taken.DROPPED
    if context.statements.contradicts(statement):  # The signer has signed something else on the same matter.
        return Taken.NOTED if _suspect_equivocator(context, statement) else Taken.DROPPED

    # Checking a signature is expensive, so statements that would not be kept are dropped first.
    if isinstance(content, Result):
        holdings = None if stages is None else stages.holdings
        if holdings is None or not holdings.choice.counts(content, statement.signer, holdings.certificate):
            return Taken.DROPPED
    if not context.statements.takes(statement):
        return Taken.DROPPED
    context.verify(statement)
    enroll.verify_keys(statement)
    return Taken.KEPT if context.statements.add(statement) else Taken.DROPPED


def _verify_belongs(context: Context, statement: Statement) -> None:
    """Check that a statement can belong to this round of this group.

    Raises:
        Malformed: the statement does not fit the charter, the round or the group.
    """
    terms = context.terms
    content = statement.content
    # Downgrade or confusion: a statement that other members of this charter would not take.
    if type(content) not in terms.kinds:
        raise Malformed(f"sent a statement of kind {content.kind}, which the charter does not use")
    # Ballot stuffing by members of other groups.
    if statement.signer not in terms.group:
        raise Malformed(f"passed on a statement of member {statement.signer}, which is not in this round's group")
    # Packed session: a leader brings in colluders from other groups.
    if isinstance(content, Enrollment) and not set(content.members) <= set(terms.group):
        raise Malformed("sent an enrollment of members that are not in this round's group")
    # An older member cannot read such an advert, and would drop its link to the honest peer that passed it on.
    if isinstance(content, Advert) and content.ranges and context.halves is None:
        raise Malformed("sent an advert for a sum in 16 bits, but the round has none")
    if isinstance(content, Advert) and content.moved < Moved.PARAMETERS and not terms.trained_only:
        raise Malformed("sent an advert of an idle member, but the round has no such adverts")
    if isinstance(content, Enrollment) and content.base and context.base is None:
        raise Malformed("sent an enrollment that averages changes, but the charter averages whole models")


def convict_equivocator(context: Context, statement: Statement) -> None:
    """Convict a statement's signer if it has signed another one that is held, and no honest member would.

    Raises:
        BadSignature: the statement contradicts the one that is held, and its signature is wrong.
    """
    content = statement.content
    signer = statement.signer
    kinds = signed_once(context.terms, is_masked=context.masks is not None)
    if not isinstance(content, kinds) or signer in context.convictions:
        return
    if isinstance(content, Advert | Enrollment):  # These have no session.
        return
    slot = content.chunk if isinstance(content, Result) else signer  # Results are kept by chunk.
    earlier = context.statements.signed(type(content), content.session).get(slot)
    if earlier is not None and earlier.signer == signer and earlier.body != statement.body:
        context.accuse((earlier, statement))


def _suspect_equivocator(context: Context, statement: Statement) -> bool:
    """Suspect the signer of a statement that contradicts one that is held. Return whether it is a new suspect.

    Raises:
        BadSignature: the signature is wrong.
    """
    content = statement.content
    signer = statement.signer
    if signer in context.suspects:
        return False
    scope: int | bytes
    if isinstance(content, Advert | Enrollment):
        scope = content.attempt
    elif content.session == context.statements.session:
        scope = content.session
    else:
        # The statement is of another session, so the other members may drop it, and never see the evidence. This peer
        # would then be the only one to refuse sessions with the signer, and they would go on without this peer.
        return False
    context.verify(statement)
    context.suspects.add(signer)
    earlier = context.statements.signed(type(content), scope)[signer]
    context.grounds += [earlier, statement]  # as evidence, which the other members will get
    return True

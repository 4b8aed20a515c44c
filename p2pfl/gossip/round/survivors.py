"""Decides whose vectors go into a group's sum when some uploads were lost. All functions are pure.

`lists` always has, by aggregator, the members whose uploads it has acknowledged.

Usually all lists are complete, and all members survive. Otherwise a leader chooses which lists to use (`largest`), and
every member derives the survivors from that choice (`shared`). With the lists {0, 1, 2, 3} three times and {0, 3} once,
the leader leaves the short one out, and all four members survive.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

from p2pfl.core.statements import Acknowledged, Advert, Commitments, Ready
from p2pfl.gossip.round.anonymity_sets import ANY_BASES, AnonymitySets
from p2pfl.gossip.round.chunks import pair
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.rules import threshold
from p2pfl.gossip.round.statement_store import Statements


def acknowledged(statements: Statements, session: bytes) -> dict[int, set[int]]:
    """Return whose chunks each aggregator of a session says that it holds."""
    return {who: set(each.uploaders) for who, each in statements.of(Acknowledged, session).items()}


def shared(
    lists: Mapping[int, set[int]],
    members: Sequence[int],
    aggregators: Sequence[int],
    anonymity_sets: AnonymitySets = ANY_BASES,
) -> tuple[int, ...]:
    """Return the survivors that follow from these acknowledgements: the members that are in all of them.

    There are two exceptions:

    * If two or more aggregators have no list in `lists`, only members with a list survive. Those aggregators may be
      gone, and then what they have uploaded to each other is lost.
    * `anonymity_sets` drops each member whose update could be worked out from the sum, because too few of the other
      survivors are sure to upload a secret vector.
    """
    in_all_lists = [who for who in members if all(who in each for each in lists.values())]
    aggregators_without_list = len(aggregators) - len(lists)
    if aggregators_without_list >= 2:
        in_all_lists = [who for who in in_all_lists if who in lists]
    return anonymity_sets.hidden(in_all_lists)


class _Merit(NamedTuple):
    """How good a choice of acknowledgements is. Larger is better, and the first field that differs decides."""

    has_enough_survivors: bool
    """Three quarters of the members must survive, or nobody votes for the choice."""
    summable_chunks: int
    """The number of chunks that can be summed without any help from members that are not `alive`."""
    survivors_alive: int
    survivors: int
    minus_withholders: int
    """Minus the number of survivors that this peer has seen to withhold an upload.

    If two members each claim to lack the other's upload, nothing signed shows who lies, so this breaks the tie.
    """
    minus_gaps: int
    """Minus the number of times that a chosen list lacks a member that most lists have, which hints at a lie."""


def largest(
    lists: Mapping[int, set[int]],
    members: Sequence[int],
    aggregators: Sequence[int],
    alive: frozenset[int],
    anonymity_sets: AnonymitySets = ANY_BASES,
    *,
    lot: Callable[[int], bytes],
    withholders: Collection[int] = (),
) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Choose the acknowledgements to use, for the greatest `_Merit`. At most a quarter of the aggregators is left out.

    If all had to be used, one aggregator that received little, or says so, would cost everybody the round. When its
    list is left out, its deputy sums its chunk.

    Args:
        lists: the acknowledgements.
        members: the members of the session.
        aggregators: in the order of their chunks.
        alive: the members that have just given a sign of life.
        anonymity_sets: see `shared`.
        lot: breaks ties between equally good lists to leave out: the one whose aggregator sorts first by this key goes.
            No member may be able to influence the key.
        withholders: members that this peer has itself seen to withhold an upload.

    Returns:
        The aggregators whose acknowledgements are used, and the survivors.
    """
    times_listed = {who: sum(who in each for each in lists.values()) for who in members}
    in_most_lists = {who for who in members if 2 * times_listed[who] > len(lists)}

    def survivors_of(chosen: Sequence[int]) -> tuple[int, ...]:
        return shared({who: lists[who] for who in chosen}, members, aggregators, anonymity_sets)

    def merit(chosen: Sequence[int]) -> _Merit:
        survivors = survivors_of(chosen)
        chunks = range(len(aggregators))
        return _Merit(
            has_enough_survivors=len(survivors) >= threshold(len(members)),
            summable_chunks=sum(is_summable(chunk, survivors, lists, aggregators, alive) for chunk in chunks),
            survivors_alive=len(alive.intersection(survivors)),
            survivors=len(survivors),
            minus_withholders=-sum(who in withholders for who in survivors),
            minus_gaps=-sum(len(in_most_lists - lists[who]) for who in chosen),
        )

    chosen = [who for who in aggregators if who in lists]
    best = merit(chosen)
    # Leave out one acknowledgement after the other, as long as that makes the choice better.
    while len(chosen) > threshold(len(aggregators)):
        order = sorted(chosen, key=lot)
        choices = [[who for who in chosen if who != left_out] for left_out in order]
        merits = [merit(each) for each in choices]
        if max(merits) <= best:
            break
        best = max(merits)
        chosen = choices[merits.index(best)]
    return tuple(chosen), survivors_of(chosen)


def is_summable(
    chunk: int,
    survivors: Sequence[int],
    lists: Mapping[int, set[int]],
    aggregators: Sequence[int],
    alive: frozenset[int],
) -> bool:
    """Return whether a chunk's aggregator or its deputy can get that chunk of all survivors.

    Survivors that are alive can send it again. That of the others, which are gone, must have been received already.
    """
    aggregator, deputy = pair(aggregators, chunk)
    gone = {who for who in survivors if who not in alive}
    by_aggregator = aggregator in alive and gone <= lists.get(aggregator, set())
    # Until it takes over, the deputy gets this chunk only from the aggregator. Its list says whether that has come.
    held_by_deputy = {aggregator} & lists.get(deputy, set())
    by_deputy = deputy in alive and gone <= held_by_deputy
    return by_aggregator or by_deputy


def absent(
    statements: Statements, group: Sequence[int], attempt: int, enrolled: Enrolled | None, survivors: Sequence[int]
) -> dict[int, str]:
    """Return the members of a group that are not in the sum, each with the stage at which it was lost.

    A member announces itself (`Advert`), is proposed for the session (`enrolled`, None if no session came about),
    confirms that (`Ready`), and uploads (`Commitments`). The first of these steps that is missing is the reason.
    """
    session = b"" if enrolled is None else enrolled.id
    reasons = {}
    for who in group:
        if who in survivors:
            continue
        if who not in statements.signed(Advert, attempt):
            reasons[who] = "enroll: not announced"
        elif enrolled is not None and who not in enrolled.members:
            reasons[who] = "enroll: not proposed"
        elif who not in statements.signed(Ready, session):
            reasons[who] = "enroll: not ready"
        elif who not in statements.signed(Commitments, session):
            reasons[who] = "upload: nothing came"
        else:
            reasons[who] = "upload: not acknowledged by all"
    return reasons

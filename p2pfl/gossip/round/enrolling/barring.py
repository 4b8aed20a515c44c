"""Decides which members are *barred* from a round's sum: they may neither be in its session nor lead its enrollment.

Each member announces itself with a signed *advert*, anew in each *attempt* to begin a session. `Attendance` calls these
functions with the number of the attempt. A member that has sent its advert is barred for one of three reasons:

    other base   Its *base*, the last average that it adopted, is not that of most members. This matters only if the
                 charter bounds the length of updates (`max_update`), because members then prove their distance from a
                 common base. The member sits one round out, and has the common base again once it adopts the average.
    mismatch     It may have lied about the length of its update, and is suspended to find that out (`elimination.py`).
    standstill   Several rounds had no sum. So the members pause in turn, and it is this one's turn.

Members with one of the first two reasons are *unfit*. Earlier rounds decide on the last two, in `Context.suspended`.
Nobody is barred if the rest would be too few for a session, which `terms.may_begin` says. *Suspects*, who have broken
the protocol in this round, never count toward that rest.
"""

from collections import Counter
from collections.abc import Mapping

from p2pfl.core.statements import Advert
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait


def barred_members(context: Context, attempt: int, still_expected: frozenset[int]) -> frozenset[int]:
    """Return the unfit members, and the one that has to pause if the session can do without it.

    `still_expected` are the members whose adverts this peer still waits for. They count as if they had come. Otherwise
    a liar could escape its pause by proposing a session before their adverts arrive.
    """
    unfit = unfit_members(context, attempt, context.suspended.for_mismatch)
    pausing = context.suspended.for_standstill
    if pausing is None:
        return unfit
    candidates = still_expected.union(context.statements.signed(Advert, attempt))
    remaining = candidates - context.suspects - unfit - {pausing}
    can_spare_it = awaits_replacement(context, attempt) or context.terms.may_begin(remaining)
    return unfit | {pausing} if can_spare_it else unfit


def unfit_members(context: Context, attempt: int, for_mismatch: frozenset[int]) -> frozenset[int]:
    """Return the members that have another base or are among `for_mismatch`, as far as a session can spare them."""
    adverts = context.statements.of(Advert, attempt)
    mismatched = for_mismatch & adverts.keys()
    with_another_base = frozenset[int]()
    if context.terms.max_update:
        with_another_base = _with_another_base({who: each.base for who, each in adverts.items()})
    came = adverts.keys() - context.suspects
    # Leave out both kinds if the sum can spare them, else one kind.
    for left_out in (with_another_base | mismatched, with_another_base, mismatched):
        if context.terms.may_begin(came - left_out):
            return left_out
    return frozenset()


def awaits_replacement(context: Context, attempt: int) -> bool:
    """Return whether this peer waits for more adverts, so that a session can do without the member that has to pause.

    It waits if the adverts so far are too few without that member, but would be enough with those of all members to
    which it has a link. Otherwise a liar would never have to pause: it could keep another member busy in the previous
    round, and so make itself indispensable.
    """
    pausing = context.suspended.for_standstill
    if pausing is None or attempt > 0:
        return False
    if context.deadlines.is_due(Wait.HELD_BACK):  # No liar can keep a member busy for this long.
        return False
    came = set(context.statements.signed(Advert, attempt))
    may_come = came | context.linked
    left_out = context.suspects | unfit_members(context, attempt, context.suspended.for_mismatch) | {pausing}
    are_enough_now = context.terms.may_begin(came - left_out)
    return not are_enough_now and context.terms.may_begin(may_come - left_out)


def _with_another_base(bases: Mapping[int, bytes]) -> frozenset[int]:
    """Return the members that do not have the base that most have; a tie goes to the lowest digest."""
    count = Counter(bases.values())
    usual = min(count, key=lambda base: (-count[base], base), default=b"")
    return frozenset(who for who, base in bases.items() if base != usual)

"""What each level of `averaging.protection` turns on. Nothing else compares the levels."""

from functools import cache
from typing import NamedTuple


class Guards(NamedTuple):
    """The protections against dishonest members that are in force. All members must use the same."""

    proves_lies: bool  # Members compare what they were told, exclude a proven liar, and sum again without it.
    signs_adoption: bool  # A proof of an average has the word of more members than may collude that they adopted it.
    recounts: bool  # Where checksums do not show that a result is the sum, members compare it with the uploads.
    draws_lots: bool  # Leaders, and one of equally large sets of survivors, are drawn from the beacon.
    awaits_slow: bool  # A vote waits for late acknowledgements, and a member asks at once for a `Ready` that it lacks.
    suspends_for_losses: bool  # Members leave out the updates of those on whom lost or spoiled sums depended.
    ends_together: bool  # The last round with training has one group, and equal bases need no sum after it.
    alarms: bool  # Vectors with a tracker end in a value that tells all members to let their corrections fade.
    proves_false_sums: bool  # Results name their summands, and a false one convicts its signer.
    checks_all: bool  # Sums in stars and in the clear are checked, and different last averages end in their median.
    forwards: bool  # Third members fetch an upload that an aggregator lacks.
    enrolls_all: bool  # Members refuse a session that leaves anybody out without cause.
    suspends_for_failures: bool  # Members are suspended after a standstill, or for keeping sessions from beginning.
    keeps_step: bool  # Members whose stages a liar has made longer than the others' still take part in time.


@cache
def guards_of(protection: int | None) -> Guards:
    """Return the guards of a level; None and 1 stand for the first release."""
    two, three, four = ((protection or 1) >= level for level in (2, 3, 4))
    return Guards(
        proves_lies=two, signs_adoption=two, recounts=two, draws_lots=two, awaits_slow=two, suspends_for_losses=two,
        ends_together=two, alarms=two, proves_false_sums=three, checks_all=four, forwards=four, enrolls_all=four,
        suspends_for_failures=four, keeps_step=four,
    )  # fmt: skip

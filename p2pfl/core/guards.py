"""What each level of `averaging.protection` turns on. Nothing else compares the levels.

What a charter below level 4 lacks, and what one liar can then do. Each item also holds for the levels below it:

* Level 3: Members only check that an honest leader could have proposed an enrollment: it leaves out no advert that has
  been here for a stage, and has T of those that keep step, or comes after `deadlines.round`. As first leader, a liar
  can leave out a quarter of the group.
* Level 3: Uploads are not forwarded, so a lot decides between two members that lack each other's. A liar can keep a
  member out of half of the sums. A broken link costs as much.
* Level 3: Sums of stars are `unbound`, and sums without masks are not checked. After training, members sum their bases.
  A liar can falsify those sums, and move the last average without a norm bound.
* Level 3: Nobody is suspended after a standstill, for not getting ready or for wrong checksums. Waits do not allow for
  members with longer stages. Beside a silent survivor, only 2c - 1 members compare a sum with the uploads. A liar can
  delay every round; with `training.patience`, halt training.
* Level 2: Results do not name their summands, and witnesses convict nobody. A checked sum with words beyond the range
  counts as missing. A liar can sign false sums in every round, and stay.
* No level: No proof excludes anybody, and nobody is suspended. A liar can void every round.
* No level: Results are not compared with the uploads: the deputy requests a missing upload again, and of two results
  its own is checked. Nobody signs what it adopted. A liar can get a false sum adopted beside one death, or by a peer
  that catches up.
* No level: Rounds after training sum the bases without masks and without a check. A liar can falsify the last average.
* No level: With `training.patience`, a sum may have too few members of one base. Corrections fade only at members that
  saw a far average. A liar can learn an update, if two members miss the same end and one drops out.
"""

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
    checks_final_sums: bool  # Sums after training are checked. They are masked for that, unless plain sums are checked.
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
    level = protection or 1
    return Guards(
        proves_lies=level >= 2,
        signs_adoption=level >= 2,
        recounts=level >= 2,
        draws_lots=level >= 2,
        awaits_slow=level >= 2,
        suspends_for_losses=level >= 2,
        ends_together=level >= 2,
        checks_final_sums=level >= 2,
        alarms=level >= 2,
        proves_false_sums=level >= 3,
        checks_all=level >= 4,
        forwards=level >= 4,
        enrolls_all=level >= 4,
        suspends_for_failures=level >= 4,
        keeps_step=level >= 4,
    )

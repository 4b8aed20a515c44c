"""Refuses a filter (`--where`) whose rows are so few that a study's totals would show single rows, or one member's.

`Study.run` makes these checks first. They are generators: each `yield from` is a test by all members together, which
reveals only its outcome. A count is *small* if some member, after subtracting its own part, would be left with fewer
than `min_rows` rows of the others, but not none (`disclosure.py`).
"""

import numpy as np

from p2pfl.mpc.small_cells import small_cells
from p2pfl.mpc.study import NoAnswer, StudyMember, Sums
from p2pfl.studies.disclosure import LOWER_MIN_ROWS, any_member_has, fewest_members, is_small_count
from p2pfl.studies.expressions.filters import parse_filter, rows_by_alternative
from p2pfl.studies.rows import Rows, count


def verify_enough_rows(member: StudyMember, rows: Rows, where: str) -> Sums[None]:
    """Raise `NoAnswer` if all members together have few rows that meet the filter. `rows` are this member's."""
    if not (yield from any_member_has(member, np.array([count(rows) > 0]))):
        raise NoAnswer("no row meets the filter and has all values; widen --where")
    if (yield from is_small_count(member, count(rows))):
        raise NoAnswer(f"too few rows meet the filter and have all values; widen --where, or {LOWER_MIN_ROWS}")
    # With "A or B", where B adds few rows, subtracting the answer of a study of A would reveal these rows.
    added = np.array(rows_by_alternative(parse_filter(where), rows), np.int64)
    if added.size and (yield from small_cells(member, added)).any():
        raise NoAnswer(
            "an alternative of the filter adds too few rows to those before it; "
            f"remove rare ones from --where, write a range in their place, or {LOWER_MIN_ROWS}"
        )


def verify_enough_members(member: StudyMember, rows: Rows, colluders: int, *, may_waive: bool) -> Sums[None]:
    """Raise `NoAnswer` if so few members have rows that `colluders` of them could work out another's sums.

    `may_waive` says whether the refusal may advise to go on without this rule.
    """
    # The test for small counts is applied to the number of members with enough rows: each adds 1 or 0. It fails if
    # some member would see some others, but fewer than `needed - 1`. It does not reveal the number.
    needed = fewest_members(colluders)
    has_enough_rows = count(rows) >= member.min_rows
    if (yield from is_small_count(member, count=int(has_enough_rows), min_rows=needed - 1)):
        advice = "widen --where, or go on without this rule by --open-sums" if may_waive else "widen --where"
        raise NoAnswer(
            f"fewer than {needed} members have {member.min_rows} rows that meet the filter, "
            f"so the others could work out one member's sums; {advice}"
        )

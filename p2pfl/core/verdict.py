"""What the terms of a job can show of one person. Commands, the page and policies all rely on this one judgment."""

from dataclasses import asdict, dataclass
from enum import StrEnum
from typing import Any

SAFE_EPSILON, SAFE_DELTA = 8.0, 1e-5
"""The largest privacy budget that counts as a bound. Both are conventions."""
NORM_BOUND = "training.clip_norm"
"""The setting of the weakness that no norm bound limits an update."""
GUESSED_FORMAT = "Unless you declare your table's whole format, the guessed format is outside the bound."
"""A guess needs many rows, but one row can tip any threshold."""
CARRIED_SCRIPT = "The job's script can send your rows to anybody, so read it first."


class Verdict(StrEnum):
    """How much a job can show of one person, from the least to the most. Programs rely on these values."""

    BOUNDED = "bounded by noise"
    TOTALS = "totals only, if all follow the protocol"
    PEOPLE = "can show single people"


@dataclass(frozen=True)
class Weakness:
    """A term that loses a guard. It is printed as a line that begins with WEAKER, and needs a person's approval.

    Attributes:
        setting: the term's key, such as `averaging.masks`.
        consequence: what others can then learn or do, in one clause.
        lacks_noise: whether safe noise would make it harmless. A policy with `without_noise` accepts only these.
    """

    setting: str
    consequence: str
    lacks_noise: bool = False


@dataclass(frozen=True)
class Judgment:
    """The verdict on a job's terms. It follows from the terms alone, never from anybody's data.

    Attributes:
        verdict: see `Verdict`.
        reason: what the others learn of one person, in a plain sentence or two.
        weaker: each term that loses a guard.
        only_rare_combinations: whether the job can show only people with a rare count, or a rare combination of values.
            A policy with `rare_combinations` accepts that.
    """

    verdict: Verdict
    reason: str
    weaker: tuple[Weakness, ...] = ()
    only_rare_combinations: bool = False

    @property
    def headline(self) -> str:
        """The verdict for people to read. It is narrower than `verdict` if only rare values can show."""
        if self.only_rare_combinations:
            return "can show only people with a rare combination of values"
        return "can leak individual records" if self.verdict is Verdict.PEOPLE else self.verdict.value

    def to_json(self) -> dict[str, Any]:
        """Return the verdict, its reason and the weaknesses as plain values."""
        return {"verdict": self.verdict.value, "reason": self.reason, "weaker": [asdict(each) for each in self.weaker]}

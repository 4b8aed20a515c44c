"""In how many rounds each member took part in a training, and what was clipped, as shown beside the result.

A peer sees only its own group or neighbors, and nothing while it is away, so a count is a range. In a job, each member
signs its own count into the ledger. That narrows a range, as self-reported, but never overrules what this peer saw.
Clipping depends on a member's data, and is never published.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from p2pfl.core.text import counted
from p2pfl.core.trace import Bounding
from p2pfl.node.jobs.training.own_result import Remark, comparisons, remark_on_result
from p2pfl.node.jobs.training.round_log import AVERAGED, IDLE, TRAINED, VALUES_CLIPPED, Facts, Header, read_log

Figures = Mapping[str, float]
"""The numbers that a member publishes with its end of a job."""
_FIGURES = ("rounds.least", "rounds.most", "rounds.of")
_CLIPPING = {
    "updates": Bounding.UPDATE,
    "values": VALUES_CLIPPED,
    "averages": Bounding.AVERAGE,
    "beyond_bound": Bounding.EXCEEDED,
}
CLIPPING_TEXTS = {
    "updates": "training.clip_norm scaled this member's update down in {rounds}",
    "values": "values of this member were clipped for secure aggregation in {rounds}; raise averaging.clip, or in an "
    "older job with 16 bits averaging.change_clip",
    "averages": "the norm bound limited the average in {rounds}, so the model is not the plain average; members' "
    "updates differ widely, or one is malicious",
    "beyond_bound": "in {rounds} the average moved much farther than this member's own updates, and was adopted "
    "unchanged; training.clip_norm limits that for weights, but not for the statistics of batch norm",
}


@dataclass(frozen=True)
class Count:
    """A member's update was averaged in `least` to `most` of `rounds` rounds. The two are equal if that is known."""

    least: int
    most: int
    rounds: int

    def __str__(self) -> str:
        number = f"{self.least}" if self.least == self.most else f"{self.least} to {self.most}"
        return f"in {number} of {counted(self.rounds, 'round')}"

    @classmethod
    def stated_in(cls, figures: Figures) -> Count | None:
        """Return the count that a member has published; None if it has published none, or an impossible one."""
        least, most, rounds = (figures.get(key, -1) for key in _FIGURES)
        return cls(int(least), int(most), int(rounds)) if 0 <= least <= most <= rounds < 2**53 else None

    def narrowed(self, stated: Count | None) -> Count:
        if stated is None or stated.rounds != self.rounds:
            return self
        both = replace(self, least=max(self.least, stated.least), most=min(self.most, stated.most))
        return both if both.least <= both.most else self


@dataclass(frozen=True)
class Participation:
    """Who took part in a training, as far as this member knows.

    Attributes:
        rounds: the training rounds that are counted. Rounds after an early stop and settling rounds are not.
        members: each member's count, with `least`, `most` and `rounds`.
        self_reported: for each member whose count rests on its own word, the range that this member can confirm.
        without_average: the rounds that are known to have had no average at any member.
        missed: the other rounds that gave this member no average, as while it was away.
        clipped: in how many rounds this member's `updates` were scaled down to `clip_norm`, its `values` were clipped
            for secure aggregation, `averages` were limited by a norm bound, or were `beyond_bound` and not limited.
        notes, warnings: the same for people; and if the model is no better than the initial one, that.
    """

    rounds: int
    members: dict[str, Count]
    self_reported: dict[str, Count]
    without_average: int
    missed: int
    clipped: dict[str, int]
    notes: tuple[str, ...]
    warnings: tuple[str, ...]

    def lines(self) -> list[str]:
        """Return the counts, with equal ones joined, and the notes."""
        return [f"took part: {counts_text(self.members, self.self_reported)}", *self.notes] if self.rounds else []

    def to_json(self) -> dict[str, Any]:
        return asdict(self)


def counts_text(counts: Mapping[str, Count], self_reported: Collection[str] = ()) -> str:
    """Return a text such as "a, b in 8 of 8 rounds; c in 1 of 8 rounds"."""
    names: dict[str, list[str]] = {}
    for name, count in counts.items():
        text = f"{count} (self-reported)" if name in self_reported else str(count)
        names.setdefault(text, []).append(name)
    return "; ".join(f"{', '.join(each)} {text}" for text, each in names.items())


def own_figures(run: Path, member: str) -> dict[str, float]:
    """Return what a member publishes of a finished training: its own count, if it knows anything of that."""
    participation = participation_in(run)
    if participation is None:
        return {}
    own = participation.members[member]
    if own.most - own.least == own.rounds:
        return {}
    return dict(zip(_FIGURES, (own.least, own.most, own.rounds), strict=True))


def participation_in(
    run: Path,
    stated: Mapping[str, Figures] | None = None,
    *,
    is_done: bool = True,
    until: int | None = None,
    compares: bool = True,
) -> Participation | None:
    """Count the rounds in a run folder; return None if it has no log of them.

    Args:
        run: the run folder.
        stated: what each member has published in the ledger.
        is_done: False to count only up to the last round that this peer has ended.
        until: count only so many rounds, for the model of an earlier round.
        compares: False to leave out the comparisons with training alone and with the others, as for a changed model.
    """
    header, log = read_log(run)
    if header is None:
        return None
    rounds, has_seen_end = _training_rounds(header, log)
    if until is None and not is_done:
        until = max((round + 1 for round, each in log.items() if each.present or each.absent), default=0)
    if until is not None:
        rounds = min(rounds, until)
    facts = [each for round, each in log.items() if round < rounds]
    members, self_reported, warnings = _counts(header, facts, rounds, stated or {})

    everyone = (1 << len(header.members)) - 1
    me = 1 << header.members.index(header.member)
    others = [each for each in facts if each.absent | each.resting != everyone]
    without_average = len(facts) - len(others)
    missed = rounds - without_average - sum(AVERAGED in each.marks or bool(each.resting & me) for each in others)
    of_all = f"of {counted(rounds, 'round')}"
    if without_average:
        warnings.append(f"{without_average} {of_all} had no average, so the model is trained less than planned")
    if missed:
        warnings.append(f"this member missed {missed} {of_all}: their sums lacked this or another member, or failed")
    if not has_seen_end and until is None:
        warnings.append(f"this member did not see when training stopped, so it counts only {counted(rounds, 'round')}")

    notes = []
    if any(count.least < count.most for count in members.values()):
        notes.append("a range means that this member did not see all sums of that member")
    marks = Counter(mark for round, each in log.items() if until is None or round < until for mark in set(each.marks))
    clipped = {key: marks[mark] for key, mark in _CLIPPING.items()}
    for key, count in clipped.items():
        if count:
            lines = warnings if key == "averages" else notes
            lines.append(CLIPPING_TEXTS[key].format(rounds=counted(count, "round")))
    on_model = remark_on_model(run, clipped) if until is None else None
    for remark in filter(None, (*(comparisons(run, until) if compares else ()), on_model)):
        lines = warnings if remark.is_warning else notes
        lines.append(remark.text)
    return Participation(
        rounds, members, self_reported, without_average, missed, clipped, tuple(notes), tuple(warnings)
    )


def remark_on_model(run: Path, clipped: Mapping[str, int]) -> Remark | None:
    """Return what to say of a result that is not rejected. `clipped` is that of the run's `Participation`."""
    return remark_on_result(run, had_far_averages=bool(clipped["beyond_bound"] or clipped["averages"]))


def _training_rounds(header: Header, log: Mapping[int, Facts]) -> tuple[int, bool]:
    """Return how many rounds are known to have been training, and whether these are all."""
    if not header.stops_early:
        return header.rounds, True
    rounds = max((round + 1 for round, each in log.items() if TRAINED in each.marks), default=0)
    return rounds, rounds == header.rounds or IDLE in log.get(rounds, Facts()).marks


def _counts(
    header: Header, facts: list[Facts], rounds: int, stated: Mapping[str, Figures]
) -> tuple[dict[str, Count], dict[str, Count], list[str]]:
    """Return `members` and `self_reported` of a `Participation`, and warnings about those who were mostly absent."""
    counts = {}
    self_reported = {}
    rare = {}
    warnings = []
    for place, name in enumerate(header.members):
        present = sum(each.updated >> place & 1 for each in facts)
        absent = sum((each.absent | each.idle) >> place & 1 for each in facts)
        unheard = sum(each.unheard >> place & 1 for each in facts)
        scheduled = rounds - sum(each.resting >> place & 1 for each in facts)
        seen = Count(present, scheduled - absent, rounds)
        count = seen.narrowed(Count.stated_in(stated.get(name, {})))
        counts[name] = count
        if count != seen:
            self_reported[name] = seen
        # Members of changing groups rarely meet, so one miss may be chance. A member's word excuses no more than that.
        excused = 1 if 2 * count.least >= scheduled else 0
        if 2 * count.most < scheduled:
            rare[name] = count
        elif unheard > present or absent - excused > present:
            shared = counted(present + absent + unheard, "round")
            warnings.append(f"the update of {name} was missing in {absent + unheard} of {shared} that this member saw")
    if rare:
        warnings.insert(0, f"took part in under half of the training: {counts_text(rare)}")
    return counts, self_reported, warnings

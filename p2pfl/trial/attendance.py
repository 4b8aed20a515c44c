"""Who took part in a trial. Each peer sees only its own sums, but a trial has the logs of all, and so exact counts."""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from p2pfl.core.terms import Deadlines
from p2pfl.core.text import counted
from p2pfl.node.jobs.training.check_scope import scope_of
from p2pfl.node.jobs.training.participation import CLIPPING_TEXTS, Count, counts_text, participation_in, remark_on_model
from p2pfl.node.jobs.training.round_log import Facts, read_log
from p2pfl.trial.results import each_once


@dataclass
class Attendance:
    """The lines of a trial's report. They take the place of the single peers' warnings in `replaced`."""

    took_part: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    replaced: set[str] = field(default_factory=set)


def attendance_in(runs: Mapping[str, Path], seconds: Mapping[str, float], deadlines: Deadlines) -> Attendance:
    """Merge the peers' logs. `runs` has each peer's run folder, and `seconds` its longest local round, by name."""
    attendance = Attendance()
    merged: dict[int, Facts] = defaultdict(Facts)
    unheard: dict[int, int] = defaultdict(int)  # Without masks, an update may reach only some of the neighbors.
    notes: dict[str, list[str]] = {name: [] for name in runs}
    warnings: dict[str, list[str]] = {name: [] for name in runs}
    rounds = 0
    for name, run in runs.items():
        if (participation := participation_in(run)) is None:
            continue
        rounds = max(rounds, participation.rounds)
        attendance.replaced.update(participation.warnings)
        for key, count in participation.clipped.items():
            if count:
                lines = warnings if key == "averages" else notes
                lines[name].append(CLIPPING_TEXTS[key].format(rounds=counted(count, "round")))
        if (remark := remark_on_model(run, participation.clipped)) is not None:
            lines = warnings if remark.is_warning else notes
            lines[name].append(remark.text)
        for round, facts in read_log(run)[1].items():
            merged[round].add(facts)
            unheard[round] |= facts.unheard

    bits = {name: 1 << place for place, name in enumerate(sorted(runs))}
    counts = {}
    missing = {}
    for name in runs:
        present = {round for round in range(rounds) if merged[round].updated & bits[name]}
        drawn = {round for round in range(rounds) if not merged[round].resting & bits[name]}
        counts[name] = Count(len(present), len(present), rounds)
        if lost := sum(round not in present or bool(unheard[round] & bits[name]) for round in drawn):
            missing[name] = Count(lost, lost, len(drawn))
    attendance.took_part.append(counts_text(counts))
    if any(facts.resting for facts in merged.values()):
        attendance.took_part.append("On a graph, secure aggregation draws only some of the peers for each round.")
    if missing:
        attendance.warnings.append(
            f"averages lack the updates of {counts_text(missing)}; {_advice(seconds, deadlines)}"
        )
    attendance.notes += each_once(notes)
    attendance.notes += each_once({name: [scope_of(run).line] for name, run in runs.items()})
    attendance.warnings += each_once(warnings)
    return attendance


def _advice(seconds: Mapping[str, float], deadlines: Deadlines) -> str:
    """Name the deadline that has passed."""
    awaited = deadlines.training or deadlines.round
    if slow := [name for name, longest in seconds.items() if longest > awaited]:
        longest = max(seconds.values())
        return (
            f"a local round of {', '.join(slow)} took up to {longest:.0f} s, and the others wait {awaited:g} s: "
            f"--set deadlines.training={2 * longest:.0f}"
        )
    return f"if this machine was busy, take fewer --peers, or --set deadlines.round={2 * deadlines.round:g}"

"""Runs the cases of the fault matrix: one, many on all cores, or from the command line.

The *fault matrix* tests masked averaging in a simulated network with one group of members. In each case, which a `Plan`
describes, some members fail at chosen stages of a round, or one of them lies. Members are named by their index, their
*place*. Three objects work on a case:

* the `Network` runs the members' protocol in virtual time;
* the `MatrixDirector` starts each fault at its stage. Its `witness` records what the members sign;
* the `Judge` runs the network, and checks that the outcome is one that the protocol allows for these faults.
"""

import argparse
import random
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import product, repeat

from p2pfl.core.ids import Round
from p2pfl.core.machine import Effect, Input
from p2pfl.simulation.chance import stream
from p2pfl.simulation.faults import Lie, Schedule
from p2pfl.simulation.generations import NEWEST, RELEASES
from p2pfl.simulation.invariants import Check, InvariantViolated
from p2pfl.simulation.log import StepEntry
from p2pfl.simulation.matrix.cases import (
    LAST_WORDS,
    LIARS_ROLES,
    RECORDS,
    Kill,
    Plan,
    deceived_count,
    draw_lie,
    draw_plan,
)
from p2pfl.simulation.matrix.director import DueFault, MatrixDirector, leader_rank, stage_of
from p2pfl.simulation.matrix.judge import PATIENCE, Judge
from p2pfl.simulation.matrix.outcomes import LIARS_OUTCOMES, NEED_LENGTHS
from p2pfl.simulation.matrix.pauses import run_pause
from p2pfl.simulation.matrix.revealing import RevealedOnce
from p2pfl.simulation.network.host import Host
from p2pfl.simulation.replay import trace_lines
from p2pfl.simulation.simnet import Network
from p2pfl.simulation.soak import worker_pool
from p2pfl.simulation.standard import Case, standard_network

ROUNDS = 3
"""Rounds with local training. Further rounds follow, which bring all members to one model."""


@dataclass(frozen=True)
class CaseResult:
    """The result of a case.

    Attributes:
        plan: the case.
        reason: what went wrong, in one line; empty if nothing did.
        outcome: how the round of the faults ended for the members that did not fail.
        hit: the number of members that failed.
        weak: whether the outcome is excused as a known weakness; see `Judge.is_weak`.
    """

    plan: Plan
    reason: str
    outcome: str
    hit: int
    weak: bool

    def __str__(self) -> str:
        return f"{self.reason}: {self.plan.command()}"


def matrix_network(
    plan: Plan, *, strict: bool | None = None, log: bool = False, checks: Sequence[Check] = ()
) -> tuple[Network, Judge]:
    """Return the network of a case, and the judge that checks it once it has run.

    Args:
        plan: the case.
        strict: whether messages are encoded and decoded; by default for some seeds.
        log: whether to keep everything that happens, for a trace.
        checks: further invariants.
    """
    case = _case(plan)
    if plan.lie:
        case = replace(case, faults=Schedule((_lie_of(plan),)))
    director = MatrixDirector(plan, case)
    checks = [RevealedOnce(director.witness), *checks]
    network = standard_network(case, strict=strict, log=log, director=director, checks=checks)
    return network, Judge(network, plan, case, director.witness, director.victims)


def _case(plan: Plan) -> Case:
    """Return the settings of a plan's network, without any faults."""
    case = Case(
        plan.seed,
        "none",
        Schedule(),
        peers=plan.members,
        group=plan.members,
        rounds=ROUNDS,
        release=plan.release,
    )
    if plan.lie in NEED_LENGTHS:  # A lie about the length of an update needs members that check these lengths.
        return replace(case, measured=True, clip_norm=1.0)
    return case


def _lie_of(plan: Plan) -> Lie:
    """Return the plan's lie as a fault: who tells it, and to whom."""
    shuffled = stream(plan.seed, "liar").sample(range(plan.members), plan.members)
    liar = _liar_of(plan, default=shuffled[0])
    others = [place for place in shuffled if place != liar]
    deceived = tuple(sorted(others[: deceived_count(plan.lie, plan.members)]))
    last_statement = ""
    if plan.lie == "mute" and plan.role:  # This liar falls silent after a statement of a random kind.
        last_statement = stream(plan.seed, plan.role).choice(LAST_WORDS)
    return Lie(at=0.0, peer=liar, how=plan.lie, against=deceived, stage=last_statement)


def _liar_of(plan: Plan, default: int) -> int:
    """Return the place of the member that lies.

    `plan.role` may give the liar a position in the protocol. If it is empty, or only says how the liar is related to a
    member that dies, any member can be the liar, and `default` is returned.
    """
    case = _case(plan)
    match plan.role:
        case "enroller":  # the first to propose who takes part in the round's sum
            attempt = 0
            return min(range(plan.members), key=lambda place: leader_rank(case, Round(plan.round), attempt, place))
        case "proposer":  # the first to propose whose uploads are summed
            return _first_proposer(plan)
        case "last":
            return plan.members - 1
    return default


class _EndsAtEnrollment(MatrixDirector):
    """A director that halts the network as soon as a member proposes who takes part in a sum."""

    def step(self, network: Network, peer: Host, input: Input, effects: Sequence[Effect]) -> list[DueFault]:
        """See `MatrixDirector`."""
        faults = super().step(network, peer, input, effects)
        if self.witness.enrollments:
            network.halt()
        return faults


def _first_proposer(plan: Plan) -> int:
    """Return the member that is the first to propose whose uploads are summed.

    The order of these leaders depends on the id of the sum's session. So this runs the case without faults until that
    id is known. With the lie, another session may begin, in which the member is not the first.
    """
    case = _case(plan)
    director = _EndsAtEnrollment(replace(plan, lie="", strikes=()), case)
    standard_network(case, strict=False, director=director).run(PATIENCE)
    session, enrollment = next(iter(director.witness.enrollments.items()))
    return min(enrollment.members, key=lambda place: leader_rank(case, Round(plan.round), session, place))


def _run(judge: Judge) -> str:
    """Run a case's network and check it; return what went wrong, or an empty string."""
    try:
        judge.run()
    except InvariantViolated as violated:
        return violated.reason
    return ""


def run_plan(plan: Plan) -> CaseResult:
    """Run a case and check it."""
    _, judge = matrix_network(plan)
    reason = _run(judge)
    return CaseResult(plan, reason, judge.outcome(), len(judge.victims), weak=not reason and judge.is_weak())


def run_matrix(plan: Plan) -> tuple[list[str], str]:
    """Run a case. Return the lines of its trace, for `p2pfl.simulation.in_words.tell`, and what went wrong or ""."""
    network, judge = matrix_network(plan, log=True)
    reason = _run(judge)
    return list(trace_lines(network)), reason


def run_all(plans: Sequence[Plan], processes: int | None = None) -> list[CaseResult]:
    """Run cases in parallel.

    Args:
        plans: the cases.
        processes: the number of processes; by default one for each core.
    """
    with worker_pool(processes) as pool:
        return list(pool.map(run_plan, plans))


def kills(seed: int, members: int, place: int) -> list[Plan]:
    """Return cases that crash the member at `place` at every point of its first round.

    A run without faults shows that member's *effects*: the messages that it sends, and the records that it writes.
    There is a case for a crash after each effect. A record gives two, since it may or may not have reached the disk.
    """
    plans = []
    for effects_done, stage in enumerate(_stages_of_first_round(seed, members, place), start=1):
        plans.append(Plan(seed, members, round=0, kill=Kill(place, effects_done, kept=False)))
        if stage in RECORDS:
            plans.append(Plan(seed, members, round=0, kill=Kill(place, effects_done, kept=True)))
    return plans


def _stages_of_first_round(seed: int, members: int, place: int) -> Iterator[str]:
    """Run a case without faults, and yield the stage of each effect that a member has in round 0."""
    network, _ = matrix_network(Plan(seed, members, round=0), log=True)
    network.run(PATIENCE)
    for entry in network.log or ():
        if isinstance(entry, StepEntry) and entry.place == place:
            for effect in entry.effects:
                match stage_of(effect, place):
                    case (stage, round) if round == 0:
                        yield stage


def table(verdicts: Iterable[CaseResult]) -> Iterator[str]:
    """Yield a line for each number of failed members, with how many cases ended how."""
    verdicts = list(verdicts)
    for hit in sorted({verdict.hit for verdict in verdicts}):
        counted = Counter(verdict.outcome for verdict in verdicts if verdict.hit == hit)
        yield f"{hit} hit: {', '.join(f'{count} {outcome}' for outcome, count in counted.most_common())}"


def _report_pauses(seeds: range, release: str) -> int:
    with worker_pool() as pool:
        failures = [reason for reason in pool.map(run_pause, seeds, repeat(release)) if reason]
    sys.stdout.write("\n".join([f"{len(seeds)} cases of pauses: {len(failures)} wrong", *failures]) + "\n")
    return 1 if failures else 0


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the matrix from the command line. Return 1 if a case went wrong, else 0."""
    parser = argparse.ArgumentParser(
        prog="python -m p2pfl.simulation.matrix", description="Run the fault matrix of masked averaging."
    )
    parser.add_argument("--members", type=int, default=4, help="the size of the group")
    parser.add_argument("--seeds", type=int, default=1000, help="the number of cases")
    parser.add_argument("--first", type=int, help="the first seed; by default random")
    parser.add_argument("--release", choices=RELEASES, default=NEWEST, help="the generation of terms")
    parser.add_argument("--lies", action="store_true", help="run each lie by each role, with each seed")
    parser.add_argument("--pauses", action="store_true", help="let members pause, in networks that the seeds choose")
    options = parser.parse_args(arguments)
    first = random.SystemRandom().randrange(2**31) if options.first is None else options.first
    seeds = range(first, first + options.seeds)
    sys.stdout.write(f"from seed {first} on, with the terms of {options.release}\n")
    if options.pauses:
        return _report_pauses(seeds, options.release)
    if options.lies:
        lies = product(seeds, LIARS_OUTCOMES, LIARS_ROLES)
        plans = [draw_lie(seed, options.members, lie, role, options.release) for seed, lie, role in lies]
    else:
        plans = [draw_plan(seed, options.members, options.release) for seed in seeds]
    began = time.monotonic()
    verdicts = run_all(plans)
    failures = [verdict for verdict in verdicts if verdict.reason]
    weak = sum(verdict.weak for verdict in verdicts)
    lines = [
        *table(verdicts),
        f"{len(verdicts)} cases of {options.members} members in {time.monotonic() - began:.0f} s: "
        f"{len(failures)} wrong, {weak} excused by a known weakness",
        *map(str, failures),
    ]
    sys.stdout.write("\n".join(lines) + "\n")
    return 1 if failures else 0

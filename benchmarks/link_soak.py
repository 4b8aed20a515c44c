"""Draws jobs over thin and unsteady links, runs them in virtual time, and checks three promises.

1. All members that end `done` without a warning have one model.
2. A member that is slow, or away for under a minute between sums, is in every sum that it was drawn for.
3. Without faults, nobody sends over 1.1 times the design's traffic.

Every member must also end `done`, unless an absence of over a minute was in the way, or one has spoiled a join
that may not be repeated. The simulation has no ledger, from which an absent member would learn that the others have
ended. A forwarder that throttles or tampers counts as an absence only if no path avoids it.

Members have unequal datasets. Jobs that take much CPU time are rarer, so the largest models seldom meet the thinnest
links. Between two resets there is always time for a whole model. Over half of the jobs have forwarders: groups on a
sparse network, and graphs that end in one group. In most of those, one forwarder dies, throttles, refuses, holds up or
corrupts what it carries; for good only if a path avoids it.
"""

import argparse
import math
import random
import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import combinations
from string import ascii_lowercase
from typing import Any, NamedTuple

import networkx as nx
import numpy as np
from protocol.link_jobs import MBIT, WORDS, Job, Run

from p2pfl.core.ids import Round
from p2pfl.core.machine import SendBulk
from p2pfl.core.wire import Chunk, Part, Update
from p2pfl.gossip.group.feasibility import topology_faults
from p2pfl.node.charter.weighting import weighting_terms
from p2pfl.simulation.faults import Crash, Fault, Outage, Partition, Reset, Tamper, Throttle
from p2pfl.simulation.invariants import HonestUnharmed, SpentOnce
from p2pfl.simulation.log import StepEntry
from p2pfl.simulation.network.connections import LONGEST_PAUSE
from p2pfl.simulation.soak import worker_pool

MINUTE = 60.0
SPARE_TRAFFIC = 1.1
BUDGET = 1500.0
"""A job's cost is its links times its virtual seconds. This much takes about a second of CPU time."""
STEP = 0.02
"""Local rounds are small, so that a graph settles soon, but 20 times the distance at which it counts as settled."""
KINDS = {"group": 3, "sparse group": 5, "last sum": 5, "settling": 2, "unmasked": 2}
"""The kinds of job, and how often each is drawn. Only the second and third have forwarders."""
_SETTLING_ROUNDS = 12
_COST_OF_EDGE = 0.4
"""A graph's link takes less CPU time than a group's. Measured."""
_SUM_SECONDS = 30.0
"""The statements of a sum take about as much CPU time as the heartbeats of so many seconds."""


# Drawing


def draw_job(seed: int, budget: float = BUDGET) -> Job:
    """Draw a job. Any can be drawn, but one that costs k times the `budget` is k^3 times as rare."""
    draw = random.Random(f"links/{seed}")  # noqa: S311 - a simulation must be repeatable
    (kind,) = draw.choices(list(KINDS), list(KINDS.values()))
    members = draw.choice((3, 3, 4, 4, 4, 4, 5, 5, 5, 6, 7))
    forwards = kind in ("sparse group", "last sum")
    # Without this, the budget would leave few transfers that outlast a timeout.
    least_transfer = draw.choice((0.0, MINUTE)) if members < 6 else 0.0
    while True:
        averaging: dict[str, Any] = {"masks": "off" if kind == "unmasked" else "on"}
        edges = [] if kind == "group" else _connected_graph(draw, members)
        if kind not in ("group", "sparse group"):
            averaging |= {"topology": "edges", "edges": edges}
        samples = [round(_between(draw, 1000, 30_000)) for _ in range(members)]
        if draw.random() < 0.3:
            averaging |= weighting_terms(max(samples))
        pace = _between(draw, 10, 1000) / max(samples)
        slowest = _between(draw, 2, 1000)
        uplinks = draw.sample([slowest, *(_between(draw, slowest, 1000) for _ in range(members - 1))], members)
        job = Job(
            mbits=[(up, min(1000, max(2, up * draw.choice((1, 1, 1, 10, 10, 0.5))))) for up in uplinks],
            parameters=round(_between(draw, 1e6, 250e6)),
            rounds=draw.choice((2, 3, 6)),
            seconds=[round(pace * each, 1) for each in samples],
            terms={"averaging": averaging, "forwarding": forwards},
            samples=samples,
            step=STEP,
            seed=seed,
            edges=edges,
        )
        if _transfer_seconds(job) < least_transfer or (forwards and len(edges) == math.comb(members, 2)):
            continue
        links = _COST_OF_EDGE * len(edges) if _settles(job) else math.comb(members, 2)
        cost = links * (_duration(job) + job.rounds * _SUM_SECONDS)
        if draw.random() < (budget / cost) ** 3 and not topology_faults(job.charter()):
            troubles = draw.choices(("resets", "outage", "partition", "restart"), k=draw.choice((0, 0, 1, 1, 1, 2, 3)))
            faults = [fault for trouble in troubles for fault in _draw_faults(draw, job, trouble)]
            if forwards and draw.random() < 0.7:
                faults.append(_draw_bad_forwarder(draw, job))
            return replace(job, faults=faults)


def _settles(job: Job) -> bool:
    return "edges" in job.terms["averaging"] and not job.terms.get("forwarding")


def _network(job: Job) -> nx.Graph:
    """Return who can dial whom, by place."""
    if not job.edges:
        return nx.complete_graph(len(job.mbits))
    return nx.relabel_nodes(nx.from_edgelist(job.edges), ascii_lowercase.index)


def _behind(job: Job, absent: Iterable[int]) -> frozenset[int]:
    """Return the members that depend on these: all that are not in a connected majority without them."""
    parts = list(nx.connected_components(nx.restricted_view(_network(job), absent, ())))
    return frozenset(who for part in parts for who in part if len(parts) > 1 and 2 * len(part) <= len(job.mbits))


def _between(draw: random.Random, low: float, high: float) -> float:
    """Draw a number whose logarithm is uniform."""
    return round(low * (high / low) ** draw.random(), 1)


def _connected_graph(draw: random.Random, members: int) -> list[tuple[str, ...]]:
    """Draw a tree, and further edges."""
    names = draw.sample(ascii_lowercase[:members], members)
    edges = [(name, draw.choice(names[:place])) for place, name in enumerate(names) if place]
    density = draw.uniform(0, 0.7)
    edges += [pair for pair in combinations(names, 2) if draw.random() < density]
    return sorted({tuple(sorted(edge)) for edge in edges})


def _transfer_seconds(job: Job) -> float:
    """Return how long one model takes on the thinnest link."""
    return 4 * job.parameters / (np.min(job.mbits).item() * MBIT)


def _duration(job: Job) -> float:
    """Return roughly how long a job takes without faults."""
    exchanges = job.rounds + (_SETTLING_ROUNDS if _settles(job) else 0)
    return job.rounds * np.max(job.seconds).item() + 2 * exchanges * _transfer_seconds(job)


def _draw_faults(draw: random.Random, job: Job, kind: str) -> list[Fault]:
    members = len(job.mbits)
    who = draw.randrange(members)
    at = round(draw.uniform(1, _duration(job)), 1)
    seconds = round(draw.uniform(1, MINUTE - 1) if draw.random() < 0.7 else draw.uniform(MINUTE, 5 * MINUTE), 1)
    if kind == "resets":
        # A payload starts again after a reset, so the time between two must suffice for one to each member.
        period = max(draw.choice((MINUTE, 5 * MINUTE)), 2 * members * _transfer_seconds(job))
        return [Reset(round(each, 1), who) for each in np.arange(at % period, _duration(job), period).tolist()]
    if kind == "outage":
        return [Outage(at, at + seconds, (who,))]
    if kind == "restart":
        return [Crash(at, who, seconds, silent=draw.random() < 0.3)]
    side = tuple(sorted(draw.sample(range(members), members // 2)))
    return [draw.choice((Outage(at, at + seconds, side), Partition(at, at + seconds, (side,), silent=False)))]


def _draw_bad_forwarder(draw: random.Random, job: Job) -> Fault:
    """Let a member on a shortest path die, throttle or tamper; often for good, if the others can do without it."""
    who = draw.choice([who for who, share in nx.betweenness_centrality(_network(job)).items() if share])
    at = round(draw.uniform(1, _duration(job)), 1)
    is_for_good = not _behind(job, [who]) and draw.random() < 0.7
    seconds = math.inf if is_for_good else _between(draw, 10, 5 * MINUTE)
    rate = _between(draw, 0.1, 10) * MBIT * WORDS / job.parameters
    faults: list[Fault] = [
        Crash(at, who, None if is_for_good else seconds, silent=draw.random() < 0.5),
        Throttle(at, at + seconds, who, rate),
        Tamper(at, at + seconds, who, draw.choice(("refuse", "swallow", "corrupt"))),
    ]
    return draw.choices(faults, (2, 1, 3))[0]


# Checking


def different_models(run: Run) -> Iterator[str]:
    """Check 1: the models must have the same bits."""
    sure = [run.network.peers[who] for who, end in run.ends.items() if end.outcome == "done" and not end.reason]
    if len({host.last_model.tobytes() for host in sure}) > 1:
        yield f"{', '.join(host.name for host in sure)} end done without a warning, and have different models"


class _Absence(NamedTuple):
    """Who was away, when each of the faults began, and until when it may have taken to dial again."""

    members: frozenset[int]
    starts: tuple[float, ...]
    until: float

    @property
    def is_long(self) -> bool:
        return self.until - self.starts[0] >= MINUTE + LONGEST_PAUSE


def _absences(job: Job) -> list[_Absence]:
    """Return the absences. Those that overlap are one, and a reset is none."""
    absences: list[_Absence] = []
    for fault in sorted(job.faults, key=lambda fault: fault.at):
        match fault:
            case Outage(at, until, members) | Partition(at, until, (members,)):
                absence = _Absence(frozenset(members), (at,), until + LONGEST_PAUSE)
            case Crash(at, who, seconds):
                absence = _Absence(frozenset([who]), (at,), at + (seconds or math.inf) + LONGEST_PAUSE)
            case Throttle(at, until, who) | Tamper(at, until, who) if _behind(job, [who]):
                absence = _Absence(frozenset([who]), (at,), until + LONGEST_PAUSE)
            case _:
                continue
        if absences and fault.at < absences[-1].until:
            last = absences.pop()
            absence = _Absence(last.members | absence.members, (*last.starts, fault.at), max(last.until, absence.until))
        absences.append(absence)
    if not job.terms.get("forwarding"):
        return absences
    return [each._replace(members=each.members | _behind(job, each.members)) for each in absences]


def _sums(run: Run) -> Iterator[tuple[int, Sequence[int], list[int]]]:
    """Yield each sum's round, its members, and those that it lacks. Neighbors that exchange models count as a sum."""
    plan = run.plan
    masked_rounds = plan.rounds if run.charter.averaging.masks == "on" else 0
    ended = {key: event for key, (_, event) in run.rounds.items()}
    full = {key for key, event in ended.items() if event.outcome == "full"}
    heard = {(who, round, plan.names.index(name)) for (who, round), event in ended.items() for name in event.heard}
    for round in range(masked_rounds):
        for group in plan.groups(Round(round)):
            yield round, group, [who for who in group if (who, round) not in full]
    for pair in () if plan.is_group(plan.rounds) else plan.graph.edges:
        # One of two neighbors may have settled a round earlier.
        last = min(max((round for member, round in ended if member == who), default=0) for who in pair)
        for round in range(masked_rounds, max(plan.rounds, last + 1)):
            yield round, pair, [who for who, other in (pair, pair[::-1]) if (other, round, who) not in heard]


def _first_uploads(run: Run) -> dict[tuple[int, int], float]:
    """Return, by member and round, when it began to send its update."""
    began: dict[tuple[int, int], float] = {}
    for step in run.network.log:
        for effect in step.effects if isinstance(step, StepEntry) else ():
            match effect:
                case SendBulk(message=Update(round=round) | Chunk(round=round, part=Part.UPLOAD)):
                    began.setdefault((step.place, round), step.at)
    return began


def missed_sums(run: Run) -> Iterator[str]:
    """Check 2. An absence excuses a sum of the absent member that it interrupts, and a long one the whole round."""
    absences = _absences(run.job)
    uploads = _first_uploads(run)
    for round, members, lacking in _sums(run):
        if not lacking:
            continue
        ends = {key: at for key, (at, _) in run.rounds.items() if key[0] in members}
        round_began = min((at for (_, number), at in ends.items() if number == round - 1), default=0.0)
        sum_began = min(uploads.get((who, round), math.inf) for who in members)
        # A member that skips the round has left it at the latest when it ends a later one.
        ended = max(
            min((at for (member, number), at in ends.items() if member == who and number >= round), default=math.inf)
            for who in members
        )
        is_excused = any(
            at <= ended and (round_began <= each.until if each.is_long else sum_began <= at)
            for each in absences
            if not each.members.isdisjoint(members)
            for at in each.starts
        )
        if not is_excused:
            names = run.plan.names
            yield f"round {round} of {''.join(names[who] for who in members)} lacks {names[lacking[0]]}"


def design_traffic(run: Run, who: int) -> float:
    """Return the models that a member sends by design; see docs/design/protocol.md."""
    plan = run.plan
    masked_rounds = plan.rounds if run.charter.averaging.masks == "on" else 0
    models = 0.0
    for terms in (terms for round in range(masked_rounds) for terms in plan.all_terms(Round(round))):
        if who not in terms.group:
            continue
        if terms.center is None:
            models += 2 - 1 / len(terms.group)
        else:
            models += len(terms.group) if who == terms.center else 1
    if _settles(run.job):
        models += plan.graph.degree[who] * sum(member == who and round >= masked_rounds for member, round in run.rounds)
    return models


def excess_traffic(run: Run) -> Iterator[str]:
    """Check 3."""
    for who, name in enumerate(run.plan.names):
        if not run.job.faults and run.models_sent(who) > SPARE_TRAFFIC * design_traffic(run, who):
            yield f"{name} sends {run.models_sent(who):.2f} models, and the design has {design_traffic(run, who):.2f}"


def lost_opened_join(run: Run) -> bool:
    """Return whether an absence began in a join that was then unmasked in vain. Such a join must not be repeated."""
    if not any("begun to unmask" in end.reason for end in run.ends.values()):
        return False
    began = min(at for (_, round), at in _first_uploads(run).items() if round >= run.plan.first_of_all)
    return any(began <= at <= run.network.now for each in _absences(run.job) for at in each.starts)


def unfinished(run: Run) -> Iterator[str]:
    """Check the invariants, and that all end.

    A member that was away or cut off while others ended waits in vain here. A real one learns the end from the ledger.
    """
    hosts = run.network.peers
    done = {who for who, end in run.ends.items() if end.outcome == "done"}
    first_end = min((hosts[who].events[-1][0] for who in done), default=math.inf)
    away = [each.members for each in _absences(run.job) if each.is_long and each.until >= first_end]
    missed_end = {who for members in away for who in members | _behind(run.job, members)}
    gave_up = tuple(f"{hosts[who].name} ends, " for who in missed_end if "did not come back" in run.failure)
    if run.failure and "after the last fault" not in run.failure and not run.failure.startswith(gave_up):
        yield run.failure
    if lost_opened_join(run):
        return
    for who in sorted(set(range(len(hosts))) - done - missed_end):
        yield f"{hosts[who].name} does not end done: {run.ends.get(who) or run.failure}"


def run_job(job: Job) -> Run:
    """Run a job under the invariants that hold for any model, with the log that the checks need."""
    checks = [SpentOnce(), HonestUnharmed(job.charter().roster(), liars=())]
    settle_rounds = job.charter().averaging.settle_rounds if "edges" in job.terms["averaging"] else 0
    patience = 30 * MINUTE + 4 * _duration(job) + settle_rounds * len(job.mbits) * _transfer_seconds(job)
    return Run(job, patience, checks, log=True)


def broken_promises(run: Run) -> list[str]:
    """Return the first finding of each check that fails."""
    findings = [next(check(run), "") for check in (unfinished, different_models, missed_sums, excess_traffic)]
    return [each for each in findings if each]


def check_seed(seed: int, budget: float = BUDGET) -> list[str]:
    return broken_promises(run_job(draw_job(seed, budget)))


def soak(seeds: range, budget: float = BUDGET, processes: int | None = None) -> int:
    """Print the runs that break a promise, and return their number."""
    failed = 0
    with worker_pool(processes) as pool:
        for seed, findings in zip(seeds, pool.map(partial(check_seed, budget=budget), seeds), strict=True):
            if findings:
                failed += 1
                print(f"seed {seed}: {'; '.join(findings)}", flush=True)
    return failed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--runs", type=int, default=500, help="with 1, the job and its rounds are printed")
    parser.add_argument("--budget", type=float, default=BUDGET, help="more draws more large models on thin links")
    parser.add_argument("--processes", type=int, help="by default, one for each core")
    options = parser.parse_args()
    if options.runs == 1:
        run = run_job(draw_job(options.seed, options.budget))
        print(run.job, run, *broken_promises(run), sep="\n")
        return 1 if broken_promises(run) else 0
    failed = soak(range(options.seed, options.seed + options.runs), options.budget, options.processes)
    print(f"{options.runs} runs, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())

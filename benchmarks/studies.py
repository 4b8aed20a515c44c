"""The cost of studies, as ratios of processor times in one run: a sum, a logistic regression, and trees.

    python benchmarks/studies.py            # the sizes of the targets; about seven minutes
    python benchmarks/studies.py --scale 10 # a tenth of the rows and trees

Four members run in this process, so a study's time is that of all members together. The accuracy of trees is measured
on the tables of `real_tables.py`, which says how to install them.
"""

import argparse
import os
import time
import tracemalloc
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
import statsmodels.api as sm
from addons import hidden_trees
from harness.calibration import report
from threadpoolctl import threadpool_limits

from p2pfl import studies
from p2pfl.core.ids import PeerId
from p2pfl.crypto.suite import suite
from p2pfl.gossip.exact_sum.machine import StudyMachine
from p2pfl.gossip.exact_sum.party import Party
from p2pfl.mpc.study import StudyMember, SumRequest, Sums
from p2pfl.simulation.faults import Schedule
from p2pfl.simulation.simnet import Conditions, Network, PeerSpec
from p2pfl.simulation.standard import Case, standard_network
from p2pfl.studies.rehearsal import rehearse_rows
from p2pfl.studies.rows import Column, category

MEMBERS, NUMBERS, DELAY = 4, 100, 0.02
DEPTHS = {4: 6, 6: 8}
"""The depths of trees, each with the most processor time against XGBoost's."""
PARTS = ("sums", "trees", "accuracy", "growth")


def seconds(work: Callable[[], object], repeats: int = 3) -> float:
    """Return the least processor time."""
    times = []
    for _ in range(repeats):
        began = time.process_time()
        work()
        times.append(time.process_time() - began)
    return min(times)


def run_sums(count: int) -> float:
    """Add up 100 reals so many times in the simulated network, and return the virtual time."""
    names, values = {PeerId(f"peer-{at}"): f"m{at}" for at in range(MEMBERS)}, np.linspace(1, 2, NUMBERS)

    def study(_: StudyMember) -> Sums[bytes]:
        for _ in range(count):
            yield SumRequest("sum", values)
        return b""

    def build(me: PeerId, _: object) -> StudyMachine:
        return StudyMachine(Party(bytes(32), me, names), suite("aes"), study, os.urandom)

    specs = [PeerSpec(me, name, partial(build, me), None, tuple(names.keys() - {me})) for me, name in names.items()]
    network = Network(specs, conditions=Conditions(latency=DELAY, spread=0.0, bandwidth=1e9))
    network.run(1000)
    return network.now


def run_rounds(count: int) -> None:
    """Average 100 numbers so many times. The simulated signatures are cheaper than real ones."""
    network = standard_network(Case(0, faults=Schedule(), peers=MEMBERS, rounds=count, words=NUMBERS), strict=False)
    network._machines.checks = ()  # They are no part of a round.
    network.run(1000)


def one_sum() -> dict[str, float]:
    """Differences between a long and a short run leave out the start and the end."""
    runs = partial(run_sums, 120), partial(run_sums, 20), partial(run_rounds, 5), partial(run_rounds, 1)
    least = np.min([[seconds(each, 1) for each in runs] for _ in range(5)], 0).tolist()  # in turns, under equal load
    own, whole = (least[0] - least[1]) / 100 / MEMBERS, (least[2] - least[3]) / 4 / MEMBERS
    return {"sum_ms": 1e3 * own, "round_ms": 1e3 * whole, "delays": (run_sums(120) - run_sums(20)) / 100 / DELAY}


def table(rows: int, columns: int) -> tuple[Any, Any, dict[str, Any]]:
    """Return made-up x [columns, rows], labels, and the same as the members' rows."""
    draw = np.random.default_rng(0)
    x = draw.standard_normal((columns, rows))
    y = (draw.logistic(size=rows) < np.linspace(-1, 1, columns) @ x / 2 + x[0] * x[1] / 2).astype(float)
    members = {}
    for at, (own, labels) in enumerate(zip(np.array_split(x, MEMBERS, 1), np.array_split(y, MEMBERS), strict=True)):
        members[f"m{at}"] = {f"x{n}": Column(f"x{n}", values) for n, values in enumerate(own)}
        members[f"m{at}"]["y"] = Column("y", labels, category("01"))
    return x, y, members


def logistic(columns: int) -> studies.Regression:
    return studies.Regression(f"y ~ {' + '.join(f'x{at}' for at in range(columns))}", family="logistic")


def regression(rows: int) -> dict[str, float]:
    x, y, members = table(rows, 20)
    ours = seconds(partial(rehearse_rows, logistic(20), members))
    return {"regression_s": ours, "statsmodels_s": seconds(lambda: sm.Logit(y, sm.add_constant(x.T)).fit(disp=0).bse)}


def trees(rows: int, count: int) -> dict[str, float]:
    """Return the cost of whole jobs on real shares, and XGBoost's. Both include the bins."""
    x, y, members = table(rows, 50)
    pooled = np.ascontiguousarray(x.T, np.float32)
    figures = {}
    for depth in DEPTHS:
        columns = [f"x{at}" for at in range(len(x))]
        study = studies.Trees(target="y", columns=columns, trees=count, depth=depth, rate=hidden_trees.RATE)
        xgboost_seconds = seconds(partial(hidden_trees.pooled_xgboost, study, pooled, y, 2), 2)
        cost = hidden_trees.cost(study, members) | {"xgboost seconds": xgboost_seconds}
        figures |= {f"depth {depth}: {name}": value for name, value in cost.items()}
    return figures


def accuracy_of_trees(names: Sequence[str], count: int, splits: int) -> dict[str, dict[str, float]]:
    """Return `hidden_trees.accuracy` for these real tables."""
    import real_tables  # noqa: PLC0415 - it loads torch

    figures = {}
    for name in names:
        read, target = real_tables.TABLES[name]
        figures[name] = hidden_trees.accuracy(read(), target, count, splits)
        print(f"{name:12}", *(f"{what} {value:.4f};" for what, value in figures[name].items()))
    return figures


def growth(rows: int) -> dict[str, float]:
    """By how much ten times the rows multiply a study's time and its peak of memory."""
    names, found = [f"x{at}" for at in range(10)], {}
    chosen = studies.Describe(columns=names), logistic(10), studies.Trees(target="y", columns=names, trees=5)
    for study in (*chosen, studies.Scorecard(target="y", columns=names)):
        costs = []
        for size in (rows // 10, rows):
            work = partial(rehearse_rows, study, table(size, 10)[2])
            used = seconds(work, 2)
            tracemalloc.start()
            work()
            costs.append((used, tracemalloc.get_traced_memory()[1]))
            tracemalloc.stop()
        found[f"{study.kind}_time"], found[f"{study.kind}_memory"] = np.divide(costs[1], costs[0]).tolist()
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--scale", type=int, default=1, help="divide the numbers of rows and of trees by this")
    parser.add_argument("--only", choices=PARTS, nargs="+", default=PARTS, help="these parts")
    parser.add_argument("--tables", nargs="+", default=hidden_trees.REAL_TABLES, help="for the accuracy of trees")
    parser.add_argument("--splits", type=int, default=10, help="how often each of these is divided")
    given = parser.parse_args()
    if given.splits < 2:
        parser.error("a standard error needs --splits 2 or more")
    scale, tree_count = given.scale, max(100 // given.scale, 2)
    figures: dict[str, Any] = {}
    limits = {}  # Each is a value and its limit.
    with threadpool_limits(1):
        if "sums" in given.only:
            figures |= one_sum() | regression(250_000 // scale)
            limits["delays of a sum"] = round(figures["delays"], 2), 1
            limits["sum / round"] = figures["sum_ms"] / figures["round_ms"], 1 / 30
            limits["regression / statsmodels"] = figures["regression_s"] / figures["statsmodels_s"], 1.5
        if "trees" in given.only:
            figures |= trees(100_000 // scale, tree_count)
            for depth, limit in DEPTHS.items():
                ratio = figures[f"depth {depth}: seconds"] / figures[f"depth {depth}: xgboost seconds"]
                limits[f"trees of depth {depth} / XGBoost"] = ratio, limit
            limits["delays of a step of trees"] = figures["depth 4: delays a step"], 65
        if "accuracy" in given.only:
            figures["accuracy"] = accuracy_of_trees(given.tables, tree_count, given.splits)
            for name, of_table in figures["accuracy"].items():
                if "auc" in of_table:
                    limits[f"trees' AUC below XGBoost's, {name}"] = of_table["auc below xgboost"], 0.005
                else:
                    limits[f"trees' loss / XGBoost's, {name}"] = of_table["loss to xgboost"], 1.02
        if "growth" in given.only:
            figures |= (grown := growth(250_000 // scale))
            for cost in ("time", "memory"):
                limits[f"{cost} for ten times the rows"] = max(grown[name] for name in grown if cost in name), 10
    for name, (value, limit) in limits.items():
        print(f"{name:42}{value:8.3f}  at most {limit:.3g}")
    targets = {
        name: {"value": value, "target": limit, "met": value <= limit} for name, (value, limit) in limits.items()
    }
    report("studies", figures, targets, scale=scale)


if __name__ == "__main__":
    main()

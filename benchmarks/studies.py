"""The cost of studies, as ratios of processor times in one run: a sum, a logistic regression, and a tree.

    python benchmarks/studies.py            # the sizes of the targets; about a minute, and 1.5 GB
    python benchmarks/studies.py --scale 10 # a tenth of the rows

Four members run in this process, so a study's time is that of all members together.
"""

import argparse
import os
import time
import tracemalloc
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import statsmodels.api as sm
import xgboost
from calibration import report
from threadpoolctl import threadpool_limits

from p2pfl import studies
from p2pfl.core.ids import PeerId
from p2pfl.core.study import StudyMember, SumRequest, Sums
from p2pfl.crypto.suite import suite
from p2pfl.gossip.study.machine import Party, StudyMachine
from p2pfl.simulation.faults import Schedule
from p2pfl.simulation.simnet import Conditions, Network, PeerSpec
from p2pfl.simulation.standard import Case, standard_network
from p2pfl.studies.boosting import bins
from p2pfl.studies.rehearsal import rehearse_rows
from p2pfl.studies.rows import Column, category

MEMBERS, NUMBERS, DELAY = 4, 100, 0.02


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
    network._checks = ()  # They are no part of a round.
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


def trees(rows: int) -> dict[str, float]:
    """Return the median time of one tree, without the binning before the first."""
    x, y, members = table(rows, 30)

    def ours(count: int) -> float:
        marks: list[float] = []
        study = studies.Trees(target="y", columns=[f"x{at}" for at in range(30)], trees=count, depth=6, rate=0.1)
        rehearse_rows(study, members, lambda _, __, total: marks.extend([time.process_time()] * bool(total)))
        return float(np.median(np.diff(marks)))

    data = xgboost.QuantileDMatrix(x.T.astype(np.float32), y, max_bin=64, nthread=1)
    settings = {"objective": "binary:logistic", "max_depth": 6, "eta": 0.1, "max_bin": 64, "nthread": 1}
    booster = xgboost.Booster(settings, [data])
    found = {"xgboost_s": float(np.median([seconds(partial(booster.update, data, at), 1) for at in range(7)]))}
    if (compiled := bins.compiled) is not None:
        found["tree_compiled_s"] = ours(7)
    bins.compiled = None
    found["tree_numpy_s"] = ours(3)
    bins.compiled = compiled
    return found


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
    parser.add_argument("--scale", type=int, default=1, help="divide the numbers of rows by this")
    scale = parser.parse_args().scale
    with threadpool_limits(1):
        found, grown = one_sum() | regression(250_000 // scale) | trees(1_000_000 // scale), growth(250_000 // scale)
    limits = {
        "delays of a sum": (round(found["delays"], 2), 1),
        "sum / round": (found["sum_ms"] / found["round_ms"], 1 / 30),
        "regression / statsmodels": (found["regression_s"] / found["statsmodels_s"], 1.5),
        "tree without the compiled loop / XGBoost": (found["tree_numpy_s"] / found["xgboost_s"], 8),
        "time for ten times the rows": (max(value for name, value in grown.items() if "time" in name), 10),
        "memory for ten times the rows": (max(value for name, value in grown.items() if "memory" in name), 10),
    }
    if "tree_compiled_s" in found:
        limits["tree / XGBoost"] = found["tree_compiled_s"] / found["xgboost_s"], 2
    for name, (value, limit) in limits.items():
        print(f"{name:42}{value:8.3f}  at most {limit:.3g}")
    targets = {
        name: {"value": value, "target": limit, "met": value <= limit} for name, (value, limit) in limits.items()
    }
    report("studies", found | grown, targets, scale=scale)


if __name__ == "__main__":
    main()

"""Measures how much longer a round takes when a member dies.

    python benchmarks/deaths.py

Eight peers form one masked group on the simulated network, and one of them dies in round 1. Times are virtual, so they
do not depend on the machine.
"""

import statistics

from harness.calibration import report

from p2pfl.simulation.faults import Schedule
from p2pfl.simulation.matrix import PATIENCE, MatrixDirector, Plan, Strike
from p2pfl.simulation.standard import Case, standard_network

MEMBERS, SEEDS = 8, 3
DEATHS = {"nobody dies": "", "before its upload": "Uploading", "before its vote": "Vote", "before its sum": "Result"}


def seconds(stage: str, seed: int) -> float:
    """Return how long round 1 takes its slowest member, if another one dies before this stage."""
    strikes = (Strike(stage, "before", "anybody", seed, "killed", 0.0, 0.0, silent=False),) if stage else ()
    case = Case(seed, "none", Schedule(), MEMBERS, MEMBERS, 2)
    director = MatrixDirector(Plan(seed, MEMBERS, 1, strikes), case)
    standard_network(case, strict=False, director=director).run(PATIENCE)
    ended = [record for each in director.witness.records.values() for record, _ in each if record.round == 1]
    if [record.outcome for record in ended] != ["full"] * (MEMBERS - len(strikes)):
        raise SystemExit(f"seed {seed}, stage {stage}: the round is not full for exactly the living members")
    return max(record.seconds for record in ended)


def main() -> None:
    """Measure each kind of death."""
    figures = {name: statistics.median(seconds(stage, seed) for seed in range(SEEDS)) for name, stage in DEATHS.items()}
    for name, median in figures.items():
        print(f"{name:20} {median:4.1f} s")
    report("deaths", figures, {})


if __name__ == "__main__":
    main()

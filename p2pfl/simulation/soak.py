"""Runs the standard network under random faults, seed after seed. Cases that fail are simplified and saved.

make soak                 until interrupted, or for SOAK_SECONDS, on all cores
p2pfl replay FILE         runs a saved case again
"""

import argparse
import math
import os
import random
import re
import signal
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from dataclasses import dataclass, replace
from multiprocessing import get_context
from pathlib import Path
from typing import Any

from p2pfl.simulation.case import HORIZON, decode_case, encode_case
from p2pfl.simulation.case_plans import plans_of
from p2pfl.simulation.chance import stream
from p2pfl.simulation.faults import Schedule
from p2pfl.simulation.generations import RELEASES
from p2pfl.simulation.halved import HALVED
from p2pfl.simulation.invariants import InvariantViolated
from p2pfl.simulation.mixes import MIXES
from p2pfl.simulation.progress import verify_progress
from p2pfl.simulation.shrink import shrink
from p2pfl.simulation.standard import Case, standard_network

__all__ = [
    "HORIZON",
    "Case",
    "Failure",
    "decode_case",
    "encode_case",
    "keep",
    "main",
    "plans_of",
    "run_case",
    "run_cases",
    "run_seeds",
    "shrink_case",
    "soak",
    "standard_network",
    "worker_pool",
]

PATIENCE = 400.0
"""Virtual seconds after the last fault within which a run has to finish: several times the slowest seen."""
BATCH = 8
"""Runs that a process makes before it reports."""
NETWORKS: tuple[dict[str, Any], ...] = (
    *({"group": 4}, {"group": 8}, {"peers": 3}, {"peers": 4, "noise": 1.0, "clip_norm": 1.0}),
    *({"group": 8, "bits": 16}, {"weighted": True}, {"masked": False}),
    *({"topology": "ring"}, {"topology": "ring", "peers": 5}, {"topology": "torus", "peers": 12}),
    {"topology": "exponential", "peers": 13},
    *({**HALVED, "peers": 4}, {**HALVED, "peers": 6, "weighted": True}),
)
"""Fields of `Case` that `soak` takes in turn."""
OLDER_TERMS: tuple[dict[str, Any], ...] = (
    *({"release": release} for release in RELEASES[:-1]),
    {"release": "0.5.0", "reconnect": True},  # as in a consortium without forwarding, whose graphs settle
)
"""Fields of `Case` for the terms that stored charters have."""
OLDER_SHARE = 0.15
REGRESSIONS = Path("tests/simulation/regressions")


# One case


def run_case(case: Case) -> str:
    """Run a case. Return what went wrong in one line, or an empty string."""
    try:
        network = standard_network(case)
        network.run(PATIENCE)
        verify_progress(network, plans_of(case).rounds[0], has_rate_0=case.halved)
    except InvariantViolated as violated:
        return violated.reason
    return ""


def shrink_case(case: Case, reason: str) -> Case:
    """Return the case with as few faults as possible that still violates the same rule as `reason` does."""

    def fails(schedule: Schedule) -> bool:
        return _rule(run_case(replace(case, faults=schedule))) == _rule(reason)

    smaller = replace(case, faults=shrink(case.schedule(), fails))
    return replace(smaller, says=run_case(smaller))


def _rule(reason: str) -> str:
    """Return the part of a reason that does not depend on the peer, the time and the number of failures."""
    without_numbers = re.sub(r"\bm?[0-9][0-9.]*", "#", reason)  # also without names of peers, such as m3
    return re.sub(r"(#, )*# (has|have) ", "# has ", without_numbers)  # "#, # have" becomes "# has"


# Many cases


@dataclass(frozen=True, slots=True)
class Failure:
    """A case that went wrong."""

    case: Case
    reason: str

    def command(self) -> str:
        """Return the command that replays it."""
        usual = Case(0)
        options = [
            f" --{name} {value}"
            for name in ("group", "peers", "topology", "bits", "noise")
            if (value := getattr(self.case, name)) != getattr(usual, name)
        ]
        if not self.case.masked:
            options.append(" --no-masks")
        if self.case.weighted:
            options.append(" --weighted")
        if self.case.halved:
            options.append(" --halved")
        if self.case.waits:
            options.append(" --waits")
        if self.case.reconnect:
            options.append(" --reconnect")
        if self.case.last_sum:
            options.append(" --last-sum")
        options.append(f" --release {self.case.release}")
        return f"p2pfl replay --seed {self.case.seed} --mix {self.case.mix}{''.join(options)}"


def run_cases(cases: Sequence[Case]) -> list[Failure]:
    """Run cases one after the other. Return those that went wrong."""
    return [Failure(case, reason) for case in cases if (reason := run_case(case))]


def run_seeds(seeds: range, mix: str = "standard", processes: int | None = None, **network: Any) -> list[Failure]:
    """Run the standard network with each seed, in parallel. Return the cases that went wrong.

    Args:
        seeds: the seeds.
        mix: how the faults are drawn.
        processes: the number of processes; by default one for each core.
        network: other fields of `Case`.
    """
    cases = [Case(seed, mix, **network) for seed in seeds]
    with worker_pool(processes) as pool:
        reasons = list(pool.map(run_case, cases))
    return [Failure(case, reason) for case, reason in zip(cases, reasons, strict=True) if reason]


def worker_pool(processes: int | None = None) -> ProcessPoolExecutor:
    """Return a pool of processes, by default one for each core. Ctrl-C reaches only this process, which ends them."""
    ignored = (signal.SIGINT, signal.SIG_IGN)
    return ProcessPoolExecutor(processes, get_context("spawn"), initializer=signal.signal, initargs=ignored)


def _draw_case(seed: int, mix: str) -> Case:
    draw = stream(seed, f"terms/{mix}")
    terms = draw.choice(OLDER_TERMS) if draw.random() < OLDER_SHARE else {}
    return Case(seed, mix, **NETWORKS[seed % len(NETWORKS)], **terms)


def soak(seconds: float, folder: Path, say: Callable[[str], None], *, seed: int, mixes: Sequence[str]) -> int:
    """Run seeds until the time is over or Ctrl-C is pressed. Simplify and save what fails. Return how many cases did.

    Args:
        seconds: of real time; 0 for no limit.
        folder: where failed cases are saved.
        say: prints a line.
        seed: the first seed.
        mixes: each seed is run with each of these mixes of faults.
    """
    ends = time.monotonic() + seconds if seconds else math.inf
    seeds_per_batch = max(1, BATCH // len(mixes))
    done = 0
    failed = 0
    with worker_pool() as pool:
        running: set[Future[list[Failure]]] = set()
        try:
            while time.monotonic() < ends:
                while len(running) < 2 * (os.cpu_count() or 1):
                    seeds = range(seed, seed + seeds_per_batch)
                    cases = [_draw_case(each, mix) for each in seeds for mix in mixes]
                    seed = seeds.stop
                    running.add(pool.submit(run_cases, cases))
                finished, running = wait(running, return_when=FIRST_COMPLETED)
                for future in finished:
                    failures = future.result()
                    done += seeds_per_batch * len(mixes)
                    failed += len(failures)
                    for failure in failures:
                        keep(failure, folder, say)
        except KeyboardInterrupt:
            pass
        pool.shutdown(cancel_futures=True)
    say(f"{done} runs, {failed} failed")
    return failed


def keep(failure: Failure, folder: Path, say: Callable[[str], None]) -> None:
    """Simplify a failed case, save it in a file, and say how to replay it."""
    say(f"seed {failure.case.seed}, mix {failure.case.mix}: {failure.reason}")
    say(f"  again: {failure.command()}")
    smaller = shrink_case(failure.case, failure.reason)
    path = folder / f"{smaller.mix}-{smaller.seed}.json"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(encode_case(smaller))
    count = len(smaller.schedule().faults)
    say(f"  with {count} of {len(failure.case.schedule().faults)} faults: p2pfl replay {path}")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run `soak` from the command line. Return 1 if a case went wrong, else 0."""
    parser = argparse.ArgumentParser(description="Run the simulated network under random faults, seed after seed.")
    parser.add_argument("--seconds", type=float, default=0.0, help="of real time; 0: until interrupted")
    parser.add_argument("--seed", type=int, help="the first seed; by default random")
    parser.add_argument("--mix", choices=list(MIXES), action="append", help="repeatable; by default all")
    parser.add_argument("--keep", type=Path, default=REGRESSIONS, help="the folder for cases that fail")
    options = parser.parse_args(arguments)
    seed = random.SystemRandom().randrange(2**31) if options.seed is None else options.seed
    mixes = options.mix or list(MIXES)

    def say(text: str) -> None:
        sys.stdout.write(text + "\n")
        sys.stdout.flush()

    say(f"from seed {seed} on, under {' and '.join(mixes)}")
    return 1 if soak(options.seconds, options.keep, say, seed=seed, mixes=mixes) else 0


if __name__ == "__main__":
    sys.exit(main())

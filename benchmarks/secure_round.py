"""Measures what masks cost: the time, processor time, traffic and memory of a group's round, with and without masks.

    python benchmarks/secure_round.py [--parameters 0.1 1 25] [--rounds 4] [--only REGEX ...] [--against FOLDER]

Each row runs whole peers (`measured_peers.py`): processes that connect over libp2p on the loopback interface, average,
and write checkpoints. Only the training is replaced by a given vector. All peers share two cores. The first round is
not counted. The columns:

* seconds: from when the last peer has its vector until the last peer has the average, without the checkpoint;
* CPU: processor time of a peer in the best round, the mean over the peers;
* `secure`: the part of it for masking, unmasking and commitments;
* `check`: the part of it for the check of the sums;
* bytes: those written to sockets.

Rows of four peers on loopback run twice: once for the memory, and once for the time, because sampling the memory slows
a round. The line of JSON also has the processor time of decoding and of the protocol machine.

With dropouts, two of eight peers are killed in the second round, after they uploaded and before they acknowledged. For
links of 1 Gbit/s, each peer has a network namespace. `veth` connects it to a bridge, with `tc tbf` at both ends.

`--against` names a folder with the source of another release. Its masked rounds on loopback run after ours.

hivemind is optional. It needs other versions of some packages than p2pfl, so install it in an environment of its own,
and set P2PFL_HIVEMIND_PYTHON to the Python there.
"""

import argparse
import json
import os
import re
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from harness.calibration import report
from protocol.measured_peers import KILL_ROUND, UPDATE, VICTIMS, Case, CaseFailed, RoundCost, ring_bits, run_case
from round import run_demo

from p2pfl.crypto.loops import compiled
from p2pfl.trial.signals import interrupted_by_signals

MILLION = 1_000_000
LARGEST = 25.0
CORES = 2
MEMBERS, FEW = 8, 4
HELPERS = Path(__file__).parent / "protocol"
HIVEMIND_PYTHON = os.environ.get("P2PFL_HIVEMIND_PYTHON", sys.executable)
HIVEMIND_BYTES, HIVEMIND_SECONDS = 100_000_000, 150.0
LINK_BYTES, BURST_BYTES = 125e6, 256 << 10
"""What a link of 1 Gbit/s carries in a second, and at once."""
MEMORY_EXTRA = 64 << 20
HEAD = """
    M peers             bits drops  links      best s median  CPU s secure  check  round sent/x chunk/x mem/x  rss/x"""


@dataclass(frozen=True)
class Row:
    """A case, and the cost of its counted rounds.

    Attributes:
        seconds: the time of each counted round.
        cpu: CPU seconds of a peer for averaging, in the best round.
        round_cpu: CPU seconds of a peer for the whole round, with the checkpoint and the answers to others.
        secure: the part of `cpu` for masking, unmasking and commitments.
        check: the part of `cpu` for the check of the sums.
        sent: the mean number of bytes that a peer writes to sockets in a round.
        chunks: the part of `sent` that is chunks.
        anonymous: the peak of a peer's anonymous memory while it averages, minus that of a process without vectors.
        resident: the same for all resident memory, with the pages of mapped files.
        parts: CPU seconds of a peer in the best round, by kind of work.
    """

    case: Case
    seconds: tuple[float, ...]
    cpu: float
    round_cpu: float
    secure: float
    check: float
    sent: float
    chunks: float
    anonymous: int
    resident: int
    parts: dict[str, float]

    @property
    def best(self) -> float:
        """The time of the best round."""
        return min(self.seconds)

    @property
    def median(self) -> float:
        """The time of the median round."""
        return statistics.median(self.seconds)


def summed(case: Case, peers: list[list[RoundCost]]) -> Row:
    """Combine the counted rounds of a case.

    Raises:
        CaseFailed: a counted round was not full, or a peer that was not killed was missing in it; or masks or links
            were not as the case says; or a peer did not get the average.
    """
    first = KILL_ROUND if case.dropouts else 1
    counted = [[rounds[number] for rounds in peers] for number in range(first, case.rounds)]
    others = case.members - 1 - case.dropouts
    for costs in counted:
        bad = [cost for cost in costs if cost.outcome != "full" or cost.heard != others]
        if bad:
            raise CaseFailed(f"round {bad[0].round} was {bad[0].outcome} with {bad[0].heard} others")
        if any(("hide" in cost.computed) != case.masks for cost in costs):
            raise CaseFailed(f"masks were not {'on' if case.masks else 'off'} in round {costs[0].round}")
        mean_given = np.mean([cost.given for cost in costs], axis=0)
        if not all(np.allclose(cost.adopted, mean_given, rtol=0, atol=UPDATE / 20) for cost in costs):
            raise CaseFailed(f"a peer did not get the average in round {costs[0].round}")
        # The peer that has its vector last must send all of its uploads before anybody has the average.
        last = max(costs, key=lambda cost: cost.trained)
        least = (last.payload["upload"] - BURST_BYTES) / LINK_BYTES
        if case.shaped and last.averaged - last.trained < least:
            raise CaseFailed(f"the links were faster than 1 Gbit/s in round {last.round}")

    def best(value: Callable[[RoundCost], float]) -> float:
        return min(statistics.mean(map(value, costs)) for costs in counted)

    def mean(value: Callable[[RoundCost], float]) -> float:
        return statistics.mean(value(cost) for costs in counted for cost in costs)

    kinds = sorted({kind for costs in counted for cost in costs for kind in cost.computed})
    parts = {kind: best(lambda cost, kind=kind: cost.computed.get(kind, 0.0)) for kind in kinds}
    return Row(
        case,
        tuple(max(c.averaged for c in costs) - max(c.trained for c in costs) for costs in counted),
        best(lambda cost: cost.cpu),
        best(lambda cost: cost.round_cpu),
        best(lambda cost: cost.secure_cpu),
        best(lambda cost: cost.check_cpu),
        mean(lambda cost: cost.sent),
        mean(lambda cost: sum(cost.payload.values())),
        max(cost.anonymous for costs in counted for cost in costs),
        max(cost.resident for costs in counted for cost in costs),
        parts | {"machine": best(lambda cost: cost.handled)},
    )


def name_of(case: Case) -> str:
    """Return a case's name among the figures."""
    bits = "" if case.bits is None or not case.masks else f"_{case.bits}_bits"
    shaped = "_1_gbit" if case.shaped else ""
    masks = "masked" if case.masks else "plain"
    parameters = f"{case.parameters / MILLION:g}m"
    return f"{parameters}_{case.members}_peers_{case.suite}_{masks}{bits}_{case.dropouts}_dropouts{shaped}"


def show(row: Row) -> None:
    """Print a line of the table."""
    case, size = row.case, row.case.vector_bytes
    what = f"{case.suite} {'masked' if case.masks else 'plain'}"
    bits = "" if case.bits is None or not case.masks else str(case.bits)
    links = "1 Gbit/s" if case.shaped else "loopback"
    print(
        f"{case.parameters / MILLION:>5g} {case.members:>5} {what:<11} {bits:>4} {case.dropouts:>5}  {links:<9}"
        f"{row.best:>8.3f}{row.median:>7.3f}{row.cpu:>7.3f}{row.secure:>7.3f}{row.check:>7.3f}{row.round_cpu:>7.3f}"
        f"{row.sent / size:>7.3f}{row.chunks / size:>8.3f}{row.anonymous / size:>6.2f}{row.resident / size:>7.2f}",
        flush=True,
    )


def cases(millions: Sequence[float], rounds: int, seconds: float) -> list[Case]:
    """Return the cases to measure, short vectors first."""
    found = []
    for parameters in [round(million * MILLION) for million in millions]:
        for dropouts in (0, len(VICTIMS)):
            for suite in ("aes", "sm4"):
                base = Case(parameters, MEMBERS, suite, masks=False, dropouts=dropouts, seconds=seconds)
                base = replace(base, rounds=KILL_ROUND + 1 if dropouts else rounds)
                found += [base, *(replace(base, masks=True, bits=bits) for bits in ring_bits())]
        few = Case(parameters, FEW, "aes", masks=False, rounds=rounds, seconds=seconds)
        for shaped in (False, True):
            kept = ring_bits() if shaped else ring_bits()[:1]
            found += [replace(few, shaped=shaped)]
            found += [replace(few, shaped=shaped, masks=True, bits=bits) for bits in kept]
    return found


def measure(case: Case) -> Row:
    """Run a case. If its links have a limited speed, it gets a network namespace of its own.

    Raises:
        CaseFailed: it cannot run on this system, or it failed.
    """
    if not case.shaped:
        row = summed(case, run_case(case))
        if case.members != FEW:
            return row
        # These times are compared with hivemind's, whose memory nobody samples.
        timed = summed(case, run_case(replace(case, sampled=False)))
        return replace(timed, anonymous=row.anonymous, resident=row.resident)
    missing = [tool for tool in ("unshare", "ip", "tc") if shutil.which(tool) is None]
    if missing:
        raise CaseFailed(f"there is no {' and no '.join(missing)}")
    command = ["unshare", "--map-root-user", "--net", sys.executable, str(HELPERS / "measured_peers.py")]
    return measure_by(case, [*command, json.dumps(asdict(case))])


def measure_other(case: Case, source: Path) -> Row:
    """Run a case with the release in the folder `source`.

    Raises:
        CaseFailed: it failed.
    """
    known = {key: value for key, value in asdict(case).items() if key != "sampled"}
    program = source / "benchmarks" / "protocol" / "measured_peers.py"
    if not program.is_file():  # before 0.9.0
        program = source / "benchmarks" / "measured_peers.py"
    # Without a safe path, its peers would import p2pfl from the current folder.
    paths = [f"PYTHONPATH={source}{os.pathsep}{program.parent}", "PYTHONSAFEPATH=1"]
    return measure_by(case, ["env", *paths, sys.executable, str(program), json.dumps(known)])


def measure_by(case: Case, command: Sequence[str]) -> Row:
    """Run a command that prints the rounds of a case.

    Raises:
        CaseFailed: it failed.
    """
    out, reason = run_alone(command, 2 * case.seconds)
    if not out:
        raise CaseFailed(reason)
    return summed(case, [[RoundCost(**cost) for cost in rounds] for rounds in json.loads(out)])


def run_alone(command: Sequence[str], seconds: float) -> tuple[str, str]:
    """Run a command. Return its output, and the reason if it failed. All its child processes are ended."""
    # Files, because a child that outlives the command would keep a pipe open.
    with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as errors:
        process = subprocess.Popen(command, stdout=output, stderr=errors, process_group=0)
        try:
            process.wait(timeout=seconds)
        except subprocess.TimeoutExpired:
            return "", f"not over after {seconds:.0f} s"
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        output.seek(0)
        errors.seek(0)
        out, said = output.read(), errors.read()
    ended = f"ended with {process.returncode}"
    return ("", (said.strip().splitlines() or [ended])[-1]) if process.returncode else (out, "")


def hivemind() -> tuple[list[float], str]:
    """Return the seconds of each step of hivemind's averager, or the reason why there are none.

    Its peers do not always find each other, so there is a second try.
    """
    _, reason = run_alone([HIVEMIND_PYTHON, "-c", "import hivemind"], HIVEMIND_SECONDS)
    command = [HIVEMIND_PYTHON, str(HELPERS / "hivemind_round.py"), "--bytes", str(HIVEMIND_BYTES), "--peers", str(FEW)]
    steps: list[float] = []
    for _ in range(0 if reason else 2):
        out, reason = run_alone(command, HIVEMIND_SECONDS)
        steps = json.loads(out)["seconds"] if out else []
        if steps:
            break
    return steps, reason or "no step had all peers"


def demo_round() -> float:
    """Print the median time of a masked round of the demo, without and with its checkpoint; return the first."""
    with tempfile.TemporaryDirectory(prefix="p2pfl-bench-") as folder:
        demo = run_demo(Path(folder) / "run", masked=True)
    seconds, period = statistics.median(demo.seconds), statistics.median(demo.periods)
    print(f"\na masked round of `p2pfl demo`: {1e3 * seconds:.0f} ms, and {1e3 * period:.0f} ms with its checkpoint")
    return seconds


def target(value: float, limit: float, *, least: bool = False) -> dict[str, Any]:
    """Return a figure with its target, which is a maximum or, with `least`, a minimum."""
    return {"value": round(value, 4), "target": limit, "met": value >= limit if least else value <= limit}


def targets_of(rows: Sequence[Row], millions: float, steps: Sequence[float], demo: float | None) -> dict[str, Any]:
    """Return the targets for which this run has a figure."""
    parameters = round(millions * MILLION)

    def row(members: int, *, masks: bool, bits: int | None = None, shaped: bool = False) -> Row | None:
        for each in rows:
            case = each.case
            same = (case.parameters, case.members, case.suite, case.dropouts) == (parameters, members, "aes", 0)
            if same and (case.masks, case.shaped) == (masks, shaped) and (not masks or case.bits == bits):
                return each
        return None

    widest, narrow = ring_bits()[0], ring_bits()[-1]
    plain, masked = row(MEMBERS, masks=False), row(MEMBERS, masks=True, bits=widest)
    shaped = [row(FEW, masks=masks, bits=widest if masks else None, shaped=True) for masks in (False, True)]
    four, short = row(FEW, masks=True, bits=widest), row(MEMBERS, masks=True, bits=narrow)
    found: dict[str, Any] = {}
    if masked is not None:
        size = masked.case.vector_bytes
        found["secure_cpu_seconds"] = target(masked.secure, 0.30)
        found["sent_over_vector_32_bits"] = target(masked.sent / size, 1.95)
        found["memory_bytes"] = target(masked.anonymous, 3 * size + MEMORY_EXTRA)
        if plain is not None:
            found["masked_over_plain_8_peers"] = target(masked.best / plain.best, 2.3)
    if short is not None and short.case.bits == 16:
        found["sent_over_vector_16_bits"] = target(short.sent / short.case.vector_bytes, 1.0)
    if shaped[0] is not None and shaped[1] is not None:
        found["masked_over_plain_4_peers_1_gbit"] = target(shaped[1].best / shaped[0].best, 1.3)
    if shaped[1] is not None and shaped[1].case.vector_bytes >= HIVEMIND_BYTES:
        found |= growth_of(shaped[1], rows)
    if four is not None and steps and four.case.vector_bytes == HIVEMIND_BYTES:
        found["speed_over_hivemind"] = target(min(steps) / four.best, 3.0, least=True)
    if demo is not None:
        found["demo_masked_round_seconds"] = target(demo, 0.16)
    return found


def growth_of(large: Row, rows: Sequence[Row]) -> dict[str, Any]:
    """Return the targets for a large model: its memory, and its cost per value relative to the next smaller one."""
    found = {"vectors_4_peers_1_gbit": target(large.anonymous / large.case.vector_bytes, 3.0)}
    alike = [row for row in rows if replace(row.case, parameters=large.case.parameters) == large.case != row.case]
    if alike:
        small = max(alike, key=lambda row: row.case.parameters)
        times = large.case.parameters / small.case.parameters
        found["time_over_linear_growth"] = target(large.best / small.best / times, 1.0)
        found["memory_over_linear_growth"] = target(large.anonymous / max(1, small.anonymous) / times, 1.0)
    return found


def measure_all(wanted: Sequence[Case], most: float) -> tuple[list[Row], dict[str, str]]:
    """Measure the cases and print their rows. Return the rows, and the reasons why others are missing."""
    rows: list[Row] = []
    failed: dict[str, str] = {}
    waited: dict[bool, tuple[int, float]] = {}
    for case in wanted:
        try:
            if case.dropouts and case.masks in waited:
                verify_duration(case, *waited[case.masks], most)
            row = measure(case)
        except CaseFailed as error:
            failed[name_of(case)] = str(error)
            print(f"{name_of(case)}: {error}", flush=True)
            continue
        show(row)
        rows.append(row)
        if case.dropouts:
            waited[case.masks] = (case.parameters, row.best)
    return rows, failed


def compare(rows: Sequence[Row], source: Path) -> dict[str, Any]:
    """Print the rows of another release; return how much more processor time a peer of this one takes, as targets.

    Raises:
        SystemExit: the other release failed.
    """
    print("\nthe other release")
    found = {}
    for row in rows:
        case = row.case
        if case.masks and not case.shaped and not case.dropouts:
            try:
                other = measure_other(case, source)
            except CaseFailed as error:
                sys.exit(f"{source}: {error}")
            show(other)
            found[f"{name_of(case)}_more_cpu_seconds"] = target(row.cpu - other.cpu, 0.25)
    return found


def verify_duration(case: Case, parameters: int, seconds: float, most: float) -> None:
    """Estimate from a round with fewer parameters whether a round with dropouts ends in time.

    Raises:
        CaseFailed: it would take too long, if the waits grow with the length of the vector.
    """
    expected = seconds * case.parameters / parameters
    if case.parameters > parameters and expected > most:
        raise CaseFailed(f"not run: at {parameters / MILLION:g} M it took {seconds:.0f} s, so here {expected:.0f} s")


def main() -> None:
    """Measure, print a table and a line of JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parameters", type=float, nargs="+", default=[0.1, 1.0, LARGEST], help="in millions")
    parser.add_argument("--rounds", type=int, default=4, help="rounds of each row; the first is not counted")
    parser.add_argument("--seconds", type=float, default=300.0, help="time limit of a row")
    parser.add_argument(
        "--only",
        nargs="+",
        default=[],
        help="run only rows whose name has one of these patterns; also `demo`, `hivemind`",
    )
    parser.add_argument("--against", type=Path, help="the source of another release to compare with")
    options = parser.parse_args()
    millions = sorted(options.parameters)
    if hasattr(os, "sched_setaffinity"):
        os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:CORES])

    with interrupted_by_signals():  # so that no peer keeps running
        run(options, millions)


def run(options: argparse.Namespace, millions: Sequence[float]) -> None:
    """Measure and print the selected rows."""
    load = os.getloadavg()[0]
    print(
        f"{CORES} cores, load {load:.1f} before; {options.rounds} rounds, the first not counted; |x| is 4 bytes a value"
    )
    if compiled() is None:
        print("the compiled loops are missing, so masked rounds are slower: python setup.py build_ext --inplace")
    print(HEAD)
    is_wanted = re.compile("|".join(options.only)).search
    wanted = [case for case in cases(millions, options.rounds, options.seconds) if is_wanted(name_of(case))]
    rows, failed = measure_all(wanted, options.seconds)
    compared = {} if options.against is None else compare(rows, options.against.resolve())
    steps: list[float] = []
    demo = demo_round() if is_wanted("demo") else None
    if is_wanted("hivemind"):
        steps, reason = hivemind()
        if steps:
            speed = HIVEMIND_BYTES / min(steps) / 1e6
            print(
                f"hivemind, {FEW} peers of {HIVEMIND_BYTES / 1e6:.0f} MB: "
                f"{min(steps):.2f} s, {speed:.1f} MB/s per peer, the best of {len(steps)}"
            )
        else:
            failed["hivemind"] = reason
            print(f"hivemind: skipped: {reason}; set P2PFL_HIVEMIND_PYTHON to a Python that has it")

    figures: dict[str, Any] = {"load_before": round(load, 2), "hivemind_seconds": steps, "not_measured": failed}
    for row in rows:
        figures[name_of(row.case)] = {
            "seconds": [round(each, 4) for each in row.seconds],
            "cpu_seconds": round(row.cpu, 4),
            "round_cpu_seconds": round(row.round_cpu, 4),
            "secure_cpu_seconds": round(row.secure, 4),
            "parts_cpu_seconds": {kind: round(seconds, 4) for kind, seconds in row.parts.items()},
            "sent_bytes": round(row.sent),
            "chunk_bytes": round(row.chunks),
            "anonymous_bytes": row.anonymous,
            "resident_bytes": row.resident,
        }
    targets = targets_of(rows, millions[-1], steps, demo) | compared
    print()
    for name, found in targets.items():
        verdict = "met" if found["met"] else "MISSED"
        print(f"{name:<36}{found['value']:>16,.4f}   target {found['target']:>14,.2f}   {verdict}")
    report("secure_round", figures, targets)


if __name__ == "__main__":
    main()

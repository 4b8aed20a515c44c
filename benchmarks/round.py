"""Measures a round of the demo with and without masks, the time until the first one is over, and the traffic.

    python benchmarks/round.py [--repeats 3] [--against FOLDER]

Runs `p2pfl demo` with 8 processes, the 64-64-10 network and 2 local steps: in masked groups of 4, and without masks on
a graph with 5 neighbors each. The two run in turn. For comparison, the same local training also runs without a network,
in one thread. `--against` names a folder with the source of another release, whose masked demo runs in turn, too.
"""

import argparse
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from harness.calibration import report

from p2pfl.core.trace import Entry, RoundEnded
from p2pfl.learning.task import load_task, read_data
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.learning.vector import initial
from p2pfl.node.disk.tracefile import TRACE_FILE, read_trace

PEERS, ROUNDS, GROUP, DEGREE = 8, 60, 4, 5
WARM_UP = 5
"""Rounds at the start that do not count."""
MAX_INCOMPLETE = 0.1
"""The largest share of rounds in which a member may be missing. With more, their time would be that of waiting."""
TIMEOUTS = ("deadlines.start=600", "deadlines.round=300", "deadlines.silence=300")
"""The demo's own are seconds. On a busy machine, a peer that got no CPU for so long would be left out of a round."""
HERE = Path(__file__).parent.parent


@dataclass(frozen=True)
class Demo:
    """What a demo did. The lists have an item for each peer.

    Attributes:
        began: when the command was started, in seconds since 1970.
        rounds: the peer's rounds with local steps, with the bytes that it had sent by then.
    """

    began: float
    rounds: list[list[tuple[Entry, RoundEnded]]]

    @property
    def seconds(self) -> list[float]:
        """Times from the start of a round until the peer has the average, without the first rounds."""
        return [event.seconds for peer in self.rounds for _, event in peer[WARM_UP:]]

    @property
    def periods(self) -> list[float]:
        """The same until the next round begins, which is after the checkpoint. `p2pfl demo` prints such a time."""
        ends = [[entry.at for entry, _ in peer[WARM_UP - 1 :]] for peer in self.rounds]
        return [later - earlier for peer in ends for earlier, later in pairwise(peer)]

    @property
    def sent(self) -> float:
        """The mean number of bytes that a peer sends in a round."""
        sent = sum(peer[-1][0].bytes_out - peer[WARM_UP - 1][0].bytes_out for peer in self.rounds)
        return sent / (PEERS * (ROUNDS - WARM_UP))


def run_demo(folder: Path, *, masked: bool, source: Path = HERE) -> Demo:
    """Run a demo, and check that it was what this program says.

    Args:
        folder: a new folder for the run.
        masked: whether peers sum masked models in groups; else they send their models to their neighbors.
        source: the folder of the release to run.

    Raises:
        SystemExit: masks were not as they should be, or members were missing in too many rounds.
    """
    began = time.time()
    command = [sys.executable, "-m", "p2pfl.cli", "demo", "--peers", str(PEERS), "--rounds", str(ROUNDS)]
    command += ["--topology", "groups", "--group-size", str(GROUP)] if masked else ["--topology", "exponential"]
    command += [] if masked else ["--no-masks"]
    command += [f"--set={timeout}" for timeout in TIMEOUTS]
    environment = os.environ | {"PYTHONPATH": str(source)}
    subprocess.run([*command, "--run", str(folder)], check=True, stdout=subprocess.DEVNULL, cwd=source, env=environment)
    traces = [read_trace(folder / "peers" / f"peer-{i}" / TRACE_FILE) for i in range(PEERS)]
    demo = Demo(
        began,
        [
            [
                (entry, entry.event)
                for entry in trace
                if isinstance(entry.event, RoundEnded) and not entry.event.settling
            ]
            for trace in traces
        ],
    )
    counted = [event for peer in demo.rounds for _, event in peer[WARM_UP:]]
    if len(counted) != PEERS * (ROUNDS - WARM_UP) or any(bool(event.audit) != masked for event in counted):
        sys.exit(f"the demo did not make {ROUNDS} rounds with masks {'on' if masked else 'off'}: see {folder}")
    incomplete = sum(len(event.heard) < (GROUP - 1 if masked else DEGREE) for event in counted) / len(counted)
    if incomplete > MAX_INCOMPLETE:
        sys.exit(f"members were missing in {incomplete:.0%} of the rounds, so their time says nothing; run it again")
    return demo


def local_training() -> tuple[float, int]:
    """Return the seconds of a round's local steps and evaluations for all peers in one thread, and the parameters."""
    task = load_task("digits", Path()).task
    trainer = Trainer(task, read_data(task, {}), local_steps=2, batch_size=32, clip_norm=0.0, seed=0)
    vector = initial(task, 0)
    times = []
    for number in range(ROUNDS):
        began = time.perf_counter()
        for _ in range(PEERS):
            trainer.evaluate(vector)
            trainer.train(vector, number)
        times.append(time.perf_counter() - began)
    return statistics.median(times), vector.size


def target(value: float, limit: float) -> dict[str, float | bool]:
    """Return a figure with its target, which is a maximum."""
    return {"value": round(value, 5), "target": limit, "met": value <= limit}


def main() -> None:
    """Measure, print a table and a line of JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repeats", type=int, default=3, help="demos of each kind; the median is reported")
    parser.add_argument("--against", type=Path, help="the source of another release to compare with")
    options = parser.parse_args()
    kinds = {"masked": (True, HERE), "unmasked": (False, HERE)}
    if options.against is not None:
        kinds["other"] = (True, options.against.resolve())
    demos: dict[str, list[Demo]] = {kind: [] for kind in kinds}
    folder = Path(tempfile.mkdtemp())
    for number in range(options.repeats):
        for kind, (masked, source) in kinds.items():
            demos[kind].append(run_demo(folder / f"{kind}-{number}", masked=masked, source=source))
    shutil.rmtree(folder)  # After a refusal, the traces stay.
    local, parameters = local_training()

    def median(kind: str) -> float:
        return statistics.median(statistics.median(demo.seconds) for demo in demos[kind])

    masked, unmasked = median("masked"), median("unmasked")
    first = statistics.median(min(peer[0][0].at for peer in demo.rounds) - demo.began for demo in demos["masked"])
    beside = statistics.median(demo.sent for demo in demos["unmasked"]) / (4 * parameters * DEGREE) - 1
    if beside < 0:
        sys.exit(f"peers sent less than {DEGREE} models in a round, so the demo is not what this program says")
    sent = statistics.median(demo.sent for demo in demos["masked"]) / parameters
    period = statistics.median(statistics.median(demo.periods) for demo in demos["masked"])
    figures = {
        "masked_seconds": masked,
        "masked_seconds_with_checkpoint": period,
        "masked_seconds_p95": statistics.median(statistics.quantiles(d.seconds, n=20)[-1] for d in demos["masked"]),
        "unmasked_seconds": unmasked,
        "training_seconds": local,
        "first_round_seconds": first,
        "masked_bytes_per_parameter": sent,
        "unmasked_bytes_beside_values": beside,
    }
    print(f"{PEERS} peers, {parameters} parameters, {os.cpu_count()} cores, {options.repeats} runs of each, medians\n")
    rows = [
        (f"a masked round, groups of {GROUP}", f"{1e3 * masked:.0f} ms", f"{sent:.1f} bytes sent per parameter"),
        ("  with its checkpoint", f"{1e3 * period:.0f} ms", "from one round to the next"),
        (
            f"a round with {DEGREE} neighbors",
            f"{1e3 * unmasked:.0f} ms",
            f"no masks; {beside:.1%} more bytes than values",
        ),
        ("  its training, alone", f"{1e3 * local:.0f} ms", "all peers, one thread, no network"),
        ("first finished round", f"{first:.1f} s", "from the command"),
    ]
    targets = {
        "masked_seconds": target(masked, 0.16),
        "first_round_seconds": target(first, 10.0),
        "unmasked_bytes_beside_values": target(beside, 0.02),
    }
    if options.against is not None:
        figures["other_seconds"] = other = median("other")
        targets["masked_over_other"] = target(masked / other, 1.0)
        rows.append(("a masked round, other release", f"{1e3 * other:.0f} ms", f"ratio {masked / other:.2f}"))
    for name, value, note in rows:
        print(f"{name:<32}{value:>10}   {note}")
    report("round", {key: round(value, 5) for key, value in figures.items()}, targets)


if __name__ == "__main__":
    main()

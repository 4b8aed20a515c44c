"""Measures `p2pfl compare TRIAL --sites TABLE`: how long it takes, and how well it predicts real peers.

Usage: python benchmarks/trial_replay.py [--parts speed small large] [--folder FOLDER]

speed   Three trials with 8 peers: one group, a ring, and an exponential graph. They run with a small model for a few
        rounds, and their files are then rewritten to 1,000 rounds and 11 million weights; `compare` reads nothing else.
        The target is reached in the last round. Its time is the median of five runs, over that of `p2pfl --help`.
small   Six sites train `protocol/sleeping_script.py` with 10,000 weights, in one group and on a ring. All sites are
        equal, or one is slow. The prediction is that of `compare`, with each `step_seconds` from `run --alone`. The
        measurement is the same job among real peers on such links; see `protocol/shaped_sites.py`. It needs root.
large   The same with 2 million weights.
"""

import argparse
import json
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from harness.calibration import report

HELPERS = Path(__file__).absolute().parent / "protocol"
SCRIPT = HELPERS / "sleeping_script.py"
SIZES = {"small": (10_000, 20), "large": (2_000_000, 5)}
"""The weights and the rounds."""
TOPOLOGIES = ("groups", "ring")
USUAL = ("50 Mbit/s,50 Mbit/s,15 ms", 0.02)
SLOW = ("20 Mbit/s,40 Mbit/s,50 ms", 0.06)
"""A site's upload, download and latency, and the seconds that its steps sleep."""
CONSORTIA = {"equal": 6 * [USUAL], "one_slow": [*5 * [USUAL], SLOW]}
LOWEST, HIGHEST = 0.8, 1.25
MOST_HELPS = 20


def p2pfl(folder: Path, *arguments: object) -> float:
    """Run a command, and return its seconds."""
    began = time.perf_counter()
    command = [Path(sys.executable).with_name("p2pfl"), *map(str, arguments)]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(done.stderr)
    return time.perf_counter() - began


def trial(folder: Path, topology: str, peers: int, weights: int, rounds: int) -> Path:
    """Return the folder of a trial, which is run unless it is there."""
    path = folder / f"{topology}-{peers}-{weights}"
    if not path.exists():
        options = ["--peers", peers, "--rounds", rounds, "--topology", topology, "--set", "training.local_steps=10"]
        p2pfl(folder, "run", SCRIPT, "--run", path, *options, "--", weights, USUAL[1])
    return path


def write_table(path: Path, sites: Sequence[tuple[str, float]]) -> Path:
    """Write a table of sites."""
    rows = [f"site-{number},{link},{step}\n" for number, (link, step) in enumerate(sites)]
    path.write_text("site,upload,download,latency,step_seconds\n" + "".join(rows))
    return path


def stretch(path: Path, rounds: int, weights: int) -> None:
    """Rewrite a trial's files to those of a longer one with a larger model. Its accuracy rises evenly to 0.9."""
    charter = (path / "charter.toml").read_text()
    charter = re.sub(r"(?m)^rounds = \d+", f"rounds = {rounds}", charter)
    (path / "charter.toml").write_text(re.sub(r"(?m)^parameters = \d+", f"parameters = {weights}", charter))
    result = json.loads((path / "comparison.json").read_text())
    result["workload"] |= {"values": weights, "halved_values": weights}
    for member in result["workload"]["members"].values():
        member["steps"] = member["steps"][:1] * rounds
    curve = {"rounds": list(range(rounds + 1)), "values": [0.9 * (each / rounds) for each in range(rounds + 1)]}
    for row in result["metrics"].values():
        row["accuracy"] |= curve
    (path / "comparison.json").write_text(json.dumps(result, indent=1))


def speed(folder: Path) -> dict[str, float]:
    """Time `compare` and `--help` in turn."""
    trials = [trial(folder, topology, 8, 10_000, 5) for topology in (*TOPOLOGIES, "exponential")]
    for path in trials:
        stretch(path, 1000, 11_000_000)
    table = write_table(folder / "eight.csv", [*7 * [USUAL], SLOW])
    commands = {"help": ["--help"], "compare": ["compare", *trials, "--sites", table, "--target", 0.9]}
    runs = [[p2pfl(folder, *command) for command in commands.values()] for _ in range(5)]
    return dict(zip(commands, map(statistics.median, zip(*runs, strict=True)), strict=True))


def step_seconds(path: Path, weights: int, sleep: float) -> float:
    """Return the figure of `run --alone` at a site whose steps sleep so long."""
    with tempfile.TemporaryDirectory() as name:
        options = ["--config", path / "peers" / "peer-0", "--alone", "--rounds", 4, "--run", "alone"]
        p2pfl(Path(name), "run", SCRIPT, *options, "--", weights, sleep)
        return float(json.loads(Path(name, "alone", "comparison.json").read_text())["step_seconds"])


def predicted(path: Path, table: Path) -> dict[str, float]:
    """Return the seconds and bytes of an average round by `compare`. All rounds count, since none reaches 2."""
    p2pfl(path, "compare", ".", "--sites", table, "--target", 2, "--output", "compared")
    (estimate,) = json.loads((path / "compared" / "trials.json").read_text())["estimates"]
    return {key: estimate[key] / estimate["rounds"] for key in ("seconds", "bytes")}


def measured(path: Path, table: Path, weights: int) -> dict[str, float]:
    """Return the same among real peers."""
    with tempfile.TemporaryDirectory() as name:
        command = [
            sys.executable,
            HELPERS / "shaped_sites.py",
            path,
            table,
            f"{name}/job",
            SCRIPT,
            str(weights),
            "{step}",
        ]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(done.stderr)
    return dict(json.loads(done.stdout.splitlines()[-1]))


def rounds(folder: Path, size: str) -> dict[str, dict[str, float]]:
    """Predict and measure the four cases of a size."""
    weights, count = SIZES[size]
    trials = {topology: trial(folder, topology, 6, weights, count) for topology in TOPOLOGIES}
    alone = {sleep: step_seconds(trials["groups"], weights, sleep) for _, sleep in (USUAL, SLOW)}
    figures = {}
    for name, sites in CONSORTIA.items():
        stated = write_table(folder / "stated.csv", [(link, alone[sleep]) for link, sleep in sites])
        true = write_table(folder / "true.csv", sites)
        for topology, path in trials.items():
            model, real = predicted(path, stated), measured(path, true, weights)
            case = {"predicted": model["seconds"], "measured": real["seconds"], "bytes": model["bytes"] / real["bytes"]}
            figures[f"{size}_{name}_{topology}"] = {key: round(value, 3) for key, value in case.items()}
            print(size, name, topology, figures[f"{size}_{name}_{topology}"], flush=True)
    return figures


def targets_of(cases: dict[str, dict[str, float]]) -> dict[str, dict[str, object]]:
    """Return each case's predicted over measured time, and whether both put the topologies in the same order."""
    targets: dict[str, dict[str, object]] = {}
    for name, case in cases.items():
        ratio = round(case["predicted"] / case["measured"], 2)
        targets[name] = {"value": ratio, "target": [LOWEST, HIGHEST], "met": LOWEST <= ratio <= HIGHEST}
        if name.endswith("_ring"):
            group = cases[name.removesuffix("ring") + "groups"]
            is_right = (case["predicted"] < group["predicted"]) == (case["measured"] < group["measured"])
            targets[name.removesuffix("ring") + "order"] = {"value": is_right, "target": True, "met": is_right}
    return targets


def main() -> None:
    """Measure the chosen parts."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=("speed", *SIZES), default=("speed", *SIZES))
    parser.add_argument("--folder", type=Path, help="keeps the trials for further runs")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        folder = (options.folder or Path(name)).absolute()
        folder.mkdir(exist_ok=True)
        figures: dict[str, dict[str, float]] = {}
        for size in (part for part in options.parts if part in SIZES):
            figures |= rounds(folder, size)
        targets = targets_of(figures)
        if "speed" in options.parts:
            figures["speed"] = speed(folder)
            ratio = round(figures["speed"]["compare"] / figures["speed"]["help"], 1)
            targets["compare_over_help"] = {"value": ratio, "target": MOST_HELPS, "met": ratio < MOST_HELPS}
    report("trial_replay", figures, targets)


if __name__ == "__main__":
    main()

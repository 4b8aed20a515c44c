"""Measures `p2pfl run`, beside an earlier release or beside a plain FedAvg loop in one process.

With `--beside`, this source and the last release run the README's first trial in turn, timed from the command to the
table. Then they run `status` and `charter show`, for a consortium and for a single training. Use an idle machine.

Otherwise, it compares the processor time of a trial's federated part with that of the loop.
Both train the same CNN for epochs of a given processor time. The trial counts all its processes from their starts,
also the copy that provides the initial weights. Each of its peers evaluates each average; the loop does so once.
"""

import argparse
import copy
import json
import os
import re
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from functools import partial
from multiprocessing import forkserver
from pathlib import Path
from typing import Any

import torch
from torch import nn

import p2pfl

TARGET_SECONDS = 5.0
TARGET_RATIO = 1.25
TARGET_BESIDE = 1.15
"""Of the last release's time. A guess at what exceeds the noise of a median of three."""
COMMANDS = {
    "status of a consortium": "status a",
    "charter show of a consortium": "charter show a/charter.toml",
    "status of a training": "status training/peers/peer-0",
    "charter show of a training": "charter show training/charter.toml",
}
RUNS_OF_COMMAND = 3
"""In each repeat, because a command is short."""
BATCH = 32
TEST_BATCHES = 16


def network() -> nn.Module:
    """Return a CNN with batch norm and 0.2 million parameters, for images of 28 by 28 pixels."""
    layers: list[nn.Module] = []
    for inputs, outputs in ((1, 16), (16, 32)):
        layers += [nn.Conv2d(inputs, outputs, 3, padding=1), nn.BatchNorm2d(outputs), nn.ReLU(), nn.MaxPool2d(2)]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(32 * 7 * 7, 128), nn.ReLU(), nn.Linear(128, 10))


def batch_loss(model: nn.Module) -> Any:
    """Return the loss on a synthetic batch."""
    return nn.functional.cross_entropy(model(torch.rand(BATCH, 1, 28, 28)), torch.randint(10, (BATCH,)))


def train(model: nn.Module, optimizer: torch.optim.Optimizer, seconds: float) -> None:
    """Make steps for so much processor time, so that the machine's changing load does not enter the ratio."""
    until = time.process_time() + seconds
    while time.process_time() < until:
        optimizer.zero_grad()
        batch_loss(model).backward()
        optimizer.step()


@torch.no_grad()
def evaluate(model: nn.Module) -> dict[str, float]:
    """Return the mean loss."""
    return {"loss": sum(float(batch_loss(model)) for _ in range(TEST_BATCHES)) / TEST_BATCHES}


def plain(options: argparse.Namespace) -> None:
    """Run FedAvg in a loop."""
    average = network().eval()
    models = [copy.deepcopy(average).train() for _ in range(options.peers)]
    optimizers = [torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9) for model in models]
    for _ in range(options.rounds):
        for model, optimizer in zip(models, optimizers, strict=True):
            model.load_state_dict(average.state_dict())
            train(model, optimizer, options.seconds)
        states = [model.state_dict() for model in models]
        average.load_state_dict({name: sum(state[name] for state in states) / len(states) for name in states[0]})
        evaluate(average)


def script(options: argparse.Namespace) -> None:
    """Train as one copy in the trial."""
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    with p2pfl.join(model=model, keep=[optimizer], evaluate=evaluate) as federation:
        for _ in federation:
            train(model, optimizer, options.seconds)


def trial(options: argparse.Namespace) -> None:
    """Run a trial without its baselines."""
    from p2pfl.trial.run import Trial  # noqa: PLC0415 - the other parts must not pay for these imports
    from p2pfl.trial.settings import TrialSettings  # noqa: PLC0415

    arguments = ["--part", "script", "--seconds", str(options.seconds)]
    settings = TrialSettings(
        Path(__file__), {"training": {"rounds": options.rounds}}, arguments, options.peers, has_baselines=False
    )
    with tempfile.TemporaryDirectory() as folder:
        print(*Trial(Path(folder), settings, print, debug=False).run().notes, sep="\n")
    vars(forkserver)["_forkserver"]._stop()  # The peers' time counts only when their parent has been waited for.


def seconds_of(part: str) -> float:
    """Return the processor time of a part, with all its processes."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    command = [sys.executable, "-P", __file__, *sys.argv[1:], "--part", part]
    subprocess.run(command, check=True, env=os.environ | {"OMP_NUM_THREADS": "1"})
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def seconds_to_table(environment: dict[str, str], folder: Path) -> float:
    """Return how long a release takes to print a trial's table. The trial stays in the subfolder `training`."""
    shutil.rmtree(folder / "training", ignore_errors=True)
    command = [sys.executable, "-u", "-m", "p2pfl", "run", "train.py", "--peers", "4", "--run", "training"]
    start = time.monotonic()
    with subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True) as process:
        seconds = [time.monotonic() - start for line in process.stdout or () if line.startswith("last (best)")]
    if process.returncode or not seconds:
        sys.exit(f"the trial of {environment['PYTHONPATH']} has failed")
    return seconds[0]


def seconds_to_exit(arguments: str, environment: dict[str, str], folder: Path) -> float:
    """Return how long a release takes for a command."""
    command = [sys.executable, "-m", "p2pfl", *arguments.split()]
    start = time.monotonic()
    subprocess.run(command, cwd=folder, env=environment, stdout=subprocess.DEVNULL, check=True)
    return time.monotonic() - start


def compare_releases(commit: str, repeats: int) -> None:
    """Print the median times of the README's first trial and of `COMMANDS`, here and in an earlier release."""
    from harness.earlier_release import LAST_RELEASE, ROOT, environments  # noqa: PLC0415 - the parts run with a safe path

    from p2pfl.demo.consortium import found_consortium  # noqa: PLC0415

    cases = {"first trial": (seconds_to_table, repeats)}
    cases |= {name: (partial(seconds_to_exit, each), RUNS_OF_COMMAND * repeats) for name, each in COMMANDS.items()}
    script = re.findall(r"```python\n(.*?)```", (ROOT / "docs/train.md").read_text("utf-8"), re.DOTALL)[0]
    figures = {}
    targets = {}
    with tempfile.TemporaryDirectory() as source, tempfile.TemporaryDirectory() as work:
        releases = environments(commit or LAST_RELEASE, Path(source))
        # Each release reads its own trial, which has its own default algorithm.
        turns = [(releases[name], Path(work, name)) for name in ("now", "earlier")]
        for _, folder in turns:
            folder.mkdir()
            (folder / "train.py").write_text(script)
            found_consortium(folder, "aes", {name: ("rows", {"x": ["1"]}) for name in "abc"})
        for name, (seconds, runs) in cases.items():
            pairs = [[seconds(*turn) for turn in turns] for _ in range(runs)]
            now, before = map(statistics.median, zip(*pairs, strict=True))
            worst = max(one / other for one, other in pairs)
            print(f"{name:<30}{now:6.2f} s, earlier {before:6.2f} s: {now / before:.2f}, worst {worst:.2f}", flush=True)
            figures[name] = {"seconds": now, "earlier_seconds": before, "worst_ratio": worst}
            targets[name] = {"value": now / before, "target": TARGET_BESIDE, "met": now / before <= TARGET_BESIDE}
    print(json.dumps({"benchmark": "trial", "figures": figures, "targets": targets}))


def main() -> None:
    """Measure both, and print one line of JSON."""
    parts = {"plain": plain, "script": script, "trial": trial}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--beside", nargs="?", const="", metavar="COMMIT", help="compare with the last release, or this one"
    )
    parser.add_argument("--repeats", type=int, default=3, help="with --beside: how often each trial runs")
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--seconds", type=float, default=TARGET_SECONDS, help="the processor time of an epoch")
    parser.add_argument("--part", choices=parts, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.beside is not None:
        compare_releases(options.beside, options.repeats)
        return
    if options.part:
        parts[options.part](options)
        return
    of_trial = seconds_of("trial")
    of_loop = seconds_of("plain")
    more_training = options.peers * options.rounds * (TARGET_SECONDS - options.seconds)
    figures = {
        "trial_seconds": of_trial,
        "plain_seconds": of_loop,
        "ratio": of_trial / of_loop,
        "ratio_extrapolated_to_5_s": (of_trial + more_training) / (of_loop + more_training),
    }
    value = figures["ratio_extrapolated_to_5_s"]
    targets = {"times_a_plain_loop": {"value": value, "target": TARGET_RATIO, "met": value <= TARGET_RATIO}}
    print(json.dumps({"benchmark": "trial", "figures": figures, "targets": targets}))


if __name__ == "__main__":
    main()

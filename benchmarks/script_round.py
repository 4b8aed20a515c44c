"""What a script's round costs its peer, and what options add to it. `script_wait.py` measures the wait itself.

Each figure comes from a trial, `p2pfl run`, of this same file. A local round is one cheap pass over the trained
weights, and a round's time is the median over all members and all rounds but the first.

* `base`: three members with an adapter, with and without a frozen base in bfloat16. Memory is from Linux's /proc.
* `peak`: a peer's peaks with AdamW in `keep`, in copies of the trained weights. Memory is anonymous memory above that
  of a peer with a tiny model. The disk is the member's folder; files without a name are counted in a second figure.
* `hash`: no trial, but a job of three members under `serve`, with a base by hash.
* `auc`: three members with 65,000 weights and an AUC of 200 thresholds in each round, shared against kept local.
* `outer`: four members, `spectral` against FedAvg. After each `step()` the script validates, which is a pause. Its
  rounds differ, so this part takes the mean of rounds 2 to 7, and then the median of the repeats.
"""

import argparse
import json
import math
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

import p2pfl
from p2pfl.demo.consortium import found_consortium, serving, wait_until
from p2pfl.node.disk.shared_values import EVALUATIONS, evaluations_in

LAYERS = 10
ADAPTER_WEIGHTS = 65_000
BASE_TENSORS = 32
BASE_VALUE = 0.01
VALIDATION_EXAMPLES = 1000
STARTS_FILE = "starts.json"
COMPARED_ROUNDS = 8
"""Six are timed: two whole periods of `spectral`."""
TARGETS = {
    "over_no_base": 1.5,
    "bases_in_memory": 0.1,
    "bases_on_disk": 2.0,
    "added_by_auc": 0.3,
    "copies_in_memory": 6,
    "copies_in_memory_16": 7,
    "copies_on_disk": 11,
    "hashed_base_bytes": 0,
    "spectral_over_fedavg": 1.4,
}
PARTS = ("base", "peak", "hash", "auc", "outer")


def make_model(weights: int, base_bytes: int = 0) -> nn.Module:
    """Return a model with about so many trained weights and frozen bytes."""
    width = math.isqrt(weights // LAYERS)
    model = nn.ModuleDict({"trained": nn.Sequential(*(nn.Linear(width, width) for _ in range(LAYERS)))})
    if values := base_bytes // 2 // BASE_TENSORS:
        tensors = (torch.full((values,), BASE_VALUE, dtype=torch.bfloat16) for _ in range(BASE_TENSORS))
        model["base"] = nn.ParameterList(tensors).requires_grad_(False)
    return model


@torch.no_grad()
def local_round(model: nn.Module, starts: list[float]) -> None:
    """Note the time, and change each trained weight."""
    starts.append(time.monotonic())
    for parameter in model["trained"].parameters():
        parameter.add_(0.001)


def auc_evaluation() -> Callable[[nn.Module], dict[str, Any]]:
    """Return an `evaluate=` with an AUC of random scores."""
    from torchmetrics.classification import BinaryAUROC  # noqa: PLC0415 - optional, and slow to import

    auc = BinaryAUROC(thresholds=200)

    def evaluate(_: nn.Module) -> dict[str, Any]:
        scores = torch.rand(VALIDATION_EXAMPLES)
        auc.update(scores, scores.bernoulli().long())
        return {"auc": auc}

    return evaluate


def adam_with_state(model: nn.Module) -> torch.optim.AdamW:
    """Return an optimizer with a state of twice the model's size. Its untouched zeros take no memory in the script."""
    optimizer = torch.optim.AdamW(model.parameters())
    for parameter in model.parameters():
        first, second = torch.from_numpy(np.zeros((2, *parameter.shape), np.float32))
        optimizer.state[parameter] = {"step": torch.tensor(1.0), "exp_avg": first, "exp_avg_sq": second}
    return optimizer


def validating_member(weights: int, validation_ms: int) -> None:
    """Be the script of `validating_trial`. Its updates have full rank, or the outer step would have little to do."""
    model = make_model(weights)
    width = math.isqrt(weights // LAYERS)
    update = torch.randn(width, width) / 1000
    starts = []
    with p2pfl.join(model=model) as federation, torch.no_grad():
        for _ in federation:
            starts.append(time.monotonic())
            for layer in model["trained"].children():
                layer.get_parameter("weight").add_(update)
            if federation.step():
                time.sleep(validation_ms / 1000)
    (federation.output / STARTS_FILE).write_text(json.dumps(starts))


def member(weights: int, base_bytes: int, evaluates: int, keeps_adam: int) -> None:
    """Be the script of a trial."""
    model = make_model(weights, base_bytes)
    starts: list[float] = []
    optimizer = adam_with_state(model) if keeps_adam else None
    federation = p2pfl.join(model=model, keep=[optimizer], evaluate=auc_evaluation() if evaluates else None)
    for _ in federation:
        local_round(model, starts)
        for state in optimizer.state.values() if optimizer else ():
            state["step"] += 1  # A peer stores equal states once.
        federation.step()
    (federation.output / STARTS_FILE).write_text(json.dumps(starts))


def round_seconds(folder: Path, pattern: str, average: Callable[..., float] = statistics.median) -> float:
    """Return the average time between the starts in some files."""
    series = [json.loads(path.read_text())[1:] for path in folder.glob(pattern)]
    return average(later - earlier for starts in series for earlier, later in pairwise(starts))


def peers_in(folder: Path) -> dict[Path, Path]:
    """Return the folder in /proc of each peer, by its member's folder. A peer is known by the lock on its state."""
    homes = {str(state.stat().st_ino): home for home in folder.glob("peers/*") for state in home.rglob("state")}
    locks = re.findall(r"WRITE (\d+) \w+:\w+:(\d+) ", Path("/proc/locks").read_text())
    return {homes[inode]: Path("/proc", pid) for pid, inode in locks if inode in homes}


def anonymous_bytes(process: Path) -> int:
    """Return a process's own memory."""
    return 1024 * sum(map(int, re.findall(r"RssAnon:\s+(\d+)", (process / "status").read_text())))


def disk_bytes(folder: Path, process: Path | None = None) -> int:
    """Return the size of all files, with the unnamed ones that a process has there. Hard links count once."""
    files = list(map(Path.lstat, folder.rglob("*")))
    if process is not None:
        files += [each.stat() for each in (process / "fd").iterdir() if each.readlink().is_relative_to(folder)]
    return sum({each.st_ino: each.st_size for each in files}.values())


def trial(
    peers: int,
    rounds: int,
    weights: int,
    base_bytes: int = 0,
    auc: str | None = None,
    *,
    adam: bool = False,
    bits: int = 32,
    algorithm: str | None = None,
    interval: float = 1,
) -> dict[str, float]:
    """Run a trial; return a round's time, and the peaks of a peer's memory and of the disk, sampled at an interval.

    `auc` is "local", "shared", or None for no evaluation.
    """
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name) / "trial"
        options = ["--peers", peers, "--rounds", rounds, "--run", folder, "--set", f"averaging.bits={bits}"]
        if algorithm is not None:
            options += ["--set", f"training.algorithm={algorithm}"]
        if auc == "shared":
            options.append("--share-metrics")
        options += ["--", "--member", weights, base_bytes, int(auc is not None), int(adam)]
        command = [sys.executable, "-m", "p2pfl", "run", __file__, *map(str, options)]
        memory = disk = named = held = 0
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
            while process.returncode is None:
                with suppress(subprocess.TimeoutExpired):
                    process.wait(interval)
                with suppress(FileNotFoundError, ProcessLookupError):
                    for home, peer in peers_in(folder).items():
                        memory = max(memory, anonymous_bytes(peer))
                        named = max(named, disk_bytes(home))
                        held = max(held, disk_bytes(home, peer))
                    disk = max(disk, disk_bytes(folder))
        if process.returncode or not memory:
            sys.exit("the trial has failed, or was too short to sample its peers")
        evaluations = [evaluations_in(path.parents[1]) for path in folder.rglob(EVALUATIONS)]
        if auc == "shared" and min(map(len, evaluations), default=0) <= rounds:
            sys.exit("an evaluation was canceled, so the rounds cannot be compared")
        seconds = round_seconds(folder, f"federated-*/**/{STARTS_FILE}")
    return {
        "seconds": round(seconds, 4),
        "peer_bytes": memory,
        "disk_bytes": disk,
        "member_bytes": named,
        "with_unnamed": held,
    }


def validating_trial(weights: int, algorithm: str, validation_ms: int) -> float:
    """Run a trial; return a round's time."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name) / "trial"
        options = ["--peers", 4, "--rounds", COMPARED_ROUNDS, "--run", folder]
        options += ["--set", f"training.algorithm={algorithm}", "--set", "training.share_moments=false"]
        options += ["--", "--validating-member", weights, validation_ms]
        command = [sys.executable, "-m", "p2pfl", "run", __file__, *map(str, options)]
        subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
        return round(round_seconds(folder, f"federated-*/**/{STARTS_FILE}", statistics.mean), 4)


def beside_fedavg(weights: int, repeats: int, validation_ms: int) -> dict[str, dict[str, float]]:
    """Return the median round of a script that validates, with FedAvg and with `spectral` in turn."""
    runs = defaultdict(list)
    for algorithm in repeats * ("fedavg", "spectral"):
        runs[algorithm].append(validating_trial(weights, algorithm, validation_ms))
    return {algorithm: {"seconds": statistics.median(each)} for algorithm, each in runs.items()}


def job_by_hash(base_bytes: int) -> dict[str, float]:
    """Run a job. Return the size of all members' files, and of the base's values in them. A peer stores all it gets."""
    with tempfile.TemporaryDirectory() as name, ExitStack() as cleanup:
        folder = Path(name)
        found_consortium(folder, "aes", dict.fromkeys("abc", ("unused", {"x": np.ones(1)})))
        homes = [folder / each for each in "abc"]
        peers = [cleanup.enter_context(serving(home)) for home in homes]
        p2pfl.save_model(make_model(ADAPTER_WEIGHTS, base_bytes), start := folder / "start.safetensors")
        proposer, *others = map(p2pfl.Consortium, homes)
        job = proposer.propose(start=str(start), base_by_hash=True, training={"rounds": 2})
        start.unlink()
        for other in others:
            wait_until(folder, peers, other.jobs)
            other.job(job.id).approve()
        command = [sys.executable, "-m", "p2pfl", "run", __file__, "--config", ".", "--", "--member"]
        command += map(str, (ADAPTER_WEIGHTS, base_bytes, 0, 0))
        scripts = [subprocess.Popen(command, cwd=home, stdout=subprocess.DEVNULL) for home in homes]
        for script in scripts:
            cleanup.callback(script.kill)
        if any(script.wait() for script in scripts):
            sys.exit("a script has failed")
        cleanup.close()
        values = torch.full((32,), BASE_VALUE, dtype=torch.bfloat16).view(torch.uint8).numpy().tobytes()
        found = sum(path.read_bytes().count(values) for path in folder.rglob("*") if path.is_file())
        return {"disk_bytes": disk_bytes(folder), "base_bytes": found * len(values)}


def parsed_options() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--millions", type=float, default=11, help="of trained weights")
    parser.add_argument("--gigabytes", type=float, default=1, help="of the frozen base")
    parser.add_argument("--rounds", type=int, default=12)
    parser.add_argument("--peers", type=int, default=4, help="in the part peak")
    parser.add_argument("--bits", type=int, choices=(32, 16), default=32, help="in the part peak")
    parser.add_argument("--algorithm", help="in the part peak, in place of the default")
    parser.add_argument("--repeats", type=int, default=3, help="in the part outer")
    parser.add_argument("--validation-ms", type=int, default=500, help="in the part outer")
    parser.add_argument("--member", type=int, nargs=4, help=argparse.SUPPRESS)
    parser.add_argument("--validating-member", type=int, nargs=2, help=argparse.SUPPRESS)
    return parser.parse_args()


def main() -> None:
    """Measure the chosen parts."""
    options = parsed_options()
    if options.validating_member:
        validating_member(*options.validating_member)
        return
    if options.member:
        member(*options.member)
        return
    os.environ["OMP_NUM_THREADS"] = "1"
    figures = {}
    values = {}
    if "base" in options.parts:
        size = int(options.gigabytes * 1e9)
        rounds = 3 * options.rounds  # These rounds are short.
        without = figures["no_base"] = trial(3, rounds, ADAPTER_WEIGHTS)
        beside = figures["base"] = trial(3, rounds, ADAPTER_WEIGHTS, size)
        values["over_no_base"] = beside["seconds"] / without["seconds"]
        values["bases_in_memory"] = (beside["peer_bytes"] - without["peer_bytes"]) / size
        values["bases_on_disk"] = (beside["disk_bytes"] - without["disk_bytes"]) / size
    if "peak" in options.parts:
        weights = int(options.millions * 1e6)
        tiny = trial(3, 4, ADAPTER_WEIGHTS, interval=0.2)
        peak = figures["peak"] = trial(
            options.peers,
            options.rounds,
            weights,
            adam=True,
            bits=options.bits,
            algorithm=options.algorithm,
            interval=0.1,
        )
        name = "copies_in_memory" if options.bits == 32 else "copies_in_memory_16"
        values[name] = (peak["peer_bytes"] - tiny["peer_bytes"]) / (4 * weights)
        values["copies_on_disk"] = 1 + peak["member_bytes"] / (4 * weights)  # A trial has one initial model for all.
    if "hash" in options.parts:
        figures["hash"] = job_by_hash(int(options.gigabytes * 1e9))
        values["hashed_base_bytes"] = figures["hash"]["base_bytes"]
    if "auc" in options.parts:
        local = figures["local_auc"] = trial(3, 10 * options.rounds, ADAPTER_WEIGHTS, auc="local")
        shared = figures["shared_auc"] = trial(3, 10 * options.rounds, ADAPTER_WEIGHTS, auc="shared")
        values["added_by_auc"] = shared["seconds"] / local["seconds"] - 1
    if "outer" in options.parts:
        figures |= beside_fedavg(int(options.millions * 1e6), options.repeats, options.validation_ms)
        values["spectral_over_fedavg"] = figures["spectral"]["seconds"] / figures["fedavg"]["seconds"]
    targets = {
        name: {"value": round(value, 2), "target": TARGETS[name], "met": round(value, 2) <= TARGETS[name]}
        for name, value in values.items()
    }
    print(json.dumps({"benchmark": "script_round", "figures": figures, "targets": targets}))


if __name__ == "__main__":
    main()

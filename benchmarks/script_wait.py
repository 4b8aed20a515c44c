"""How long a script waits between two local rounds: real members under `serve`, beside NVIDIA FLARE and gloo.

    python benchmarks/script_wait.py [--shapes wide] [--mbits 0 600] [--against COMMIT] [--timeline]

The wait lasts from the end of a round's last step to the end of the next round's first forward pass. It includes
`evaluate=`. The figures are means over all members and all rounds but the first. Settings are the defaults.

With `--mbits`, a run has a network namespace of its own, in which all members share one link of that rate; this needs
root. 0 is plain loopback. FLARE takes part if it is installed, with its faster format for tensors. A member's CPU time
is that of its script and its peer, without the local steps. A copy is the trained weights in float32. Needs Linux.
"""

import argparse
import json
import os
import shlex
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, field, replace
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path
from string import ascii_lowercase
from typing import Any

import numpy as np
import psutil

HERE = Path(__file__).resolve().parent
MEMBER = HERE / "protocol/waiting_member.py"
ARRIVAL = "a chunk has arrived"
Figures = dict[str, Any]


@dataclass(frozen=True)
class Job:
    """One run. `way` is p2pfl, earlier, flare or gloo. `is_piped` puts the link for ssh between script and peer."""

    model: str = "wide"
    weights: int = 11_000_000
    optimizer: str = "adamw"
    members: int = 3
    averaging: Mapping[str, Any] = field(default_factory=dict)
    is_piped: bool = False
    way: str = "p2pfl"
    mbits: float = 0
    rounds: int = 8
    training_seconds: float = 1.0
    folder: str = ""


SHAPES = {
    "wide": Job(),
    "bits16": Job(averaging={"bits": 16}),
    "small": Job(weights=65_000),
    "many": Job("many"),
    "embedding": Job("embedding"),
    "lora": Job("lora"),
    "sgd": Job(optimizer="sgd"),
    "ring": Job(members=5, averaging={"topology": "ring", "last_sum": True}),
    "ssh": Job(is_piped=True),
    "gpt2": Job("gpt2"),
}
TARGETS = {
    "wide, shaped: over our bytes": 1.25,
    "wide, shaped: over flare": 0.7,
    "bits16, shaped: over flare": 0.45,
    "wide, loopback: over flare": 0.4,
    "wide, loopback: CPU time over earlier": 0.65,
    "wide, loopback: copies written": 4,
    "wide, shaped: copies after the last chunk": 0.1,
    "wide, loopback: memory over earlier": 1.05,  # The margins are guesses at the noise.
    "small, loopback: over earlier": 1.1,
    "gpt2, loopback: over flare": 0.33,
}


# One run, in a process of its own


def shape_link(mbits: float) -> None:
    """Move this process into a new network namespace, whose only device carries so many Mbit/s."""
    try:
        os.unshare(os.CLONE_NEWNET)
    except PermissionError:
        sys.exit("a shaped link needs root; run this as root, or with --mbits 0")
    for command in ("ip link set lo up", f"tc qdisc add dev lo root tbf rate {mbits}mbit burst 256k latency 50ms"):
        subprocess.run(command.split(), check=True)


def started(cleanup: ExitStack, command: Sequence[object], log: Path, **variables: str) -> subprocess.Popen[bytes]:
    """Start Python with these arguments and further environment variables, until `cleanup` kills it."""
    with log.open("wb") as file:
        process = subprocess.Popen(
            [sys.executable, *map(str, command)], stdout=file, stderr=file, cwd=log.parent, env=os.environ | variables
        )
    cleanup.callback(process.wait)
    cleanup.callback(process.kill)
    return process


def peak_memory(scripts: Sequence[subprocess.Popen[bytes]], peers: Sequence[psutil.Process] = ()) -> int:
    """Wait for the scripts. Return the most anonymous memory that one of the peers has had meanwhile, in bytes."""
    peak = 0
    while any(script.poll() is None for script in scripts) and not any(script.poll() for script in scripts):
        with suppress(psutil.NoSuchProcess):
            peak = max([peak, *(info.rss - info.shared for info in map(psutil.Process.memory_info, peers))])
        time.sleep(0.02)
    if any(script.poll() for script in scripts):
        sys.exit("a script has failed")
    return peak


def run_p2pfl(job: Job, cleanup: ExitStack) -> int:
    """Found a consortium, and run the job. Return the peak of a peer's memory."""
    from waiting_member import Net  # noqa: PLC0415 - only a run has the job in its environment

    import p2pfl  # noqa: PLC0415 - the run's path chooses the release
    from p2pfl.demo.consortium import found_consortium, wait_until  # noqa: PLC0415

    folder = Path(job.folder)
    homes = [folder / name for name in ascii_lowercase[: job.members]]
    found_consortium(folder, "aes", {home.name: ("unused", {"x": np.ones(1)}) for home in homes})
    logged = [{"STAGES_FILE": str(folder / "stages.jsonl")} if home == homes[0] else {} for home in homes]
    servers = [
        started(cleanup, ["-m", "p2pfl", "serve", home], home.with_suffix(".log"), **variables)
        for home, variables in zip(homes, logged, strict=True)
    ]
    p2pfl.save_model(Net(), start := folder / "start.safetensors")
    proposer, *others = map(p2pfl.Consortium, homes)
    proposed = proposer.propose(start=str(start), training={"rounds": job.rounds}, averaging=dict(job.averaging))
    for other in others:
        wait_until(folder, servers, other.jobs)
        other.job(proposed.id).approve()
    wait_until(folder, servers, lambda: all(any(home.glob("jobs/*/run/*.sock")) for home in homes))
    peers = [each for server in servers for each in psutil.Process(server.pid).children(recursive=True)]
    scripts = []
    for number, (home, server) in enumerate(zip(homes, servers, strict=True)):
        variables = logged[number] | {"WAIT_PEER": str(server.pid)}
        command = ["-m", "p2pfl", "run", MEMBER, "--config", home, "--", number]
        if job.is_piped:
            variables["P2PFL_VIA"] = shlex.join([sys.executable, "-m", "p2pfl", "script-link", str(home), proposed.id])
            command = [MEMBER, number]
        scripts.append(started(cleanup, command, folder / f"script-{number}.log", **variables))
    return peak_memory(scripts, peers)


def run_flare(job: Job) -> None:
    """Run FLARE's simulator, in which the server and each client have their own process."""
    from nvflare.app_opt.pt.recipes.fedavg import FedAvgRecipe  # noqa: PLC0415 - optional
    from nvflare.client.config import ExchangeFormat  # noqa: PLC0415
    from nvflare.recipe import SimEnv  # noqa: PLC0415
    from waiting_member import Net  # noqa: PLC0415 - only a run has the job in its environment

    recipe = FedAvgRecipe(
        name="beside",
        min_clients=job.members,
        num_rounds=job.rounds,
        model=Net(),
        train_script=str(MEMBER),
        server_expected_format=ExchangeFormat.PYTORCH,
    )
    recipe.execute(SimEnv(num_clients=job.members, num_threads=job.members, workspace_root=f"{job.folder}/flare"))


def run(job: Job) -> None:
    """Leave the members' readings in the job's folder."""
    if job.mbits:
        shape_link(job.mbits)
    folder = Path(job.folder)
    with ExitStack() as cleanup:
        if job.way == "flare":
            run_flare(job)
        elif job.way == "gloo":
            peak_memory([started(cleanup, [MEMBER, each], folder / f"{each}.log") for each in range(job.members)])
        else:
            (folder / "memory.txt").write_text(str(run_p2pfl(job, cleanup)))


# The figures


def stages_of(folder: Path, rounds: Sequence[Mapping[str, float]]) -> Iterator[list[dict[str, Any]]]:
    """Yield the first member's stages in each of its waits, with times from that wait's beginning."""
    calls = [json.loads(line) for line in (folder / "stages.jsonl").read_text().splitlines()]
    for before, after in pairwise(rounds):
        zero = before["ended"]
        inside = (call for call in calls if zero <= call["ended"] <= after["began"])
        yield [call | {"began": call["began"] - zero, "ended": call["ended"] - zero} for call in inside]


def written_after_arrival(calls: Sequence[Mapping[str, Any]]) -> int:
    """Return the bytes that a peer writes from its last chunk to the end of its checkpoint."""
    written = {call["stage"]: call["written"] for call in calls}
    return int(written["checkpoint"] - written[ARRIVAL]) if {"checkpoint", ARRIVAL} <= written.keys() else 0


def print_timeline(waits: Sequence[Sequence[Mapping[str, Any]]]) -> None:
    """Print the medians of when each call of a stage began and ended. Very short calls are only noise."""
    spans = defaultdict(list)
    for calls in waits:
        counts: dict[str, int] = defaultdict(int)
        for call in calls:
            if call["stage"] == ARRIVAL or call["ended"] - call["began"] > 0.002:
                counts[call["stage"]] += 1
                spans[call["stage"], counts[call["stage"]]].append((call["began"], call["ended"]))
    usual = [(*np.median(each, axis=0), stage) for (stage, _), each in spans.items() if 2 * len(each) > len(waits)]
    for began, ended, stage in sorted(usual):
        print(f"    {began:6.3f} to {ended:6.3f} s  {stage}")


def figures_of(job: Job, *, prints_timeline: bool) -> Figures:
    """Return the figures of a run that has ended."""
    folder = Path(job.folder)
    readings = [json.loads((folder / f"readings-{each}.json").read_text()) for each in range(job.members)]
    pairs = [pair for each in readings for pair in pairwise(each["rounds"][1:])]
    waits = [after["began"] - before["ended"] for before, after in pairs]
    size = readings[0]["model_bytes"]

    def per_round(counter: str) -> float:
        return statistics.mean(after[counter] - before[counter] for before, after in pairs)

    figures = {"wait": statistics.mean(waits), "longest_wait": max(waits), "gpu_bytes": readings[0]["gpu_bytes"]}
    if job.mbits:
        figures["link_seconds"] = 8 * per_round("sent") / (1e6 * job.mbits)
    if job.way in ("p2pfl", "earlier"):
        stages = list(stages_of(folder, readings[0]["rounds"][1:]))
        figures["cpu_seconds"] = per_round("cpu") - statistics.mean(after["training_cpu"] for _, after in pairs)
        figures["copies_written"] = per_round("written") / size
        figures["copies_after_last_chunk"] = statistics.mean(map(written_after_arrival, stages)) / size
        figures["peer_bytes"] = int((folder / "memory.txt").read_text())
        if prints_timeline:
            print_timeline(stages)
    return {name: round(value, 3) for name, value in figures.items()} | {"digest": readings[0]["digest"][:12]}


def measure(job: Job, environment: Mapping[str, str], *, prints_timeline: bool) -> Figures:
    """Make a run in a new folder. If it fails, show the ends of its logs, and exit."""
    with tempfile.TemporaryDirectory() as folder:
        job = replace(job, folder=folder)
        paths = [environment.get("PYTHONPATH"), os.environ.get("PYTHONPATH"), MEMBER.parent, HERE / "harness/stages"]
        variables = {
            "WAIT_JOB": json.dumps(asdict(job)),
            "PYTHONPATH": os.pathsep.join(map(str, filter(None, paths))),
            "OMP_NUM_THREADS": str(max(1, len(os.sched_getaffinity(0)) // job.members)),
            "GLOO_SOCKET_IFNAME": "lo",
        }
        with Path(folder, "run.log").open("wb") as log:
            command = [sys.executable, __file__, "--run"]
            subprocess.run(command, env={**environment, **variables}, cwd=folder, stdout=log, stderr=log, check=False)
        if len(list(Path(folder).glob("readings-*.json"))) < job.members:
            sys.exit("\n".join(f"{path.name}: {path.read_text()[-1500:]}" for path in Path(folder).glob("*.log")))
        return figures_of(job, prints_timeline=prints_timeline)


def ratios_of(ways: Mapping[str, Figures]) -> dict[str, float]:
    """Compare p2pfl with the other ways, for one shape and link."""
    own = ways["p2pfl"]
    ratios = {f"over {way}": own["wait"] / other["wait"] for way, other in ways.items() if way != "p2pfl"}
    ratios |= {"copies written": own["copies_written"], "copies after the last chunk": own["copies_after_last_chunk"]}
    if "link_seconds" in own:
        ratios["over our bytes"] = own["wait"] / own["link_seconds"]
    if "earlier" in ways:
        ratios["CPU time over earlier"] = own["cpu_seconds"] / ways["earlier"]["cpu_seconds"]
        ratios["memory over earlier"] = own["peer_bytes"] / ways["earlier"]["peer_bytes"]
    return {name: round(value, 2) for name, value in ratios.items()}


def parsed_options() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--shapes", nargs="+", choices=SHAPES, default=["wide"])
    parser.add_argument("--mbits", nargs="+", type=float, default=[0, 600] if os.geteuid() == 0 else [0])
    others = ["flare", "gloo"] if find_spec("nvflare") else ["gloo"]
    parser.add_argument("--beside", nargs="*", choices=("flare", "gloo"), default=others)
    parser.add_argument("--against", metavar="COMMIT", help="also measure this commit, or the source in this folder")
    parser.add_argument("--rounds", type=int, default=Job.rounds, help="at least 3; 8 time two periods of spectral")
    parser.add_argument("--training-seconds", type=float, default=Job.training_seconds, help="at least, in a round")
    parser.add_argument("--millions", type=float, help="of weights, in place of the shape's")
    parser.add_argument("--timeline", action="store_true", help="print the stages of one member's wait")
    return parser.parse_args()


def main() -> None:
    """Measure each shape on each link."""
    from harness.calibration import report  # noqa: PLC0415 - a run's path lacks this folder
    from harness.earlier_release import environments  # noqa: PLC0415

    options = parsed_options()
    figures = {}
    values = {}
    with tempfile.TemporaryDirectory() as source:
        ways = {way: dict(os.environ) for way in ("p2pfl", *options.beside)}
        if options.against and Path(options.against).is_dir():
            ways["earlier"] = os.environ | {"PYTHONSAFEPATH": "1", "PYTHONPATH": str(Path(options.against).resolve())}
        elif options.against:
            ways["earlier"] = environments(options.against, Path(source))["earlier"]
        for shape in options.shapes:
            for mbits in options.mbits:
                job = replace(
                    SHAPES[shape], mbits=mbits, rounds=options.rounds, training_seconds=options.training_seconds
                )
                if options.millions:
                    job = replace(job, weights=round(1e6 * options.millions))
                print(label := f"{shape}, {f'{mbits:g} Mbit/s' if mbits else 'loopback'}")
                figures[label] = measured = {}
                for way, environment in ways.items():
                    measured[way] = measure(replace(job, way=way), environment, prints_timeline=options.timeline)
                    print(f"  {way}: {measured[way]}", flush=True)
                ratios = ratios_of(measured)
                print(f"  {ratios}", flush=True)
                values |= {f"{shape}, {'shaped' if mbits else 'loopback'}: {name}": ratios[name] for name in ratios}
    targets = {
        name: {"value": values[name], "target": target, "met": values[name] <= target}
        for name, target in TARGETS.items()
        if name in values
    }
    report("script_wait", figures, targets)


if __name__ == "__main__":
    if sys.argv[1:] == ["--run"]:
        run(Job(**json.loads(os.environ["WAIT_JOB"])))
    else:
        main()

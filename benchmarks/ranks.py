"""What a round costs a member that trains with four ranks, compared with one rank.

    python benchmarks/ranks.py                  # about three minutes
    python benchmarks/ranks.py --megabytes 5

Three members with real peers and masks run `p2pfl.join`, each with Adam in `keep`. The first has the ranks, on gloo.
A round's *overhead* is the time from the end of its training until the slowest rank can train again. Its *processor
time* is what the ranks and their peer use meanwhile, which depends less on the load of the machine.

With `--rounds 4` and 25 MB, on an idle Xeon of docs/benchmarks.md, four ranks have the median overhead of one. The
processor time is 0.76 s for one rank, 1.13 s for four replicas, and 1.25 s for four shards. Each further rank costs a
copy of the average over TCP, and a hash of its state in `keep`. Shards also travel to rank 0.
"""

import argparse
import multiprocessing
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

import psutil  # It comes with libp2p.
import torch
import torch.distributed as dist
from harness.calibration import report
from torch import nn

import p2pfl
from p2pfl.core.config import PeerConfig
from p2pfl.crypto.charter.signing import sign_charter
from p2pfl.node.charter.membership import join_charter
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.disk.charter_file import save_charter
from p2pfl.node.disk.home import create_home
from p2pfl.trial.local_federation import free_ports

WAYS = {"one rank": (1, False), "four replicas": (4, False), "four shards": (4, True)}
"""The number of ranks, and whether they shard the model."""
WIDTH = 512
"""A layer of this width has 1 MB."""
WARM_ROUNDS = 2
TARGET = 2.0


class Pause(NamedTuple):
    """Between two trainings, at one rank: the seconds, and the processor seconds of that rank and of its peer."""

    seconds: float
    of_rank: float
    of_peer: float


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=25)
    parser.add_argument("--rounds", type=int, default=8)
    arguments = parser.parse_args()
    figures = {}
    for way, (ranks, is_sharded) in WAYS.items():
        with tempfile.TemporaryDirectory() as path:
            figures[way] = measure(Path(path), arguments.megabytes, arguments.rounds, ranks, is_sharded)
        print(f"{way:<16}" + "".join(f"  {name} {value:.3f} s" for name, value in figures[way].items()), flush=True)
    targets = {}
    for way in ("four replicas", "four shards"):
        for figure in ("overhead", "processor time"):
            ratio = figures[way][figure] / figures["one rank"][figure]
            targets[f"{way}, {figure}"] = {"value": round(ratio, 2), "target": TARGET, "met": ratio <= TARGET}
            print(f"{way}, {figure}: {ratio:.2f} times that of one rank; at most {TARGET}")
    report("ranks", figures, targets)


def measure(path: Path, megabytes: int, rounds: int, ranks: int, is_sharded: bool) -> dict[str, float]:
    """Return the medians over the rounds of one federation."""
    first, *others = members(path, megabytes, WARM_ROUNDS + rounds + 1)
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["torch._dynamo", "torch.distributed.fsdp", "p2pfl.script.links.ranks.meeting"])
    scripts = [(first, megabytes, rank, ranks, is_sharded) for rank in range(ranks)]
    scripts += [(folder, megabytes, 0, 1, False) for folder in others]
    with context.Pool(len(scripts)) as pool:
        pauses_by_rank = pool.starmap(script, scripts, chunksize=1)[:ranks]
    pauses_by_round = list(zip(*pauses_by_rank, strict=True))[WARM_ROUNDS:]
    of_ranks = [sum(pause.of_rank for pause in pauses) for pauses in pauses_by_round]
    of_peer = [sum(pause.of_peer for pause in pauses) for pauses in pauses_by_round]
    return {
        "overhead": statistics.median(max(pause.seconds for pause in pauses) for pauses in pauses_by_round),
        "processor time": statistics.median(map(sum, zip(of_ranks, of_peer, strict=True))),
        "of that in the ranks": statistics.median(of_ranks),
    }


def network(megabytes: int) -> nn.Module:
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(megabytes)))


def members(path: Path, megabytes: int, rounds: int) -> list[Path]:
    """Return the folders of three members that have signed a charter."""
    start = path / "start.safetensors"
    p2pfl.save_model(network(megabytes), start)
    charter = draft_charter(path, "ranks", "script", {"training": {"rounds": rounds}}, start=start)
    homes = []
    for number, port in enumerate(free_ports(3)):
        address = (f"/ip4/127.0.0.1/tcp/{port}",)
        config = PeerConfig(name=f"m{number}", charter="../charter.toml", listen=address, announce=address)
        homes.append(create_home(path / config.name, config)[0])
        charter = join_charter(charter, homes[-1].member(charter))
    for home in homes:
        signer = home.signer(charter.security.suite)
        charter = sign_charter(charter, home.config.name, signer.identity, signer.sm2_key)
    save_charter(path / "charter.toml", charter)
    return [home.path for home in homes]


def script(folder: Path, megabytes: int, rank: int, ranks: int, is_sharded: bool) -> list[Pause]:
    """Be one rank of a member, and return the pause after each round but the last."""
    torch.set_num_threads(1)
    model: Any = network(megabytes)
    if ranks > 1:
        from torch.distributed.fsdp import fully_shard  # noqa: PLC0415

        dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=ranks)
        model = fully_shard(model) if is_sharded else nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-4)
    pauses = []
    began = None
    with p2pfl.join(folder, model, keep=[optimizer]) as federation:
        for _ in federation:
            if began is not None:
                pauses.append(Pause(*(now - then for now, then in zip(clocks(), began, strict=True))))
            optimizer.zero_grad()
            model(torch.randn(4, WIDTH)).square().mean().backward()
            optimizer.step()
            if ranks > 1:
                dist.barrier()
            began = clocks()
    if ranks > 1:
        dist.destroy_process_group()
    return pauses


def clocks() -> Pause:
    peers = [child.cpu_times() for child in psutil.Process().children()]
    return Pause(time.perf_counter(), time.process_time(), sum(peer.user + peer.system for peer in peers))


if __name__ == "__main__":
    main()

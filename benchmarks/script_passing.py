"""What it costs to pass a model between a script and its peer, in copies of that model.

Both ends are the real ones, in two threads of this process, without a network. A round passes the model there and back.
Time is the processor time of both ends for one way, divided by that of one copy into memory that is in use already.
Memory is the peak above the script's model and the peer's vectors before and after a round, from Linux's /proc.

A copy of 100 MB takes about 25 ms on the Xeon of docs/benchmarks.md. There, a torch module takes 2.8 copies of time
and 1.06 of memory, and a dict of numpy's arrays 2.6 and 1.03.

There are no figures for JAX and Keras. Each average becomes new arrays there, which exist beside the old ones for a
moment. What a script gives as `keep` is not counted, and passes through the socket. On a Mac, the shared memory is a
temporary file without a name. The system may write that to the disk of `TMPDIR`.
"""

import argparse
import ctypes
import gc
import json
import re
import statistics
import tempfile
import threading
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

import p2pfl
from p2pfl.learning.starting_point import start_from
from p2pfl.learning.tasks.script import Script
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.disk.charter_file import save_charter
from p2pfl.node.jobs.training.script.channel import Channel, connect
from p2pfl.node.jobs.training.script.messages import (
    Evaluate,
    Evaluated,
    TrainAnswer,
)
from p2pfl.node.jobs.training.script.task import JoinedScript, ScriptLink
from p2pfl.script.frameworks import weights_of
from p2pfl.script.joined import Joined
from p2pfl.script.links.peer_link import PeerLink
from p2pfl.script.loop.lifetime import Lifetime
from p2pfl.script.session import Session

TENSORS = 50
TARGETS = {"copies_in_time": 3.0, "copies_in_memory": 1.0}


def main() -> None:
    """Measure with a torch module and with a dict of numpy's arrays."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=15)
    options = parser.parse_args()
    torch.set_num_threads(1)
    values = options.megabytes * 1_000_000 // 4 // TENSORS
    arrays = {str(number): np.full(values, 0.5, np.float32) for number in range(TENSORS)}
    module = torch.nn.ParameterList(torch.from_numpy(array) for array in arrays.values())  # in the same memory
    figures = {}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        p2pfl.save_model(arrays, folder / "start.safetensors")
        save_charter(
            folder / "charter.toml", draft_charter(folder, "x", "script", {}, start=folder / "start.safetensors")
        )
        for kind, model in (("torch", module), ("numpy", arrays)):
            figures[kind] = measure(folder, model, list(arrays.values()), options.rounds)
            print(kind, figures[kind])
    targets = {}
    for figure, target in TARGETS.items():
        worst = max(each[figure] for each in figures.values())
        targets[figure] = {"value": worst, "target": target, "met": round(worst, 1) <= target}
    print(json.dumps({"benchmark": "script_passing", "figures": figures, "targets": targets}))


def measure(folder: Path, model: Any, arrays: list[np.ndarray], rounds: int) -> dict[str, float]:
    """Return the figures for a model whose values are in `arrays`."""
    task = Script()
    start_from(task, folder / "initial.safetensors")
    vector = np.concatenate(arrays)
    copy_seconds = seconds_of_a_copy(arrays, np.split(vector, TENSORS))
    run = Path(tempfile.mkdtemp(dir=folder))
    # A daemon, or a failure on the side of the script would leave the peer waiting forever.
    peer = threading.Thread(target=serve, args=(task, vector, run, rounds + 1), daemon=True)
    peer.start()
    home = SimpleNamespace(charter_path=folder / "charter.toml", run_path=run)
    link = PeerLink(SimpleNamespace(home=lambda: home, connect=lambda: wait_for_peer(run)))
    # What the preparation has freed must be gone by now, or its release would lower the peak.
    gc.collect()
    libc = ctypes.CDLL(None)
    if hasattr(libc, "malloc_trim"):  # only in glibc
        libc.malloc_trim(0)
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before = memory("VmRSS")
    cached = memory("RssFile")
    starts = []
    for number in Joined(Session(link, weights_of(model, []), None, None, {}), Lifetime(), None):
        starts.append(time.process_time())
        for array in arrays:
            array[0] += 1  # or the script is warned that it does not train
        if number == rounds:
            break
    counted_twice = shared_memory() / 2  # Both ends map the shared memory.
    # The trained vector is the peer's result, and the pages of the mapped start file are the system's cache.
    peak = memory("VmHWM") - counted_twice - vector.nbytes - (memory("RssFile") - cached) - before
    link.exchange(TrainAnswer(None), lambda _: None)  # so that the peer ends
    link.disconnect()
    peer.join()
    seconds = float(np.median(np.diff(starts))) / 2
    return {
        "milliseconds": round(1000 * seconds, 1),
        "copy_milliseconds": round(1000 * copy_seconds, 1),
        "copies_in_time": round(seconds / copy_seconds, 2),
        "copies_in_memory": round(peak / sum(array.nbytes for array in arrays), 2),
    }


def serve(task: Script, vector: np.ndarray, run: Path, rounds: int) -> None:
    """Be the peer: have the script train in each round."""
    link = ScriptLink(run)
    joined = JoinedScript(task)
    joined.accept_hello(link.hello, link)
    steps = joined.make_steps(1)
    for number in range(rounds):
        steps.run(vector, number, lambda _: True, lambda: None)
    link.ask(Evaluate(), Evaluated)  # The script ends the connection.


def wait_for_peer(run: Path) -> Channel:
    """Return a connection to the peer, once it listens."""
    while (channel := connect(run)) is None:
        time.sleep(0.01)
    return channel


def seconds_of_a_copy(sources: list[np.ndarray], destinations: list[np.ndarray]) -> float:
    """Return the median processor time of copying all arrays."""
    seconds = []
    for _ in range(9):
        start = time.process_time()
        for source, destination in zip(sources, destinations, strict=True):
            np.copyto(destination, source)
        seconds.append(time.process_time() - start)
    return statistics.median(seconds)


def shared_memory() -> int:
    """Return the resident bytes of shared mappings. `RssShmem` misses them where they are of a temporary file."""
    mappings = Path("/proc/self/smaps").read_text()
    return 1024 * sum(map(int, re.findall(r" rw-s .*?\nRss: +(\d+)", mappings, re.DOTALL)))


def memory(field: str) -> int:
    """Return a figure of this process's memory, in bytes."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return 1024 * next(int(line.split()[1]) for line in lines if line.startswith(f"{field}:"))


if __name__ == "__main__":
    main()

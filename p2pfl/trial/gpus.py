"""Deals a trial's copies out over this machine's NVIDIA GPUs, without loading a framework."""

import re
import subprocess
from collections.abc import Collection, Mapping, Sequence
from itertools import takewhile

VISIBLE = "CUDA_VISIBLE_DEVICES"
ON_DEMAND = {"XLA_PYTHON_CLIENT_PREALLOCATE": "false", "TF_FORCE_GPU_ALLOW_GROWTH": "true"}
"""Without these, the first copy that uses JAX or TensorFlow takes most of a GPU's memory."""
LISTING_SECONDS = 20
_OUT_OF_MEMORY = re.compile(
    r"torch\.(cuda\.)?OutOfMemoryError|(CUDA|HIP|XPU|MPS backend)( error:)? out of memory|_STATUS_ALLOC_FAILED"
    r"|RESOURCE_EXHAUSTED: Out of memory|OOM when allocating tensor.*GPU"
)
"""How torch, NVIDIA's libraries, JAX and TensorFlow say it."""
_OF_DEVICE = re.compile(r"CUDA (driver )?error|CUDA_ERROR_|CU(BLAS|DNN)_STATUS_")
"""Errors that only one GPU may have, as when it is reserved for another program, or too old."""


def visible_gpus(environment: Mapping[str, str]) -> list[str]:
    """Return the GPUs that exist, and that this environment allows, as entries of `CUDA_VISIBLE_DEVICES`."""
    listing = _listing(environment)
    count = sum(line.startswith("GPU ") for line in listing.splitlines())
    numbers = [] if "MIG-" in listing else list(map(str, range(count)))  # The parts of a divided GPU have only UUIDs.
    if VISIBLE not in environment:
        return numbers
    entries = [entry.strip() for entry in environment[VISIBLE].split(",")]
    uuids = re.findall(r"UUID: ([^)]+)", listing)

    def exists(entry: str) -> bool:
        if entries[0].isdigit():
            return entry in numbers
        return entry.startswith(("GPU-", "MIG-")) and sum(uuid.startswith(entry) for uuid in uuids) == 1

    return list(takewhile(exists, entries))  # CUDA ignores all that follows an invalid entry, such as -1.


def _listing(environment: Mapping[str, str]) -> str:
    """Return the driver's list of all GPUs; empty without a driver."""
    try:
        return subprocess.check_output(
            ["nvidia-smi", "-L"],  # noqa: S607 - its place depends on the driver
            env=environment,
            text=True,
            stderr=subprocess.DEVNULL,
            timeout=LISTING_SECONDS,
        )
    except OSError, subprocess.SubprocessError:
        return ""


def with_gpu(environment: Mapping[str, str], gpus: Sequence[str], turn: int) -> dict[str, str]:
    """Return the environment of the copy with this number, whose default GPU is the next in turn.

    The others stay visible behind it, for a script that names `cuda:1` or spreads its model over several.
    """
    dealt = {**ON_DEMAND, **environment}
    if len(gpus) > 1:
        first = turn % len(gpus)
        dealt[VISIBLE] = ",".join([*gpus[first:], *gpus[:first]])
    return dealt


def gpu_advice(error: str, gpus: Sequence[str], turn: int, running: Collection[int]) -> str:
    """Return what to do if a copy's error comes from its GPU; empty for any other error.

    Args:
        error: the end of the copy's output.
        gpus: those that the trial deals out.
        turn: the copy's number in `with_gpu`.
        running: the numbers of all copies that ran at the time, with its own.
    """
    count = max(1, len(gpus))
    name = f"GPU {gpus[turn % count]}" if gpus else "the GPU"
    others = ",".join(gpu for gpu in gpus if gpu != gpus[turn % count])
    if not _OUT_OF_MEMORY.search(error):
        if others and _OF_DEVICE.search(error):
            return f"this copy ran on {name}; if the others work, leave it out with {VISIBLE}={others}"
        return ""
    copies = sum(each % count == turn % count for each in running)
    if copies > 1:
        problem = f"{name} ran out of memory with {copies} copies of the script on it, where a real member runs one"
        step = "try the script with smaller batches, a smaller model, fewer peers, or on the CPU"
    else:
        problem = f"{name} ran out of memory with only one copy of the script on it"
        step = "use smaller batches or a smaller model"
    if others:
        return f"{problem}; if another program uses it, leave it out with {VISIBLE}={others}, or else {step}"
    return f"{problem}; unless another program has filled it, {step}"

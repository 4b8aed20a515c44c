"""Compiles `simulated.cpp`, and adds its device to torch for the rest of the process."""

import ctypes
import os
import subprocess
import zlib
from contextlib import nullcontext
from functools import cache
from pathlib import Path
from types import ModuleType

import torch

NAME = "simulated"
SOURCE = Path(__file__).with_suffix(".cpp")
_KERNELS = torch.library.Library("aten", "IMPL")


@cache
def library():
    version = f"{torch.__version__}-{zlib.crc32(SOURCE.read_bytes()):x}"
    path = SOURCE.parents[2] / "build" / "device" / f"{version}.so"
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        of_torch = Path(torch.__file__).parent
        unfinished = path.with_suffix(f".{os.getpid()}")
        options = ["-std=c++20", "-shared", "-fPIC", f"-I{of_torch}/include"]
        links = [f"-L{of_torch}/lib", "-lc10", "-ltorch_cpu"]
        subprocess.run([os.environ.get("CXX", "g++"), *options, SOURCE, *links, "-o", unfinished], check=True)
        unfinished.replace(path)
    return ctypes.CDLL(path)


def register():
    library()
    torch.utils.rename_privateuse1_backend(NAME)
    generator = torch.Generator()
    torch.ops.simulated.use_generator(generator)
    module = ModuleType(f"torch.{NAME}")
    vars(module).update(
        is_available=lambda: True,
        is_initialized=lambda: True,
        current_device=lambda: 0,
        device_count=lambda: 1,
        device=nullcontext,
        get_amp_supported_dtype=lambda: [torch.bfloat16, torch.float16],
        _is_in_bad_fork=lambda: False,
        manual_seed=generator.manual_seed,
        manual_seed_all=generator.manual_seed,
        get_rng_state=lambda *_: generator.get_state(),
        set_rng_state=lambda state, *_: generator.set_state(state),
    )
    torch._register_device_module(NAME, module)
    _KERNELS.impl("native_batch_norm", _batch_norm, "PrivateUse1")


def _batch_norm(inputs, weight, bias, mean, variance, *options):
    """Use the variant that declares its writes to the statistics, since only those are copied back from the CPU."""
    statistics = () if mean is None else (mean, variance)
    return torch._native_batch_norm_legit(inputs, weight, bias, *statistics, *options)


def counter(name):
    """Return a global variable of `simulated.cpp`, whose `value` can be read and set."""
    return ctypes.c_int64.in_dll(library(), name)

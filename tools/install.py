"""Installs packages into the environment that runs this file, in the versions of constraints.txt.

Usage: python tools/install.py [--torch auto|cpu|default] ARGUMENTS OF PIP INSTALL
PyTorch comes first, because its default build for Linux brings gigabytes of CUDA. No bytecode is compiled.
"""

import argparse
import os
import re
import shlex
import shutil
import subprocess
import sys
from importlib import metadata
from pathlib import Path

CONSTRAINTS = Path(__file__).resolve().parents[1] / "constraints.txt"
PYTHON = sys.executable
PIP = (PYTHON, "-m", "pip", "install", "--quiet", "--no-compile")
UV = (PYTHON, "-m", "uv", "pip", "install", "--quiet", "--python", PYTHON)
_OWN_SOURCE = re.compile(r"^[^=]*\.(index-url|no-index|proxy)=", re.MULTILINE)
"""Lines of `pip config list` that say where packages must come from. uv does not read pip's settings."""


def install(arguments: list[str], torch_build: str) -> bool:
    """Install PyTorch, and then what these arguments of `pip install` name; return whether that worked."""
    has_uv = is_installed("uv") or succeeds(*PIP, pinned("uv"), may_fail=True)
    if not is_installed("torch") and not install_torch(torch_build, has_uv):
        return False
    arguments = ["--constraint", os.path.relpath(CONSTRAINTS), *arguments]
    may_use_uv = has_uv and not _OWN_SOURCE.search(output_of(PYTHON, "-m", "pip", "config", "list"))
    if may_use_uv and succeeds(*UV, *arguments, may_fail=True):
        return True
    return succeeds(*PIP, *arguments)


def install_torch(build: str, has_uv: bool) -> bool:
    """Install PyTorch without its requirements; return whether that worked."""
    torch = pinned("torch")
    wants_cpu = build == "cpu" or (build == "auto" and not has_gpu())
    if wants_cpu and sys.platform == "linux":  # Macs have only one build.
        # pip's own sources come first: a mirror, or a folder of wheels.
        if succeeds(*PIP, "--no-deps", f"{torch}+cpu", may_fail=True):
            return True
        if has_uv and succeeds(*UV, "--no-deps", "--torch-backend", "cpu", torch, may_fail=True):
            return True
        print(
            "warning: PyTorch's CPU build is out of reach, so this installs the default one, with gigabytes of CUDA; "
            "to avoid that, press Ctrl-C and set PIP_EXTRA_INDEX_URL to a mirror of PyTorch's CPU index"
        )
    return succeeds(*PIP, "--no-deps", torch)


def has_gpu() -> bool:
    return shutil.which("nvidia-smi") is not None and output_of("nvidia-smi", "-L").startswith("GPU ")


def pinned(name: str) -> str:
    """Return a package's line of constraints.txt, such as `torch==2.13.0`."""
    return next(line for line in CONSTRAINTS.read_text().splitlines() if line.startswith(f"{name}=="))


def is_installed(name: str) -> bool:
    """Return whether any build of a package's pinned version is installed."""
    try:
        version, _, _build = metadata.version(name).partition("+")
    except metadata.PackageNotFoundError:
        return False
    return f"{name}=={version}" == pinned(name)


def succeeds(*command: str, may_fail: bool = False) -> bool:
    """Print and run a command. The errors of one that `may_fail` are hidden, since another way follows."""
    print(shlex.join(command), flush=True)
    environment = {"UV_HTTP_RETRIES": "1", **os.environ}  # Behind a firewall, give up soon.
    has_worked = subprocess.run(command, env=environment, capture_output=may_fail, check=False).returncode == 0
    if may_fail and not has_worked:
        print("  that is not possible here; trying another way")
    return has_worked


def output_of(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--torch", choices=("auto", "cpu", "default"), default="auto", help="auto: cpu without a GPU")
    options, for_pip = parser.parse_known_args()
    sys.exit(0 if install(for_pip, options.torch) else 1)

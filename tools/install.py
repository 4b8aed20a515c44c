"""Installs packages into the environment that runs this file, in the versions of constraints.txt.

Usage: python tools/install.py [--torch auto|cpu|default|cuNNN|rocmN.N] ARGUMENTS OF PIP INSTALL
PyTorch comes first, because its default build for Linux brings gigabytes of CUDA. No bytecode is compiled.
"""

import argparse
import base64
import hashlib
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
FASTECDSA = "4.0.0"
"""A version with wheels. It is not in constraints.txt, which must also suit a libp2p that has its pin."""
_OWN_SOURCE = re.compile(r"^[^=]*\.(index-url|no-index|proxy)=", re.MULTILINE)
"""Lines of `pip config list` that say where packages must come from. uv does not read pip's settings."""


def install(arguments: list[str], torch_build: str) -> bool:
    """Install PyTorch, and then what these arguments of `pip install` name; return whether that worked."""
    has_uv = is_installed("uv") or succeeds(*PIP, pinned("uv"), may_fail=True)
    may_use_uv = has_uv and not _OWN_SOURCE.search(output_of(PYTHON, "-m", "pip", "config", "list"))
    if not is_installed("torch") and not install_torch(torch_build, has_uv, may_use_uv):
        return False
    if not succeeds(*PIP, "--no-deps", "--only-binary", "fastecdsa", pinned("libp2p"), f"fastecdsa=={FASTECDSA}"):
        return False
    widen_fastecdsa_pin(metadata.distribution("libp2p"))
    arguments = ["--constraint", os.path.relpath(CONSTRAINTS), *arguments]
    if may_use_uv and succeeds(*UV, *arguments, may_fail=True):
        return True
    return succeeds(*PIP, *arguments)


def widen_fastecdsa_pin(libp2p: metadata.Distribution) -> None:
    """Let the installed libp2p accept `FASTECDSA`.

    libp2p pins a version that needs a compiler and GMP, for the handshake secio, which p2pfl does not use. An override
    would last for one call of uv: the next `pip install` of an extra would try to build the pinned version.
    """
    path = next(Path(file.locate()) for file in libp2p.files or () if file.match("*.dist-info/METADATA"))
    old = path.read_bytes()
    new = re.sub(rb"(?m)^(Requires-Dist: fastecdsa)==([\d.]+)", rb"\1>=\2,<=" + FASTECDSA.encode(), old)
    record = path.with_name("RECORD")
    replace_file(record, record.read_bytes().replace(record_entry(old), record_entry(new)))
    replace_file(path, new)


def record_entry(content: bytes) -> bytes:
    """Return a file's hash and size, as a package's RECORD lists them."""
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=")
    return b"sha256=%s,%d" % (digest, len(content))


def replace_file(path: Path, content: bytes) -> None:
    """Put a new file in place. The old one may be a hard link into uv's cache, which other environments share."""
    new = path.with_suffix(".new")
    new.write_bytes(content)
    new.replace(path)


def install_torch(build: str, has_uv: bool, may_use_uv: bool) -> bool:
    """Install PyTorch without its requirements; return whether that worked."""
    torch = pinned("torch")
    if build.startswith(("cu", "rocm")):
        is_in_own_sources = succeeds(*PIP, "--no-deps", f"{torch}+{build}", may_fail=True)
        return is_in_own_sources or succeeds(*UV, "--no-deps", "--torch-backend", build, torch)
    if build == "auto" and not has_nvidia_gpu() and has_amd_gpu():
        if may_use_uv and succeeds(*UV, "--no-deps", "--torch-backend", "auto", torch, may_fail=True):
            return True
        print("warning: no build of PyTorch was found for this AMD GPU; name one, as in make install TORCH=rocm7.2")
    if build == "auto" and has_nvidia_gpu():
        # The default build needs a recent driver. uv chooses one for the driver that is here.
        if may_use_uv and succeeds(*UV, "--no-deps", "--torch-backend", "auto", torch, may_fail=True):
            return True
    elif build != "default" and sys.platform == "linux":  # Macs have only one build.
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


def has_amd_gpu() -> bool:
    """Ask the program that uv asks. It lists the CPU as gfx000."""
    program = "rocm_agent_enumerator"
    return shutil.which(program) is not None and re.search(r"gfx[1-9]", output_of(program)) is not None


def has_nvidia_gpu() -> bool:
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
    parser.add_argument("--torch", default="auto", help="auto: cpu without a GPU")
    options, for_pip = parser.parse_known_args()
    if not re.fullmatch(r"auto|cpu|default|cu\d+|rocm[\d.]+", options.torch):
        sys.exit(f"error: {options.torch} is no build of PyTorch; set TORCH to auto, cpu, default or one such as cu126")
    sys.exit(0 if install(for_pip, options.torch) else 1)

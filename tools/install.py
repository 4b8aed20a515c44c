"""Installs packages into the environment that runs this file. It keeps an installed PyTorch, and needs no compiler.

Usage: python tools/install.py [--torch BUILD] [--versions kept|pinned|newest] ARGUMENTS OF PIP INSTALL
A missing PyTorch comes first, because its default build for Linux brings gigabytes of CUDA. No bytecode is compiled.
"""

from __future__ import annotations

import argparse
import base64
import hashlib
import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from importlib import metadata
from pathlib import Path

CONSTRAINTS = Path(__file__).resolve().parents[1] / "constraints.txt"
PYTHON = sys.executable
PIP = (PYTHON, "-m", "pip", "install", "--quiet", "--no-compile")
UV = (PYTHON, "-m", "uv", "pip", "install", "--quiet", "--python", PYTHON)
LIBP2P = "libp2p>=0.8.1,!=0.8.2,<=0.8.3"
"""As in pyproject.toml, which the installer must do without."""
FASTECDSA = "4.0.0"
"""A version with wheels. It is not in constraints.txt, which must also suit a libp2p that has its pin."""
LAST_WHEELS = {"coincurve": "3.13", "miniupnpc": "3.13", "lru-dict": "3.14"}
"""Packages for parts of libp2p that p2pfl does not use, each with the last Python for which it has wheels."""
OLDEST_PYTHON = (3, 14)
OLDEST_TORCH = (2, 10)
_OWN_SOURCE = re.compile(r"^[^=]*\.(index-url|no-index|proxy)=", re.MULTILINE)
"""Lines of `pip config list` that say where packages must come from. uv does not read pip's settings."""


def install(arguments: list[str], torch_build: str, versions: str = "kept") -> bool:
    """Install PyTorch if it is missing, then what these arguments of `pip install` name; return whether that worked."""
    if sys.version_info < OLDEST_PYTHON:
        sys.exit("error: p2pfl needs Python {}.{} or later; make a new environment with it".format(*OLDEST_PYTHON))
    own_torch = version_of("torch")
    if own_torch and tuple(map(int, re.findall(r"\d+", own_torch)[:2])) < OLDEST_TORCH:
        oldest = ".".join(map(str, OLDEST_TORCH))
        sys.exit(f"error: p2pfl needs PyTorch {oldest} or later, not {own_torch}; upgrade it, or use a new environment")
    if not version_of("pip") and not succeeds(PYTHON, "-m", "ensurepip"):  # uv makes environments without pip.
        sys.exit("error: this environment has no pip; add it, such as with: uv pip install pip")
    has_uv = bool(version_of("uv")) or succeeds(*PIP, pinned("uv"), may_fail=True)
    may_use_uv = has_uv and not _OWN_SOURCE.search(output_of(PYTHON, "-m", "pip", "config", "list"))
    torch = "torch" if versions == "newest" else pinned("torch")
    if own_torch:
        print(f"PyTorch {own_torch} is installed, and stays")
        may_use_uv = may_use_uv and not is_inherited("torch")  # uv would miss it, and hide it behind a second one.
    elif not install_torch(torch, torch_build, has_uv, may_use_uv):
        return False
    install_triton_for_rocm()
    libp2p = pinned("libp2p") if versions == "pinned" else LIBP2P
    if not succeeds(*PIP, "--no-deps", "--only-binary", "fastecdsa", libp2p, f"fastecdsa=={FASTECDSA}"):
        return False
    loosen_requirements(metadata.distribution("libp2p"))
    constraints = (pins() if versions == "pinned" else {}) | {"torch": version_of("torch")}
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "constraints.txt")
        path.write_text("".join(f"{name}=={version}\n" for name, version in constraints.items()))
        arguments = ["--constraint", str(path), *arguments]
        return (may_use_uv and succeeds(*UV, *arguments, may_fail=True)) or succeeds(*PIP, *arguments)


def loosen_requirements(libp2p: metadata.Distribution) -> None:
    """Let the installed libp2p accept `FASTECDSA`, and do without the packages of `LAST_WHEELS` on later Pythons.

    libp2p 0.8.1 pins a fastecdsa that needs a compiler and GMP, for the handshake secio, which p2pfl does not use. An
    override would last for one call of uv: the next `pip install` of an extra would try to build these packages.
    """
    path = next(Path(file.locate()) for file in libp2p.files or () if file.match("*.dist-info/METADATA"))
    old = path.read_bytes()
    new = re.sub(rb"(?m)^(Requires-Dist: fastecdsa)==([\d.]+)", rb"\1>=\2,<=" + FASTECDSA.encode(), old)
    for name, python in LAST_WHEELS.items():
        unconditional = rf"(?m)^Requires-Dist: {name}[<>=][^;\n]*$"
        new = re.sub(unconditional.encode(), rf'\g<0>; python_version <= "{python}"'.encode(), new)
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


def install_torch(torch: str, build: str, has_uv: bool, may_use_uv: bool) -> bool:
    """Install PyTorch without its requirements; return whether that worked."""

    def from_own_sources(name: str) -> bool:
        """Try a mirror, or a folder of wheels. pip can ask for a build only together with a version."""
        return "==" in torch and succeeds(*PIP, "--no-deps", f"{torch}+{name}", may_fail=True)

    if build.startswith(("cu", "rocm")):
        return from_own_sources(build) or succeeds(*UV, "--no-deps", "--torch-backend", build, torch)
    if build == "auto" and not has_nvidia_gpu() and has_amd_gpu():
        if may_use_uv and succeeds(*UV, "--no-deps", "--torch-backend", "auto", torch, may_fail=True):
            return True
        print("warning: no build of PyTorch was found for this AMD GPU; name one, as in make install TORCH=rocm7.2")
    if build == "auto" and has_nvidia_gpu():
        # The default build needs a recent driver. uv chooses one for the driver that is here.
        if may_use_uv and succeeds(*UV, "--no-deps", "--torch-backend", "auto", torch, may_fail=True):
            return True
    elif build != "default" and sys.platform == "linux":  # Macs have only one build.
        if from_own_sources("cpu"):
            return True
        if has_uv and succeeds(*UV, "--no-deps", "--torch-backend", "cpu", torch, may_fail=True):
            return True
        print(
            "warning: PyTorch's CPU build is out of reach, so this installs the default one, with gigabytes of CUDA; "
            "to avoid that, press Ctrl-C and set PIP_EXTRA_INDEX_URL to a mirror of PyTorch's CPU index"
        )
    return (may_use_uv and succeeds(*UV, "--no-deps", torch, may_fail=True)) or succeeds(*PIP, "--no-deps", torch)


def install_triton_for_rocm() -> None:
    """Add the Triton that a ROCm build requires. Only PyTorch's index has it, and the later steps do not look there."""
    build = re.search(r"rocm\d+(\.\d+)*", version_of("torch") or "")
    if build is None:
        return
    for requirement in metadata.requires("torch") or ():
        name = re.match(r"[\w-]*triton[\w-]*", requirement)
        if name and not version_of(name[0]) and not succeeds(*PIP, "--no-deps", requirement, may_fail=True):
            succeeds(*UV, "--no-deps", "--torch-backend", build[0], requirement, may_fail=True)


def has_amd_gpu() -> bool:
    """Ask the program that uv asks. It lists the CPU as gfx000."""
    program = "rocm_agent_enumerator"
    return shutil.which(program) is not None and re.search(r"gfx[1-9]", output_of(program)) is not None


def has_nvidia_gpu() -> bool:
    return shutil.which("nvidia-smi") is not None and output_of("nvidia-smi", "-L").startswith("GPU ")


def pins() -> dict[str, str]:
    """Return the versions of constraints.txt by package."""
    return dict(line.split("==") for line in CONSTRAINTS.read_text().splitlines())


def pinned(name: str) -> str:
    """Return a requirement such as `torch==2.16.0`."""
    return f"{name}=={pins()[name]}"


def version_of(name: str) -> str | None:
    """Return the version of an installed package; None if it is missing."""
    try:
        return metadata.version(name)
    except metadata.PackageNotFoundError:
        return None


def is_inherited(name: str) -> bool:
    """Return whether an installed package lies outside this environment, as with a cluster's modules."""
    return not any(metadata.distributions(name=name, path=[sysconfig.get_path("platlib")]))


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
    parser.add_argument("--torch", default="auto", help="cpu, default, cuNNN, rocmN.N, or auto: cpu without a GPU")
    parser.add_argument(
        "--versions",
        choices=("kept", "pinned", "newest"),
        default="kept",
        help="kept: installed packages stay if they suit; pinned: constraints.txt; newest: no pin, even for PyTorch",
    )
    options, for_pip = parser.parse_known_args()
    if not re.fullmatch(r"auto|cpu|default|cu\d+|rocm[\d.]+", options.torch):
        sys.exit(f"error: {options.torch} is no build of PyTorch; set TORCH to auto, cpu, default or one such as cu126")
    if not install(for_pip, options.torch, options.versions):
        sys.exit("error: the installation failed; see the lines above, and docs/troubleshooting.md#installation")

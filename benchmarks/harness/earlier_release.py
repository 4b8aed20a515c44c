"""Builds an earlier release from git's history, so that a benchmark can run it in turn with today's source."""

import compileall
import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
LAST_RELEASE = "b69c3961"
"""The commit of 0.12.0."""


def environments(commit: str, folder: Path) -> dict[str, dict[str, str]]:
    """Build a commit in an empty folder. Return the variables under which Python imports p2pfl "now" and "earlier".

    Both have compiled loops and bytecode, as an installation has, and both use this environment's other packages.
    """
    archive = folder / "source.tar"
    command = ["git", "archive", "--output", str(archive), commit]
    if not shutil.which("git") or subprocess.run(command, cwd=ROOT, check=False).returncode:
        sys.exit(f"error: this needs git, and a clone that has the commit {commit}")
    shutil.unpack_archive(archive, folder, filter="data")
    subprocess.run([sys.executable, "setup.py", "--quiet", "build_ext", "--inplace"], cwd=folder, check=True)
    if _has_compiled_loops(folder) != _has_compiled_loops(ROOT):
        sys.exit("error: only one release has compiled loops; with a compiler, run python setup.py build_ext --inplace")
    # A peer reads its release from the metadata of its installation.
    project = tomllib.loads((folder / "pyproject.toml").read_text("utf-8"))["project"]
    metadata = folder / f"{project['name'].replace('-', '_')}-{project['version']}.dist-info" / "METADATA"
    metadata.parent.mkdir()
    metadata.write_text(f"Name: {project['name']}\nVersion: {project['version']}\n")
    sources = {"now": ROOT, "earlier": folder}
    for source in sources.values():
        compileall.compile_dir(source / "p2pfl", quiet=1)
    # Without a safe path, `python -m` would take the package in the working folder.
    shared = os.environ | {"PYTHONSAFEPATH": "1", "PYTHONDONTWRITEBYTECODE": ""}
    return {name: shared | {"PYTHONPATH": str(source)} for name, source in sources.items()}


def _has_compiled_loops(source: Path) -> bool:
    return any(source.glob("p2pfl/crypto/_loops*.so"))

"""Environments of their own for packages that stay out of ours, because they are large or pin other versions.

They lie in build/environments, or in the folder that P2PFL_TEST_ENVIRONMENTS names, and are made when first needed.
Whatever such an environment lacks, it takes from this one: p2pfl, torch and pytest.
`python -m tests.environments NAME ARGUMENT...` runs Python in one.
"""

import os
import platform
import subprocess
import sys
import sysconfig
import tomllib
from importlib.metadata import distribution, version
from pathlib import Path

from packaging.requirements import Requirement

ROOT = Path(__file__).resolve().parents[1]
TENSORFLOW = "tensorflow-cpu" if platform.machine() == "x86_64" else "tensorflow"
NUMPY = f"numpy=={version('numpy')}"
PACKAGES = {
    "jax": ["jax", "flax", "optax", "keras", NUMPY],
    "flwr": ["flwr", NUMPY],
    "tensorflow": [TENSORFLOW, "keras", "numpy<2.6"],  # TensorFlow 2.22 does not load with numpy 2.6.
    # Only what ours lacks: dp-accounting pins a typing-extensions with which pydantic does not load.
    "accountants": [
        "--no-deps",
        "dp-accounting==0.7.0",
        "opendp==0.16.0",
        "absl-py==2.5.1",
        "deprecated==1.3.1",
        "dm-tree==0.1.10",
        "wrapt==2.5.2",
    ],
    # Without its dependencies, which would bring another torch.
    "trl": ["--no-deps", "trl==1.21.0", "datasets==5.2.0", "dill==0.4.1", "multiprocess==0.70.19", "xxhash==4.1.0"],
    "oldest-lightning": ["--no-deps", "lightning==2.2.0", "setuptools==79.0.1"],  # It imports pkg_resources.
    "oldest-transformers": [
        "--no-deps",
        "transformers==4.52.1",
        "huggingface-hub==0.36.0",
        "tokenizers==0.21.4",
        "kernels==0.4.4",
    ],
}
"""The arguments of `pip install` for each environment."""


def python_with(name):
    """Return the interpreter of the environment with `PACKAGES[name]`."""
    folder = Path(os.environ.get("P2PFL_TEST_ENVIRONMENTS", ROOT / "build" / "environments")) / name
    python = folder / "bin" / "python"
    if not (folder / "installed").exists():
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
        pip = [sys.executable, "-m", "pip", "--python", python]
        subprocess.run([*pip, "install", "--quiet", "--no-compile", *PACKAGES[name]], check=True)
        (folder / "installed").touch()
    ours = [str(ROOT), *(path for path in sys.path if path.endswith("site-packages"))]
    Path(sysconfig.get_path("purelib", "venv", {"base": folder}), "p2pfl.pth").write_text("\n".join(ours) + "\n")
    return python


def python_of_a_node(folder):
    """Return an interpreter that finds only p2pfl, the dependency group `script`, and what that requires."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
    site = Path(sysconfig.get_path("purelib", "venv", {"base": folder}))
    (site / "p2pfl").symlink_to(ROOT / "p2pfl")
    ours = Path(sysconfig.get_path("purelib"))
    entries = set(ours.glob("p2pfl_mesh-*.dist-info"))
    wanted = tomllib.loads((ROOT / "pyproject.toml").read_text())["dependency-groups"]["script"]
    while wanted:
        requirement = Requirement(wanted.pop())
        if requirement.marker is None or requirement.marker.evaluate({"extra": ""}):
            package = distribution(requirement.name)
            entries |= {Path(package.locate_file(file.parts[0])) for file in package.files if file.parts[0] != ".."}
            wanted += package.requires or ()
    for entry in entries:
        (site / entry.name).symlink_to(entry)
    return folder / "bin" / "python"


if __name__ == "__main__":
    sys.exit(subprocess.call([python_with(sys.argv[1]), *sys.argv[2:]]))

"""What commands answer about stored folders, as facts and numbers: wording may change, these may not.

`python tests/released/answers.py FOLDER` prints the answers of the version of p2pfl that is first on the path.
"""

import hashlib
import json
import os
import re
import sys
import tarfile
from collections.abc import Iterator
from contextlib import chdir, redirect_stdout
from io import StringIO
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from safetensors import safe_open

PASSING = {"next", "free_bytes"}
"""Keys of JSON output that hold a sentence, or what only this moment's disk knows."""


def unpack(released: Path, folder: Path) -> None:
    """Unpack the stored folders."""
    with tarfile.open(released / "stored.tar.gz") as stored:
        stored.extractall(folder, filter="data")


def answer(command: str, stored: Path) -> Any:
    """Run a command on a stored folder; return what it answers."""
    kind, *_, path = command.split()
    with chdir(stored):
        match kind:
            case "status" | "charter":
                return without_passing(json.loads(output(*command.split(), "--json")))
            case "export":
                output(*command.split(), "exported.safetensors")
                return exported(Path("exported.safetensors"))
            case "report" if not path.startswith("sim-runs/"):
                output(*command.split())
                (summary,) = Path(path).glob("**/summary.json")
                return json.loads(summary.read_text())
        return figures(output(*command.split()))


def output(*arguments: str) -> str:
    """Run a command that succeeds; return what it prints."""
    from p2pfl import cli

    os.environ["COLUMNS"] = "120"
    printed = StringIO()
    with redirect_stdout(printed):
        try:
            cli.main(list(arguments))
        except SystemExit as ended:
            if ended.code:
                raise RuntimeError(f"p2pfl {' '.join(arguments)} ended with {ended.code}") from ended
    return printed.getvalue()


def without_passing(value: Any) -> Any:
    """Leave out the keys in `PASSING`, at any depth."""
    if isinstance(value, dict):
        return {key: without_passing(inner) for key, inner in value.items() if key not in PASSING}
    return value


def exported(path: Path) -> dict[str, Any]:
    """Return a model file's metadata, and the shape and SHA-256 of each tensor."""
    with safe_open(path, "np") as file:
        tensors = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118 - it is no mapping
        digests = {
            name: [*tensor.shape, hashlib.sha256(tensor.tobytes()).hexdigest()] for name, tensor in tensors.items()
        }
        return {"metadata": file.metadata(), "tensors": digests}


def figures(text: str) -> dict[str, Any]:
    """Return the decimal fractions in a text, and the rows of its tables that hold only whole numbers."""
    rows = [line.replace("·", "0").split() for line in text.splitlines()]
    counts = [[int(word) for word in row] for row in rows if row and all(word.isdecimal() for word in row)]
    return {"fractions": [float(word) for word in re.findall(r"\d+\.\d+", text)], "counts": counts}


def record(released: Path) -> Iterator[tuple[str, Any]]:
    """Yield each command in `answers.json` with its answer, each on folders just unpacked."""
    for command in json.loads((released / "answers.json").read_text("utf-8")):
        with TemporaryDirectory() as folder:
            unpack(released, Path(folder))
            yield command, answer(command, Path(folder))


if __name__ == "__main__":
    sys.stdout.write(json.dumps(dict(record(Path(sys.argv[1]).resolve())), indent=1, ensure_ascii=False) + "\n")

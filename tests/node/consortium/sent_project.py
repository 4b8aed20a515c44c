"""A project in the working folder, and a trial of it whose copies' notes a test dictates."""

import json
import time
from pathlib import Path

from p2pfl.script.trial.imported import IMPORTED_FILE
from p2pfl.trial.code import store_code


def write(files, folder="."):
    for name, content in files.items():
        path = Path(folder, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content if isinstance(content, bytes) else content.encode())


def contents(folder="."):
    paths = [path for path in Path(folder).rglob("*") if path.is_file() and "__pycache__" not in path.parts]
    return {str(path.relative_to(folder)): path.read_text() for path in paths}


def note(trial, modules=(), *, site="", script="train.py", installed=(), main="", **paths):
    """Write what a copy notes at its exit. `paths` has those that it has `read`, `listed` or `written`."""
    local = {module: str(Path(name).absolute()) for module, name in {"__main__": script, **dict(modules)}.items()}
    noted = {"local": local, "installed": dict(installed), "main": main, "site": site}
    paths = {use: [str(Path(name).absolute()) for name in names] for use, names in paths.items()}
    noted |= {"path": [str(Path(script).absolute().parent)]} | paths
    write({f"federated-{site}/{IMPORTED_FILE}": json.dumps(noted)}, trial)


def tried(trial, modules=(), *, script="train.py", began=None, **notes):
    note(trial, modules, script=script, **notes)
    store_code(trial, notes.get("main") or Path(script), [], began or time.time())
    return trial

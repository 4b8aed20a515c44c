"""Keeps apart the checkpoints of members that follow a job in one working folder.

Their scripts name the same folder, and each trainer would replace or delete the others' files. So the first to take
that folder keeps it, and each other one gets a folder inside, whose existence tells a restarted script where to go.
"""

import hashlib
import os
from contextlib import ExitStack, suppress
from pathlib import Path

from p2pfl.node.disk.locks import NoLocks, try_process_lock
from p2pfl.script.role import own_output
from p2pfl.script.session import Session
from p2pfl.script.warning import Mistake, warn

SHARED_CHECKPOINTS = Mistake(
    "shared-checkpoints",
    "another script saves its checkpoints in {folder}, so this one's go into {own}",
    "give each script its own folder, as with {{job.output}} among its arguments",
    caller="p2pfl",
)


def unshared_folder(folder: str, session: Session, contexts: ExitStack) -> str:
    """Return the folder for checkpoints, which is this script's until `contexts` closes. All ranks call it together."""
    output = own_output()
    own = folder if output is None else str(Path(folder, output.name))
    is_shared = False
    if session.is_first_rank and output is not None and _can_be_shared(folder, output):
        is_shared = Path(own).is_dir() or not _take(Path(folder), output, contexts)
        if is_shared:
            Path(own).mkdir(parents=True, exist_ok=True)
            warn(SHARED_CHECKPOINTS.format(folder=folder, own=own))
    return own if session.at_any_rank(is_shared) else folder


def _can_be_shared(folder: str, output: Path) -> bool:
    return "://" not in folder and not Path(folder).resolve().is_relative_to(output.resolve())


def _take(folder: Path, output: Path, contexts: ExitStack) -> bool:
    """Return False if another script has the folder. The files that tell are beside the outputs of all members."""
    name = f".checkpoints-{hashlib.sha256(os.fsencode(folder.resolve())).hexdigest()[:16]}"
    job = output.name.rpartition("-")[2]
    return _claim(output.parent / f"{name}-{job}", output.name, contexts) and _lock(output.parent / name, contexts)


def _claim(path: Path, owner: str, contexts: ExitStack) -> bool:
    """Keep out the job's other members, also while this one is down, and on a file system without locks."""

    def release(_: object, error: BaseException | None, __: object) -> None:
        if error is None:
            with suppress(OSError):
                path.unlink()

    try:
        with path.open("xb") as file:
            file.write(os.fsencode(owner))
    except FileExistsError:
        if _owner_in(path) != owner:
            return False
    except OSError:  # A remote script's machine may lack the follower's folders.
        return True
    contexts.push(release)
    return True


def _owner_in(path: Path) -> str | None:
    with suppress(OSError):
        return os.fsdecode(path.read_bytes())
    return None


def _lock(path: Path, contexts: ExitStack) -> bool:
    """Keep out the scripts of other jobs, as long as this one runs."""
    with suppress(OSError, NoLocks):
        if not try_process_lock(contexts.enter_context(path.open("ab")).fileno(), path.parent):
            return False
        contexts.callback(path.unlink, missing_ok=True)
    return True

"""Puts a job's files into a working folder while its script runs, so that all paths mean what they did in the trial.

A file of the member that is in the way waits in `STATE_FOLDER`, and comes back afterwards. That folder also says what
was placed, and which scripts still need it: several may share a working folder, and any of them may be killed.

Invariant: nothing is removed but a placed file whose content is still that which was sent. A member's file is only
renamed, since a copy could be cut short, or be left beside an original that cannot be removed.
"""

import fcntl
import hashlib
import os
import shutil
import sys
import uuid
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path, PurePosixPath

from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import Settings
from p2pfl.node.disk.script_files import limited_bytes
from p2pfl.node.disk.store import write_atomic

STATE_FOLDER = ".p2pfl-sent"
_ASIDE = "moved-aside"
ASIDE_FOLDER = f"{STATE_FOLDER}/{_ASIDE}"
_PLACED = "placed.json"
_LOCK = "lock"
_NEEDS = ".needs"
_ABSENT = ""


class _Files(Settings):
    """The SHA-256 of some `files` by name, or `_ABSENT` where there has to be none; and `folders` that were made."""

    files: dict[str, str] = Field(default_factory=dict)
    folders: tuple[str, ...] = ()


def members_file(folder: Path, name: str) -> Path | None:
    """Return where the member's own file of this name is now; None if it has none."""
    path = folder / ASIDE_FOLDER / name
    if not os.path.lexists(path):
        path = folder / name
        if _digest_at(path) == _read(folder / STATE_FOLDER / _PLACED).files.get(name):
            return None
    return path if os.path.lexists(path) else None


@contextmanager
def placed(folder: Path, files: Mapping[str, bytes | None], outputs: Collection[str] = ()) -> Iterator[list[str]]:
    """Let a working folder have these files while the context lasts, and no file where the content is None.

    It also gets the folders in `outputs`. Yields the names of the member's files that wait in `ASIDE_FOLDER`.

    Raises:
        InvalidConfig: it cannot be written, a file that is in the way lies beyond a link, or another script runs there
            with other files of these names.
    """
    state = folder / STATE_FOLDER
    wanted = {name: _ABSENT if content is None else _digest(content) for name, content in files.items()}
    is_read_only = not os.access(folder, os.W_OK) and not state.exists()
    if is_read_only and all(_digest_at(folder / name) == digest for name, digest in wanted.items()):
        yield []
        return
    with ExitStack() as cleanup:
        try:
            with _locked(state):
                cleanup.callback(give_back, folder)
                needed = _give_back(folder)
                if clashes := [name for name, digest in wanted.items() if needed.get(name, digest) != digest]:
                    raise InvalidConfig(
                        f"{folder / clashes[0]}: another job runs in this working folder with another file of that "
                        "name; wait for its end, or start p2pfl run in another folder"
                    )
                needs = cleanup.enter_context((state / f"{uuid.uuid4().hex}{_NEEDS}").open("w", encoding="utf-8"))
                fcntl.flock(needs, fcntl.LOCK_EX)
                needs.write(_Files(files=wanted).model_dump_json())
                needs.flush()
                differing = [name for name in wanted if _digest_at(folder / name) != wanted[name]]
                _place(folder, {name: files[name] for name in differing}, wanted, outputs)
        except OSError as error:
            raise InvalidConfig(
                f"cannot put the job's files into the working folder: {error.filename or folder}: {error.strerror}; "
                "start p2pfl run in another folder, which you may write"
            ) from error
        yield [name for name in files if os.path.lexists(folder / ASIDE_FOLDER / name)]


def give_back(folder: Path) -> None:
    """Undo what `placed` has done for scripts that have ended, however they did."""
    if (folder / STATE_FOLDER).is_dir():
        with suppress(OSError, InvalidConfig), _locked(folder / STATE_FOLDER):  # The next start tries again.
            _give_back(folder)
            if not any((folder / STATE_FOLDER).glob(f"*{_NEEDS}")):
                _remove_state(folder / STATE_FOLDER)


def verify_own(folder: Path) -> None:
    """Bring back what a killed start has moved aside. Raises `InvalidConfig` while a file still waits there."""
    give_back(folder)
    for name in _read(folder / STATE_FOLDER / _PLACED).files:
        if os.path.lexists(folder / ASIDE_FOLDER / name):
            raise InvalidConfig(
                f"{folder / name}: a job runs in this working folder, and has moved your own file to {ASIDE_FOLDER}; "
                "wait for its end"
            )


def _place(folder: Path, files: Mapping[str, bytes | None], digests: Mapping[str, str], more: Collection[str]) -> None:
    for path in (folder / name for name in files):
        if os.path.lexists(path) and not path.parent.resolve().is_relative_to(folder.resolve()):
            raise InvalidConfig(
                f"{path}: differs from the job's file, and lies outside the working folder, where others may use it; "
                "move it away yourself, or start p2pfl run in another folder"
            )
    record = folder / STATE_FOLDER / _PLACED
    before = _read(record)
    parents = {*more, *(str(parent) for name in (*files, *more) for parent in PurePosixPath(name).parents)}
    missing = sorted(name for name in parents if not (folder / name).is_dir())
    now = _Files(files=before.files | {name: digests[name] for name in files}, folders=(*before.folders, *missing))
    write_atomic(record, now.model_dump_json().encode())
    for name in missing:
        (folder / name).mkdir()
    for name, content in files.items():
        if os.path.lexists(folder / name):
            aside = folder / ASIDE_FOLDER / name
            aside.parent.mkdir(parents=True, exist_ok=True)
            # If one waits already, a running script has changed the file that was placed for it.
            (folder / name).rename(_beside(folder / name) if os.path.lexists(aside) else aside)
        if content is not None:
            write_atomic(folder / name, content)


def _give_back(folder: Path) -> dict[str, str]:
    """Remove the placed files that no running script needs, bring the member's back, and return what is needed."""
    state = folder / STATE_FOLDER
    needed: dict[str, str] = {}
    for path in state.glob(f"*{_NEEDS}"):
        if _is_locked(path):
            needed |= _read(path).files
        else:
            path.unlink()
    before = _read(state / _PLACED)
    for name in before.files.keys() - needed.keys():
        path, aside = folder / name, state / _ASIDE / name
        if path.is_file() and _digest_at(path) == before.files[name]:
            path.unlink()
        if os.path.lexists(aside):
            if os.path.lexists(path):  # The script has saved something there.
                kept = path.rename(_beside(path))
                sys.stderr.write(f"{path} was changed while it stood in for your own, and is now {kept.name}\n")
            path.parent.mkdir(parents=True, exist_ok=True)
            aside.rename(path)
    for name in () if needed else sorted(before.folders, reverse=True):
        shutil.rmtree(folder / name / "__pycache__", ignore_errors=True)
        with suppress(OSError):  # It has what the script has saved.
            (folder / name).rmdir()
    files = {name: digest for name, digest in before.files.items() if name in needed}
    if (now := _Files(files=files, folders=before.folders if needed else ())) != before:
        write_atomic(state / _PLACED, now.model_dump_json().encode())
    return needed


def _beside(path: Path) -> Path:
    """Return a free name for a placed file that has been changed."""
    names = (path.with_name(f"{path.name}.changed-{number}") for number in count(1))
    return next(name for name in names if not os.path.lexists(name))


def _remove_state(state: Path) -> None:
    for parent, _, _ in (state / _ASIDE).walk(top_down=False):
        parent.rmdir()
    (state / _PLACED).unlink(missing_ok=True)
    (state / _LOCK).unlink()
    state.rmdir()


@contextmanager
def _locked(state: Path) -> Iterator[None]:
    """Wait for the only right to change the working folder. The last holder removes the lock's file."""
    while True:
        state.mkdir(exist_ok=True)
        with ExitStack() as cleanup:
            try:
                lock = cleanup.enter_context((state / _LOCK).open("a"))
                fcntl.flock(lock, fcntl.LOCK_EX)
                is_current = os.path.samestat(os.fstat(lock.fileno()), (state / _LOCK).stat())
            except FileNotFoundError:
                continue
            if is_current:
                yield
                return


def _is_locked(path: Path) -> bool:
    with path.open("a") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def _read(path: Path) -> _Files:
    try:
        return _Files.model_validate_json(path.read_bytes())
    except FileNotFoundError:
        return _Files()


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def _digest_at(path: Path) -> str:
    if not os.path.lexists(path):
        return _ABSENT
    with suppress(InvalidConfig):
        return _digest(limited_bytes(path.resolve()))
    return "unreadable"

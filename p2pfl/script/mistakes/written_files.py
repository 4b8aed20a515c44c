"""Finds the files that a script writes, for the check at its end and for a trial's launcher.

Python's audit events show what is opened, copied or renamed, and `torch.save` has a hook. The other usual writers are
compiled, and are wrapped until the loop ends. What they write later is found by its time, in the likely folders.
"""

import inspect
import os
import stat
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache, partial, wraps
from itertools import islice
from pathlib import Path
from traceback import walk_stack
from typing import Any

from p2pfl.node.disk.charter_file import CHARTER_FILE
from p2pfl.node.disk.run_files import BATCH_NORM_FOLDER, SCRIPT_LOCK_FILE
from p2pfl.script.role import Role, own_output, own_role
from p2pfl.script.warning import script_line

WRAPPED = (
    ("safetensors.torch", "", "serialize_file"),  # Libraries import `save_file` early, but it looks this up each time.
    ("safetensors.numpy", "", "serialize_file"),
    ("keras", "Model", "save"),
    ("keras", "Model", "save_weights"),
)
"""The module, the class and the name of each function. Its second argument is the path."""
MAX_PATHS = 50_000
"""So many written paths are remembered, and so many entries of folders are looked at."""
_MAX_IN_FOLDER = 2000
"""A dataset must not use up that limit."""
_MAX_DEPTH = 4
_NOT_OF_SCRIPTS = (CHARTER_FILE, "peer.toml", "pyvenv.cfg")
"""These mark the folders of trials, members and environments."""
_CLOCK_SLACK = 0.02
"""The seconds by which a file's time may lag behind the clock."""
NO_MODELS = frozenset((".csv", ".jpeg", ".jpg", ".json", ".jsonl", ".log", ".png", ".py", ".toml", ".txt", ".yaml"))
_UNSEEN_LATER = frozenset((".h5", ".safetensors"))
"""The formats whose writers cannot be seen once `join` has closed."""
_TAGGER_PRIORITY = -2718
"""Before torch's own taggers, which end the search. It must differ from all others."""
_OF_DOWNLOADS = frozenset(("urllib.Request", "socket.getaddrinfo"))
_OF_READING = frozenset(("open", "os.listdir", "os.scandir"))
_NOTED = "p2pfl has noted this call"

_watches: dict[int, WrittenFiles] = {}
"""By thread, because threads may train for different members."""
_originals: dict[tuple[Any, str], tuple[Any, Any]] = {}
"""For each wrapped function's owner and name, the function and its wrapper."""
_wrapping: set[WrittenFiles] = set()
_reports: list[Callable[[Path], None]] = []
_audits: list[Callable[[str, tuple[Any, ...]], None]] = []
_is_own_read = ContextVar("is_own_read", default=False)
_lock = threading.Lock()
os.register_at_fork(after_in_child=_watches.clear)


class WrittenFiles:
    """Notes what this thread writes until `stop`. Calls `before_write(path, line)` if a file may get a model."""

    def __init__(self, before_write: Callable[[Path, str], None]) -> None:
        self._before_write = before_write
        self._since = time.time() - _CLOCK_SLACK
        self._thread = threading.get_ident()
        self._is_noting = False
        self._folders = {own_output() or Path.cwd(): _MAX_DEPTH, Path.cwd(): _MAX_DEPTH}
        """How many levels below each folder are searched."""
        self.lines: dict[Path, str] = {}
        _watches[self._thread] = self
        listen()

    def wrap(self) -> None:
        """Wrap those of `WRAPPED` that the script has imported by now."""
        if _watches.get(self._thread) is not self:  # A later `join` has stopped this watch, and nobody might unwrap.
            return
        with _lock:
            _wrapping.add(self)
            for module, kind, name in WRAPPED:
                owner = getattr(sys.modules.get(module), kind, None) if kind else sys.modules.get(module)
                if hasattr(owner, name) and (owner, name) not in _originals:
                    original = getattr(owner, name)
                    setattr(owner, name, wrapper := _noting(original))
                    _originals[owner, name] = (original, wrapper)

    def unwrap(self) -> None:
        with _lock:
            _wrapping.discard(self)
            while _originals and not _wrapping:
                (owner, name), (original, wrapper) = _originals.popitem()
                if getattr(owner, name) is wrapper:  # Otherwise another library has wrapped it in turn.
                    setattr(owner, name, original)

    def stop(self) -> None:
        self.unwrap()
        if _watches.get(self._thread) is self:
            del _watches[self._thread]

    def note(self, path: Path) -> None:
        if self._is_noting:
            return
        self._is_noting = True
        try:
            self._note(path)
        finally:
            self._is_noting = False

    def note_folder(self, folder: Path) -> None:
        if len(self._folders) < MAX_PATHS:
            self._folders.setdefault(folder, 0)

    def _note(self, path: Path) -> None:
        self.note_folder(path.parent)
        if path.suffix in _UNSEEN_LATER:  # The result often goes beside the folder of the checkpoints.
            self.note_folder(path.parent.parent)
        if path.suffix not in NO_MODELS:
            self.lines.pop(path, None)
            self.lines[path] = script_line()
            if len(self.lines) > MAX_PATHS:
                del self.lines[next(iter(self.lines))]
            self._before_write(path, self.lines[path])

    def existing(self) -> dict[Path, int]:
        """Return the size of each written file that still exists and may have a model, the newest first."""
        # Beside its own output folder are those of other copies, jobs and members.
        output = own_output()
        others = [] if output is None or output.parent == Path.cwd() else [output.parent]
        if (role := own_role()) is not None:
            others = [Path(role.trial)]
        renamed = {path: _MAX_DEPTH for path in self.lines if os.path.isdir(path)}  # noqa: PTH112 - never raises
        files = {}
        for path in {*self.lines, *entries_in(self._folders | renamed, others)}:
            with suppress(OSError):
                about = path.lstat()
                is_written = path in self.lines or (about.st_mtime >= self._since and about.st_uid == os.getuid())
                if is_written and stat.S_ISREG(about.st_mode) and path.suffix not in NO_MODELS:
                    files[path] = about
        return {path: files[path].st_size for path in sorted(files, key=lambda path: -files[path].st_mtime_ns)}


def entries_in(folders: Mapping[Path, int], without: Iterable[Path] = ()) -> list[Path]:
    """Return about `MAX_PATHS` entries at most, level by level, down to each folder's depth, and none of a peer's."""
    visited = {each.resolve() for each in without}
    waiting = deque(folders.items())
    paths: list[Path] = []
    while waiting and len(paths) < MAX_PATHS:
        folder, depth = waiting.popleft()
        with suppress(OSError):
            marks = (SCRIPT_LOCK_FILE,) if folder in folders else (SCRIPT_LOCK_FILE, *_NOT_OF_SCRIPTS)
            folder = folder.resolve()
            if folder in visited or any((folder / name).exists() for name in marks):
                continue
            if depth:
                visited.add(folder)
            with os.scandir(folder) as entries:
                for entry in islice(entries, _MAX_IN_FOLDER):
                    if not entry.name.startswith((".", "__pycache__")):
                        paths.append(Path(entry))
                        if depth and entry.is_dir(follow_symlinks=False):
                            waiting.append((Path(entry), depth - 1))
    return paths


@contextmanager
def own_reads() -> Iterator[None]:
    """Keep what p2pfl reads in this block from counting as the script's data."""
    with _is_own_read.set(True):
        yield


def report_to_launcher(role: Role) -> None:
    """Tell each path below the working folder that a trial's copy changes. A file's time does not say who wrote it.

    A site's copy also tells which files it reads that others may have written during the trial.
    """
    root = Path.cwd()
    trial = Path(role.trial).resolve()
    told: set[tuple[str, Path]] = set()

    def report(event: str, path: Path) -> None:
        is_shared = path.is_relative_to(root) and not path.is_relative_to(trial)
        if is_shared and told.isdisjoint({(event, path), ("wrote", path)}) and len(told) < MAX_PATHS:
            told.add((event, path))
            role.tell(event, path=str(path.relative_to(root)))

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if event in _OF_DOWNLOADS and ("connected", root) not in told:
            report("connected", root)
        elif event == "open" and not (arguments[2] & (os.O_WRONLY | os.O_TRUNC | os.O_APPEND) or _is_own_read.get()):
            with suppress(OSError, TypeError, ValueError):
                path = Path(os.fsdecode(arguments[0]))
                about = path.stat()
                is_data = stat.S_ISREG(about.st_mode) and about.st_size and path.suffix not in {".py", ".pyc"}
                if is_data and about.st_mtime >= role.began - _CLOCK_SLACK:
                    report("read", path.resolve())

    _reports.append(partial(report, "wrote"))
    if role.site:
        _audits.append(audit)
    listen()


def subscribe(audit: Callable[[str, tuple[Any, ...]], None], wrote: Callable[[Path], None]) -> None:
    """Pass on the audit events by which the script opens files or lists folders, and each path that it changes."""

    def audit_script(event: str, arguments: tuple[Any, ...]) -> None:
        if event in _OF_READING and not _is_own_read.get():
            audit(event, arguments)

    _audits.append(audit_script)
    _reports.append(wrote)
    listen()


def listen() -> None:
    """Set the hooks that are missing. That of `torch.save` must wait until the script has imported torch."""
    _listen_to_python()
    if "torch" in sys.modules:
        _listen_to_torch()


def _note(target: Any, event: str = "open") -> None:
    watch = _watches.get(threading.get_ident())
    if watch is None and not _reports:
        return
    with suppress(OSError, TypeError, ValueError):  # It may be an open file, and the script's call reports a bad path.
        path = Path(os.fsdecode(target))
        # Only opening follows a link such as `latest.pt`.
        is_opened = event in {"open", "append"}
        path = Path(os.path.realpath(path)) if is_opened else Path(os.path.realpath(path.parent), path.name)
        if "__pycache__" in path.parts or _is_statistics(path) or _is_statistics(path.parent):
            return
        if is_opened and path.is_dir():  # `tempfile` opens its folder, whose other files are not the script's.
            return
        for report in _reports:
            report(path)
        if watch is not None and event == "os.mkdir":
            watch.note_folder(path)
        elif watch is not None and event in {"open", "os.rename", "os.link"}:
            watch.note(path)


def _is_statistics(folder: Path) -> bool:
    """Return whether p2pfl keeps the member's statistics of batch norm there, from within the script's process."""
    return folder.name == BATCH_NORM_FOLDER and (folder.parent / SCRIPT_LOCK_FILE).exists()


def _noting(save: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(save)
    def note_and_save(*arguments: Any, **options: Any) -> Any:
        _note(arguments[1] if len(arguments) > 1 else options.get("filepath"))
        return save(*arguments, **options)

    return note_and_save


@cache  # An audit hook cannot be removed.
def _listen_to_python() -> None:
    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        for other in _audits:
            other(event, arguments)
        if event == "open":
            if arguments[2] & (os.O_WRONLY | os.O_RDWR):
                _note(arguments[0], "append" if arguments[2] & os.O_APPEND else event)
        elif event in {"os.rename", "os.link", "os.symlink"}:
            _note(arguments[1], event)
        # `rmtree` removes its files by names that are relative to a folder's descriptor.
        elif event in {"os.mkdir", "shutil.rmtree"} or (event == "os.remove" and arguments[1] == -1):
            _note(arguments[0], event)

    sys.addaudithook(audit)


@cache
def _listen_to_torch() -> None:
    """Register a tagger, which `torch.save` asks for the device of each storage. This one leaves that to the next."""
    serialization = sys.modules["torch"].serialization

    def tag(_storage: object) -> None:
        for frame, _ in walk_stack(inspect.currentframe()):
            if frame.f_code.co_name == "save" and frame.f_globals is vars(serialization):
                if _NOTED not in frame.f_locals:
                    frame.f_locals[_NOTED] = True
                    _note(frame.f_locals.get("f"))
                return

    serialization.register_package(_TAGGER_PRIORITY, tag, lambda *_: None)

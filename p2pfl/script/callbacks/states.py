"""Keeps the states of a trainer's other callbacks across a restart, above all which checkpoint is the best.

`keep` cannot do that. It is stored with a round's update, and the trainer validates and saves only afterwards, so it
would lack the latest checkpoint. These states are stored in the run folder whenever they may have changed.

A kill can also come between a checkpoint and the states that describe it. So before a save, both the old and the new
states are stored, and after a restart the file tells which hold.
"""

import shutil
import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.steps.kept_state import load_into, state_of
from p2pfl.learning.tensors.tensor_codec import DECODE_ERRORS, decode, encode, encode_in_parts
from p2pfl.script.links.callback_states import KeepsCallbacks
from p2pfl.script.session import Session
from p2pfl.script.warning import Mistake, some, warn

MAX_STATE_BYTES = 4 << 20
"""Of one callback. States are written several times in a round, so a copy of a large model belongs into `keep`."""
_MAX_FILES = 1000
"""The kinds of so many of the latest checkpoints are remembered."""
_WHAT = "a callback's state"

STARTS_OVER = Mistake(
    "callback-starts-over",
    "after this restart, {names} cannot go on from the earlier state, which was too large, of an unknown type or "
    "damaged",
    "check its files; in the next job, give its state only numbers, strings and tensors, and list a large one in keep=",
    caller="p2pfl",
)
MOVED_ASIDE = Mistake(
    "earlier-checkpoints",
    "the trainer would overwrite or delete {names} from before this job, so that is now in {folder}",
    "give each job its own folder, as with {{job.output}} among the script's arguments",
    caller="p2pfl",
)

Kind = Literal["local", "global", "result"]
"""Which weights a checkpoint has."""


@dataclass(frozen=True)
class _Record:
    """What is stored.

    Attributes:
        states: by callback, its encoded state; None if that cannot be stored.
        kinds: by path, those of the latest checkpoints.
        earlier: the checkpoints that were there before the job, and are still in their places.
        aside: the name of the folder into which they go.
        owed_step: the step that has ended a round, until the trainer has validated and saved after it.
    """

    states: dict[str, bytes | None] = field(default_factory=dict)
    kinds: dict[str, Kind] = field(default_factory=dict)
    earlier: list[str] = field(default_factory=list)
    aside: str = ""
    owed_step: int | None = None


class CallbackStates:
    """The states of one trainer's callbacks. Of several ranks, the first stores its own, and all get these back."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._link = session.link if isinstance(session.link, KeepsCallbacks) else None
        self._callbacks: Mapping[str, Any] = {}
        self._record = _Record()
        self._stored = b""

    def restore(self, callbacks: Mapping[str, Any], checkpoints: Iterable[Path]) -> None:
        """Give these objects with `state_dict` their states from before a restart. All ranks call it together.

        Args:
            callbacks: by a name that stays the same in a restarted script.
            checkpoints: those in the trainer's folders. At a job's first start, they are someone else's.
        """
        if self._link is None:
            return
        self._callbacks = callbacks
        content = self._link.stored_callbacks()
        try:
            record = self._read(content) if content else None
        except DECODE_ERRORS:
            record = None
            self._warn(STARTS_OVER.format(names="the trainer's callbacks"))
        if record is None:
            record = _Record(earlier=sorted(map(str, checkpoints)), aside=time.strftime("before-%Y%m%d-%H%M%S"))
        if lost := [name for name, state in record.states.items() if name in callbacks and not self._load(name, state)]:
            self._warn(STARTS_OVER.format(names=some(lost)))
        self._record = replace(record, states={})
        self.store()

    def kind_of(self, path: str) -> Kind | None:
        """Return which weights a checkpoint has got, also before a restart; None if that is unknown."""
        return self._record.kinds.get(str(Path(path).absolute()))

    @property
    def owed_step(self) -> int | None:
        """See `_Record`."""
        return self._record.owed_step

    def note_owed(self, step: int | None) -> None:
        """Set `owed_step`, and store the states. A save also clears it, so that no model is saved twice."""
        self._record = replace(self._record, owed_step=step)
        self.store()

    def store(self) -> None:
        """Store the states if they have changed."""
        self._record = replace(self._record, states=self._states())
        self._write({"record": asdict(self._record)})

    @contextmanager
    def saving(self, path: Path, kind: Kind, endangered: Collection[Path]) -> Iterator[None]:
        """Return the context in which the trainer saves. The callbacks' states must already count that checkpoint.

        Args:
            path: the file that completes the checkpoint.
            kind: which weights it gets.
            endangered: the files or folders that the trainer may overwrite or delete meanwhile.
        """
        self._move_aside(endangered)
        others = [each for each in self._record.kinds.items() if each[0] != str(path)]
        kinds = dict([*others[-_MAX_FILES:], (str(path), kind)])
        after = replace(self._record, states=self._states(), kinds=kinds, owed_step=None)
        self._write({"record": asdict(self._record), "after": asdict(after), "path": str(path), "mark": _mark(path)})
        yield
        self._record = after
        self.store()

    def _read(self, content: bytes) -> _Record:
        stored = decode(content)
        has_saved = "path" in stored and _mark(Path(stored["path"])) not in (None, stored["mark"])
        # Only the first rank's machine may have the file.
        return _Record(**stored["after" if self._session.at_any_rank(has_saved and self._is_first) else "record"])

    def _load(self, name: str, state: bytes | None) -> bool:
        if state is not None:
            with suppress(InvalidConfig, *DECODE_ERRORS):  # The script may have changed since.
                load_into(self._callbacks[name], decode(state)["state"])
                return True
        return False

    def _states(self) -> dict[str, bytes | None]:
        if not self._is_first:
            return {}
        failed = {name for name, state in self._record.states.items() if state is None}
        states = {name: None if name in failed else _encoded(each) for name, each in self._callbacks.items()}
        return {name: state for name, state in states.items() if state != b""}

    def _write(self, values: dict[str, object]) -> None:
        if self._link is not None and self._is_first and (content := encode(values, _WHAT)) != self._stored:
            self._link.store_callbacks(content)
            self._stored = content

    def _move_aside(self, endangered: Collection[Path]) -> None:
        earlier = set(self._record.earlier)
        paths = sorted(each for each in endangered if str(each) in earlier)
        if not paths:
            return
        if self._is_first and (present := [each for each in paths if each.exists()]):
            for path in present:
                (path.parent / self._record.aside).mkdir(exist_ok=True)
                shutil.move(path, path.parent / self._record.aside)
            folder = present[0].parent / self._record.aside
            warn(MOVED_ASIDE.format(names=some([each.name for each in present]), folder=folder))
        self._record = replace(self._record, earlier=sorted(earlier - set(map(str, paths))))

    @property
    def _is_first(self) -> bool:
        return self._session.is_first_rank

    def _warn(self, mistake: Mistake) -> None:
        if self._is_first:
            warn(mistake)


def _encoded(callback: Any) -> bytes | None:
    """Return a callback's state; empty if it has none, and None if it cannot be stored."""
    try:
        state = state_of(callback)
        parts = encode_in_parts({"state": state}, _WHAT) if state else []
    except Exception:  # noqa: BLE001 - the script's code, which a trainer without checkpoints would never have called
        return None
    return b"".join(parts) if sum(memoryview(part).nbytes for part in parts) <= MAX_STATE_BYTES else None


def _mark(path: Path) -> list[int] | None:
    """Return what changes when a file is written; None if it is missing or empty."""
    with suppress(OSError):
        about = path.stat()
        return [about.st_ino, about.st_mtime_ns, about.st_size] if about.st_size else None
    return None

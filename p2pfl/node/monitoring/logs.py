"""The log of a peer for its operators: lines of text or JSON objects, to stderr or to files of limited size.

It uses the standard loggers `p2pfl` and `libp2p`. Logs are often sent elsewhere, so they hold names of members, rounds
and reasons, but no secrets and no metrics of anybody's data. Text from other members cannot start a new line.
"""

import json
import logging
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from logging.handlers import RotatingFileHandler
from pathlib import Path
from typing import IO, Any

from p2pfl.core import trace
from p2pfl.core.config import LoggingConfig
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import printable, round_text
from p2pfl.core.trace import (
    Event,
    LinkChanged,
    MemberChanged,
    MemberConvicted,
    Note,
    PeerFinished,
    PeerStarted,
    Refused,
    RoundEnded,
    ScriptLost,
    StateChanged,
    Waiting,
    waiting_text,
)
from p2pfl.node.disk.store import KEY_MODE

LOGGERS = ("p2pfl", "libp2p")
MAX_LINES, PERIOD = 600, 60.0
"""Most lines that are written in `PERIOD` seconds, so that other members cannot fill the disk. A guess."""
MAX_TEXT = 500
"""Longest message, in characters; the rest is cut."""

logger = logging.getLogger("p2pfl.peer")
# Unless a log is configured, events go to the trace only, and not to stderr.
logger.addHandler(logging.NullHandler())


def log_event(event: Event) -> None:
    """Log an event of a peer."""
    described = describe(event)
    if described is not None:
        level, text, fields = described
        logger.log(level, "%s", text, extra={"fields": {"event": event.name, **fields}})


def describe(event: Event) -> tuple[int, str, dict[str, Any]] | None:
    """Return an event's log level, its text and its fields for JSON; None if it is not logged.

    Losses and other metrics are left out.
    """
    match event:
        case PeerStarted(member=member, charter=charter, resumed_at=round):
            text = f"started as {member} under charter {charter[:12]}, in {round_text(round)}"
            return logging.INFO, text, {"member": member, "charter": charter, "round": round}
        case StateChanged(state, round):
            return logging.DEBUG, f"{state}, {round_text(round)}", {"state": state.value, "round": round}
        case LinkChanged(neighbor, up, reason):
            why = f": {reason}" if reason else ""
            text = f"connected to {neighbor}" if up else f"lost the connection to {neighbor}{why}"
            return logging.INFO if up else logging.WARNING, text, {"neighbor": neighbor, "up": up, "reason": reason}
        case MemberChanged(member, presence):
            return logging.INFO, f"{member} is {presence}", {"member": member, "standing": presence}
        case MemberConvicted(member, lie, round):
            text = f"excluded {member}: it {lie} in {round_text(round)}, which its own signatures prove"
            return logging.WARNING, text, {"member": member, "lie": lie, "round": round}
        case RoundEnded() as ended:
            return _describe_round(ended)
        case trace.Bounded(round, how) if how is not trace.Bounding.UPDATE:  # An update's length is a metric.
            result = "moved back" if how is trace.Bounding.AVERAGE else "adopted unchanged"
            text = f"{round_text(round)}: the average was beyond this peer's norm bound, and was {result}"
            return logging.WARNING, text, {"round": round, "how": str(how)}
        case trace.EvaluationCanceled(rounds, members):  # The reason may quote a metric.
            text = f"the shared evaluation after {rounds} rounds was canceled; the trace says why"
            return logging.WARNING, text, {"rounds": rounds, "members": list(members)}
        case Refused(who, reason):
            return logging.WARNING, f"refused {who}: {reason}", {"who": who, "reason": reason}
        case Waiting(round, missing, needed, seconds, training):
            fields = {"round": round, "missing": list(missing), "needed": needed, "seconds": seconds}
            level = logging.INFO if training or not missing else logging.WARNING
            return level, waiting_text(event), fields
        case Note(text):
            return logging.WARNING if isinstance(event, ScriptLost | trace.WarningNote) else logging.INFO, text, {}
        case PeerFinished(outcome, round, agreed, reason):
            return _describe_end(outcome, round, reason, agreed=agreed)
    return None


def _describe_end(outcome: str, round: int, reason: str, *, agreed: bool) -> tuple[int, str, dict[str, Any]]:
    level = logging.WARNING if reason else logging.INFO
    if outcome == "failed":
        level = logging.ERROR
    text = f"{outcome} after {round} rounds"
    if reason:
        text += f": {reason}"
    return level, text, {"outcome": outcome, "round": round, "agreed": agreed, "reason": reason}


def _describe_round(ended: RoundEnded) -> tuple[int, str, dict[str, Any]]:
    others = "1 other member" if len(ended.heard) == 1 else f"{len(ended.heard)} other members"
    without = f" (absent: {', '.join(ended.absent)})" if ended.absent else ""
    outcome = f"{ended.outcome}, " if ended.outcome else ""
    reason = f": {ended.reason}" if ended.reason else ""
    text = f"{round_text(ended.round)}: {outcome}averaged with {others}{without}, {ended.seconds:.3g} s{reason}"
    fields = {
        "round": ended.round,
        "outcome": ended.outcome,
        "heard": len(ended.heard),
        "absent": list(ended.absent),
        "seconds": round(ended.seconds, 3),
        "reason": ended.reason,
    }
    return logging.INFO, text, fields


@contextmanager
def logging_to(config: LoggingConfig, folder: Path) -> Iterator[None]:
    """Write a log while the context lasts.

    Args:
        config: the settings.
        folder: the folder that the log file's path is relative to.

    Raises:
        InvalidConfig: the log file cannot be written.
    """
    filters = [each for handler in logging.getLogger("p2pfl").handlers for each in handler.filters]
    if config.level == "off" or any(isinstance(each, Bounded) for each in filters):  # a caller writes it already
        yield
        return
    handler = _handler(config, folder)
    handler.setFormatter(JsonLines() if config.format == "json" else TextLines())
    handler.addFilter(Bounded())
    level = logging.getLevelNamesMapping()[config.level.upper()]
    handler.setLevel(level)
    ours = logging.getLogger("p2pfl")
    before = ours.level
    ours.setLevel(level)
    for name in LOGGERS:
        logging.getLogger(name).addHandler(handler)
    try:
        yield
    finally:
        for name in LOGGERS:
            logging.getLogger(name).removeHandler(handler)
        ours.setLevel(before)
        handler.close()


def _handler(config: LoggingConfig, folder: Path) -> logging.Handler:
    if not config.file:
        return _Stderr()
    path = folder / config.file
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        return _File(path, maxBytes=config.file_bytes, backupCount=config.files, encoding="utf-8")
    except OSError as error:
        raise InvalidConfig(f"{path}: the log cannot be written: {error.strerror}") from error


class _Stderr(logging.StreamHandler[Any]):
    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802 - the library's name
        """Ignore the error: the peer does not need its log."""


class _File(RotatingFileHandler):
    """A log file that only its owner can read."""

    def _open(self) -> IO[str]:  # type: ignore[override]  # the stubs name the class behind it
        return open(  # Path.open takes no opener
            self.baseFilename,
            self.mode,
            encoding=self.encoding,
            opener=lambda path, flags: os.open(path, flags, KEY_MODE),
        )

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802 - the library's name
        """Ignore the error: the peer does not need its log."""


class Bounded(logging.Filter):
    """Lets `MAX_LINES` lines pass per `PERIOD` seconds; the next line after that says how many were left out."""

    def __init__(self) -> None:
        super().__init__()
        self._began = 0.0
        self._passed = self._dropped = 0

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to write a line."""
        elapsed = record.created - self._began  # negative if the clock was set back
        begins_new_period = elapsed >= PERIOD or elapsed < 0
        if begins_new_period:
            if self._dropped:
                record.msg, record.args = f"{self._dropped} lines before this one were left out; {_text(record)}", ()
            self._began = record.created
            self._passed = self._dropped = 0
        if self._passed >= MAX_LINES:
            self._dropped += 1
            return False
        self._passed += 1
        return True


class TextLines(logging.Formatter):
    """A line of text: time (UTC), level, logger, message."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the line."""
        return f"{_when(record)} {record.levelname.lower():7} {record.name}: {_text(record)}"


class JsonLines(logging.Formatter):
    """A JSON object per line: `at`, `level`, `logger`, `message`, and the fields of the event."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the line."""
        head = {
            "at": _when(record),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": _text(record),
        }
        fields = {key: _one_line(value) for key, value in getattr(record, "fields", {}).items()}
        return json.dumps({**fields, **head}, separators=(",", ":"))


def _when(record: logging.LogRecord) -> str:
    seconds, fraction = divmod(record.created, 1)
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(seconds))}.{int(fraction * 1000):03}Z"


def _text(record: logging.LogRecord) -> str:
    """Return the message, without a traceback."""
    return str(_one_line(record.getMessage()))


def _one_line(value: Any) -> Any:
    """Return a text without line breaks and control characters; other values as they are."""
    return printable(value[:MAX_TEXT]) if isinstance(value, str) else value

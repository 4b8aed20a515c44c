"""Reads and writes a job's folder at a member, `jobs/ID`.

It has what only this member needs; what all share is in the ledger.

    files/          the proposal's files
    options.json    what the approver gave beside the dataset
    own-data        is there if a script reads data of its own choice, and the approver has named no dataset
    command.txt     the command of `p2pfl run --follow` that the approver was shown
    passed-over.txt why that command is not started; it may quote data
    script-run.json that command's output folder and exit code; see `p2pfl.node.consortium.script_runs`
    script-life     locked while a script runs, and then has its end; see `p2pfl.node.disk.script_life`
    lines/          the members' lines; see `p2pfl.node.consortium.member_lines`
    begun           is there once the job's process has been started
    cleaned         is there once its result has been removed
    progress.json   how far it is
    result.json     written by that process when it has succeeded
    problem.txt     why this member's peer does not go on, or why the process failed; it may quote data
    cause.txt       what the other members may learn of that failure
    failed-check.txt  why the check of this member's data has failed
    table-warnings.json  what the job has found wrong with this member's table; it may quote data
    comparison-due.json  the model is yet to be compared with local-only training, or why that failed; it may quote data
    data.json       digests of the data that the job has read; see `p2pfl.node.disk.data_digests`
    log.txt         the job's steps and problems at this member, a line each; it may quote data

Any other files there are written by the code of the job's kind.
"""

import json
import math
import re
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any, NamedTuple

from p2pfl.core.causes import Cause
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import TERMS_FILE, Propose
from p2pfl.core.text import printable
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.run_files import JOBS_FOLDER, REFUSED_FILE, RUN_FOLDER
from p2pfl.node.disk.store import KEY_MODE, has_record, make_folder, read_bytes, write_atomic, write_quickly
from p2pfl.node.jobs.kind import Result
from p2pfl.node.monitoring.status_file import WAITS_FOR_SCRIPT, Progress, progress_in

LEAST_SECONDS = 20.0
"""A step must have been watched so long before its pace counts. So short jobs show no estimate."""

BEGUN_FILE = "begun"
KEPT_BYTES = 64 * 1024
"""The largest file that is kept of a job that will never run."""
LOG_FILE = "log.txt"
LOG_LINES = 200
"""How many of a job's newest lines are kept. Each is cut at `LOG_WIDTH` characters."""
LOG_WIDTH = 1000
PROGRESS_SECONDS = 0.5
"""The shortest time between two writes of the same step's progress."""


class Step(NamedTuple):
    """How far a job's process is; see `p2pfl.node.jobs.kind.Progress`. `seconds_left` is an estimate, if any."""

    text: str
    done: int
    total: int
    seconds_left: int | None = None

    @property
    def lacks_script(self) -> bool:
        """Whether the job waits for somebody at this member to start its script."""
        return self.text == WAITS_FOR_SCRIPT

    def time_left(self) -> str:
        """Return the estimate in words; empty if there is none, or no time is left."""
        if not self.seconds_left:
            return ""
        # Up to two hours it counts minutes, so that 110 of them are not called one hour.
        minutes = math.ceil(self.seconds_left / 60)
        return f"about {minutes} min left" if minutes <= 120 else f"about {round(minutes / 60)} h left"


class LogLine(NamedTuple):
    """A line of a job's log, with its time in seconds since 1970."""

    at: int
    text: str


class JobFolder:
    """The files of one job at a member."""

    def __init__(self, path: Path) -> None:
        self.path = path
        # What the method `progress` has last written and when, and the steps that it has put into the log.
        self._written_text = ""
        self._written_at = 0.0
        self._logged_steps: set[str] = set()
        self._time_left = _TimeLeft()

    @classmethod
    def of(cls, home: Home, job: str) -> JobFolder:
        """Return the folder of the job with this id. It may not exist yet."""
        return cls(home.path / JOBS_FOLDER / job)

    @property
    def files(self) -> Path:
        """The folder with the proposal's files."""
        return self.path / "files"

    def is_evaluation(self) -> bool:
        """Return whether a training job has no rounds; False if its terms are not here, or cannot be read."""
        return self._has_term("training", "rounds", 0)

    def has_script(self) -> bool:
        """Return whether the members' own scripts train; False if the terms are not here, or cannot be read."""
        return self._has_term("task", "source", "script")

    def _has_term(self, section: str, key: str, value: object) -> bool:
        try:
            terms = json.loads((self.files / TERMS_FILE).read_bytes())["terms"]
            return bool(terms[section][key] == value)
        except OSError, ValueError, LookupError, TypeError, RecursionError:
            return False

    def create(self) -> None:
        """Create the folders."""
        for folder in (self.path.parent, self.path, self.files):
            make_folder(folder)

    def missing(self, proposal: Propose) -> list[str]:
        """Return the names of the proposal's files that have not arrived, the terms first."""
        names = sorted(proposal.files, key=lambda name: name != TERMS_FILE)
        return [name for name in names if not (self.files / name).exists()]

    def discard_files(self, *, is_approved: bool = False) -> None:
        """Remove the files of a job that will never run. Its terms stay, unless they are larger than `KEPT_BYTES`.

        Of a job that this member has approved, all small files stay, so that it can propose the job again. So does
        a script's initial model, which p2pfl cannot make again.
        """
        if is_approved and self.has_script():
            return
        for path in self.files.glob("*"):
            is_wanted = is_approved or path.name == TERMS_FILE
            if not is_wanted or path.stat().st_size > KEPT_BYTES:
                path.unlink(missing_ok=True)

    def terms(self) -> dict[str, Any]:
        """Read the proposal's terms.

        Raises:
            InvalidConfig: the terms have not arrived, or are no terms.
        """
        path = self.files / TERMS_FILE
        if not path.exists():
            raise InvalidConfig("its settings are not here; while it is open, `p2pfl serve` fetches them from a member")
        return terms_in(read_bytes(path, "the job configuration"))

    def like(self) -> str | None:
        """Return the id of the job that the proposer says to repeat; None if it names none. The terms must be here."""
        like = json.loads(read_bytes(self.files / TERMS_FILE, "the job configuration")).get("like")
        return like if isinstance(like, str) and re.fullmatch("[0-9a-f]{64}", like) else None

    @property
    def options(self) -> dict[str, Any]:
        """The options with which this member has approved the job."""
        return self._read("options.json") or {}

    def keep_options(self, options: Mapping[str, Any]) -> None:
        """Write the options of this member's approval."""
        write_atomic(self.path / "options.json", json.dumps(options).encode(), KEY_MODE)

    @property
    def uses_dataset(self) -> bool:
        """Whether the job is known to train or compute on the dataset that this member's approval names."""
        return not has_record(self.path / "own-data")

    def note_own_data(self) -> None:
        """Note that nothing ties the job to a dataset, so that no digest claims it."""
        write_atomic(self.path / "own-data", b"", KEY_MODE)

    @property
    def command(self) -> str:
        """The command that `p2pfl run --follow` may start for the job; empty if no approval has shown one."""
        return self._text("command.txt")

    @property
    def allowed_at(self) -> int:
        """When a person last allowed a command, in nanoseconds since 1970; 0 if nobody has."""
        with suppress(FileNotFoundError):
            return (self.path / "command.txt").stat().st_mtime_ns
        return 0

    def allow_command(self, command: str) -> None:
        self.note_passed_over("")
        write_atomic(self.path / "command.txt", command.encode(), KEY_MODE)

    @property
    def passed_over(self) -> str:
        """Why `p2pfl run --follow` does not start the script; empty if it does, or somebody else has."""
        why = self._text("passed-over.txt")
        return why if why and ((step := self.step) is None or step.lacks_script) else ""

    def note_passed_over(self, why: str) -> None:
        self._note("passed-over.txt", why)

    @property
    def has_begun(self) -> bool:
        """Whether the job's process has been started."""
        return has_record(self.path / BEGUN_FILE)

    def begin(self) -> None:
        """Note that the job's process is started."""
        write_atomic(self.path / BEGUN_FILE, b"", KEY_MODE)

    @property
    def is_cleaned(self) -> bool:
        """Whether the job's result has been removed; see `p2pfl.node.upkeep.cleaning`."""
        return (self.path / "cleaned").exists()

    def note_cleaned(self) -> None:
        """Note that the job's result is removed. The file is empty, so that a full disk has room for it."""
        (self.path / "cleaned").touch(KEY_MODE)

    @property
    def result(self) -> Result | None:
        """The result of the job's process."""
        values = self._read("result.json")
        return None if values is None else Result(**values)

    def keep_result(self, result: Result) -> None:
        """Write the result durably."""
        write_atomic(self.path / "result.json", json.dumps(asdict(result)).encode(), KEY_MODE)

    @property
    def step(self) -> Step | None:
        """How far the job's process is."""
        with suppress(InvalidConfig):  # it is not written durably
            values = self._read("progress.json")
            return Step(**values) if values else None
        return None

    @property
    def training_status(self) -> Progress | None:
        """What a training's process has last said of itself; None for other jobs."""
        return progress_in(self.path / RUN_FOLDER)

    def progress(self, text: str, done: int = 0, total: int = 0) -> None:
        """Record that the job is at the step `text`, with `done` of `total` parts finished. Writes are throttled."""
        now = time.monotonic()
        step = Step(text, int(done), int(total), self._time_left.seconds(text, int(done), int(total), now))
        is_other_step = text != self._written_text
        if is_other_step and text not in self._logged_steps:  # a training repeats its steps in each round
            self._logged_steps.add(text)
            self.log(text)
        if is_other_step or now - self._written_at >= PROGRESS_SECONDS:
            self._written_text, self._written_at = text, now
            write_quickly(self.path / "progress.json", json.dumps(step._asdict()).encode())

    @property
    def problem(self) -> str:
        """Why this member's peer does not go on, or why the job's process failed; empty if there is no problem."""
        return self._text("problem.txt")

    @property
    def refused_update(self) -> str:
        """Why a script's update has made this job of a series fail; empty if none has."""
        return self._text(f"{RUN_FOLDER}/{REFUSED_FILE}")

    def note_problem(self, text: str) -> bool:
        """Write the problem, or remove it with an empty text; return whether that is news."""
        return self._note("problem.txt", text)

    @property
    def cause(self) -> Cause | None:
        """What the other members may learn of the last failure of the job's process; None if it has noted nothing."""
        noted = self._text("cause.txt")
        return next((cause for cause in Cause if cause == noted), None)

    def note_cause(self, cause: Cause | None) -> None:
        """Write the cause, or remove it."""
        self._note("cause.txt", cause or "")

    @property
    def failed_check(self) -> str:
        """Why the last check before an approval failed. Kept apart, since the peer overwrites `problem`."""
        return self._text("failed-check.txt")

    def note_failed_check(self, text: str) -> None:
        """Write why the check failed, or remove that with an empty text."""
        self._note("failed-check.txt", text)

    def log(self, text: str) -> None:
        """Add a line to the job's log, unless it repeats the last one. A line that cannot be written is dropped."""
        line = LogLine(int(time.time()), printable(text)[:LOG_WIDTH])
        with suppress(OSError):
            earlier = self.log_lines()
            if not earlier or earlier[-1].text != line.text:
                kept = [*earlier, line][-LOG_LINES:]
                write_quickly(self.path / LOG_FILE, "".join(f"{each.at} {each.text}\n" for each in kept).encode())

    def log_lines(self) -> list[LogLine]:
        """Return the job's log, the oldest line first."""
        lines = re.findall(r"^([0-9]{1,10}) (.*)$", self._text(LOG_FILE), re.MULTILINE)
        return [LogLine(int(at), text) for at, text in lines]

    def _text(self, name: str) -> str:
        try:
            return (self.path / name).read_text(errors="replace")
        except FileNotFoundError:
            return ""

    def _note(self, name: str, text: str) -> bool:
        """Write a text into a file and the log, or remove the file if the text is empty; return whether it is new."""
        if text == self._text(name):
            return False
        make_folder(self.path.parent)
        make_folder(self.path)
        if text:
            self.log(text)
            write_quickly(self.path / name, text.encode(errors="replace"))
        else:
            (self.path / name).unlink(missing_ok=True)
        return True

    def _read(self, name: str) -> dict[str, Any] | None:
        path = self.path / name
        if not has_record(path):
            return None
        try:
            return dict(json.loads(read_bytes(path, "a job's file")))
        except (ValueError, TypeError) as error:
            raise InvalidConfig(f"{path}: is damaged; restore it from your backup") from error


def terms_in(content: bytes) -> dict[str, Any]:
    """Return the terms in a proposal's file.

    Raises:
        InvalidConfig: the file has no table of terms.
    """
    try:
        return dict(json.loads(content.decode())["terms"])
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise InvalidConfig(f"{TERMS_FILE} of the proposal is not a table of settings; refuse the job") from error


class _Mark(NamedTuple):
    """A count of a step's parts, and when it was first reported."""

    at: float
    done: int
    total: int


class _TimeLeft:
    """Watches the counts of a job's steps. A step is known by its text, since steps can take turns."""

    def __init__(self) -> None:
        self._first: dict[str, _Mark] = {}
        self._latest: dict[str, _Mark] = {}

    def seconds(self, text: str, done: int, total: int, now: float) -> int | None:
        """Note that `done` of `total` parts are made; return the seconds that the rest takes, or None if unknown."""
        if not total:
            return None
        mark = _Mark(now, done, total)
        latest = self._latest.get(text)
        self._latest[text] = mark
        if latest is None or done < latest.done or total != latest.total:  # The step begins, or begins again.
            self._first[text] = mark
        first = self._first[text]
        if done == first.done or now - first.at < LEAST_SECONDS:
            return None
        seconds_a_part = (now - first.at) / (done - first.done)
        return round(seconds_a_part * max(total - done, 0))

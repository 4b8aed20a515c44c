"""Collects what the screens of the web page show: data sets, a job's terms, its progress and its result.

Everything is read from the member's folder, through its `Consortium`. A job is a training of a neural network, a
statistical study, or a *vertical* job, in which members have different columns about the same people. This module never
loads a trained network, and never runs a job's code.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import lru_cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Lock
from typing import TYPE_CHECKING, Any, NamedTuple

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.core.ledger import TERMS_FILE, Sign
from p2pfl.core.trace import Evaluated
from p2pfl.gossip.consortium.ledger import Ledger
from p2pfl.gossip.consortium.status import State
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.node.consortium.audit_file import PASSPORT_SUFFIX, passport_text
from p2pfl.node.consortium.budget_report import dataset_budgets
from p2pfl.node.consortium.client import Consortium, JobHandle
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.job_objects import open_job
from p2pfl.node.consortium.views import JobView
from p2pfl.node.disk.run_files import MODEL_FILE, RUN_FOLDER
from p2pfl.node.disk.tracefile import TRACE_FILE, TraceReader
from p2pfl.node.jobs.kind_inputs import Job, OwnJob
from p2pfl.node.jobs.training.contributions.statement import Statement
from p2pfl.node.jobs.training.ending import result_warnings
from p2pfl.studies.answer import Answer, Table
from p2pfl.studies.plots import Plot, Series

if TYPE_CHECKING:
    from p2pfl.vertical.report import Report

MAX_CODE_BYTES = 256 * 1024
"""A longer task's file is only offered as a download."""
METRICS = {
    "auc": "AUC",
    "accuracy": "accuracy",
    "r2": "R²",
    "ks": "KS",
    "rmse": "RMSE",
    "loss": "loss",
    "log_loss": "loss",
}
"""The label of each metric, in the order in which screens prefer them."""


@dataclass
class Outcome:
    """What a screen shows of a job's result or progress.

    Attributes:
        figures: the headline numbers, each as (value, label).
        files: the downloads by name, each as a path, or as a function that returns the content on demand.
        statement: what each member has contributed to a training, if the job measured that.
    """

    figures: list[tuple[Any, str]] = field(default_factory=list)
    tables: list[Table] = field(default_factory=list)
    plots: list[Plot] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    files: dict[str, Path | Callable[[], bytes]] = field(default_factory=dict)
    statement: Statement | None = None
    warnings: list[str] = field(default_factory=list)


def day_of(seconds: int) -> str:
    """Return the local date of a time, such as 2026-03-01."""
    return datetime.fromtimestamp(seconds).astimezone().date().isoformat()


def dataset_names(consortium: Consortium) -> list[str]:
    """Return the names of the member's data sets, the default one first."""
    return consortium.file.home.dataset_names()


def datasets(consortium: Consortium) -> Iterator[dict[str, Any]]:
    """Yield each data set as `dataset_budgets` describes it, with the number of its jobs under the key `jobs`."""
    file = consortium.file
    signed = file.derived(_signed_jobs, file.me)  # Cached until the ledger changes.
    for budget in dataset_budgets(file):
        yield budget | {"jobs": signed[budget["name"]]}


def _signed_jobs(ledger: Ledger, me: str) -> Counter[str]:
    """Return how many jobs a member has signed on each data set."""
    return Counter(sign.dataset for job in ledger.proposals() if (sign := job.first(Sign, me)))


def columns_of(consortium: Consortium, dataset: str) -> tuple[str, ...]:
    """Return the names of a data set's columns.

    Raises:
        InvalidConfig: the data set is no table that can be read.
    """
    from p2pfl.tables.read_options import options_of  # noqa: PLC0415 - only forms need Arrow

    data = consortium.file.home.dataset(dataset).data
    if not isinstance(data.get("path"), str):
        raise InvalidConfig(f"the data set {dataset} names no table; give it a path in peer.toml")
    path = Path(data["path"])
    return _columns(path, options_of(data).model_dump_json(), path.stat().st_mtime_ns if path.exists() else 0)


def derived_columns_of(consortium: Consortium, dataset: str) -> tuple[str, ...]:
    """Return the names of the columns that a data set derives for studies."""
    from p2pfl.tables.read_options import options_of  # noqa: PLC0415

    return tuple(options_of(consortium.file.home.dataset(dataset).data).derive)


@lru_cache(maxsize=32)
def _columns(path: Path, options: str, _changed_at: int) -> tuple[str, ...]:
    """Return a table's column names. `_changed_at` only keeps the cache from answering for an older file."""
    from p2pfl.tables.read_options import ReadOptions  # noqa: PLC0415
    from p2pfl.tables.reader import read_columns  # noqa: PLC0415

    return read_columns(path, None, ReadOptions.model_validate_json(options)).names


class Badge(NamedTuple):
    """A short status. Its `tone` chooses the color: `good`, `bad`, `warn`, `busy`, or empty for a neutral one."""

    text: str
    tone: str = ""


def answer_of(view: JobView, name: str) -> Badge:
    """Return how far an invited member is with a job.

    A member receives the proposal, approves it, is chosen to take part, signs, and reports its end. The tests go
    through these stages backwards, so that the latest one decides.
    """
    if name == view.proposer and view.state is State.WITHDRAWN:
        return Badge("withdrawn", "bad")
    if name in view.refused:
        # After a vertical job, partners go on scoring people. A refusal at that time only ends the scoring.
        is_after_end = view.kind == "vertical" and view.ended.get(name) == "done"
        return Badge("has ended scoring", "warn") if is_after_end else Badge("refused", "bad")
    if name in view.ended:
        outcome = view.ended[name]
        return Badge(outcome, "good" if outcome == "done" else "bad")
    if name in view.members:
        is_unsigned = view.state is State.SIGNING and name in view.waits_for
        return Badge("has not signed", "warn") if is_unsigned else Badge("takes part", "busy")
    if name in view.approved:
        has_started_without_it = bool(view.members)
        return Badge("approved too late") if has_started_without_it else Badge("approved", "good")
    if view.state is not State.WAITING:
        return Badge("did not answer")
    return Badge("has not answered" if name in view.received else "not received yet", "warn")


def terms_of(job: JobHandle) -> Job[Any]:
    """Return a job's terms. This does not wait for them to arrive from the proposer, since the screen reloads itself.

    Raises:
        InvalidConfig: the terms have not arrived yet, or are wrong.
    """
    file = job.consortium.file
    return open_job(file, file.find(job.id))


def proposed_files(job: Job[Any]) -> dict[str, Path]:
    """Return a proposal's files that people can read: its terms, and the file of a task that is not built in."""
    task = job.charter.task if isinstance(job.charter, Charter) else None
    code_file = None
    if task is not None and task.source not in BUILT_IN:
        code_file, _, _ = task.source.rpartition(":")  # The source is FILE:CLASS.
    # The terms come from the proposer, so the name is looked up, and never opened as a path.
    return {path.name: path for path in sorted(job.files.iterdir()) if path.name in (TERMS_FILE, code_file)}


def code_of(job: Job[Any]) -> dict[str, list[str] | None]:
    """Return the lines of a task's source file under the file's name; None in their place if the file is too long."""
    return {name: _lines_of(path) for name, path in proposed_files(job).items() if name != TERMS_FILE}


def _lines_of(path: Path) -> list[str] | None:
    if path.stat().st_size > MAX_CODE_BYTES:
        return None
    return [line.decode(errors="replace").expandtabs() for line in path.read_bytes().splitlines()]


class _Curve:
    """The metrics of a training by round. Each call of `read` parses only what is new in its trace."""

    def __init__(self, path: Path) -> None:
        self._reader = TraceReader(path)
        self._lock = Lock()
        self._metrics: dict[int, dict[str, float]] = {}

    def read(self) -> dict[int, dict[str, float]]:
        with self._lock, suppress(P2pflError, OSError):  # the next call goes on after a damaged line
            for entry in self._reader.read_new():
                if isinstance(entry.event, Evaluated):
                    self._metrics[entry.event.rounds] = entry.event.metrics
        return dict(self._metrics)


_curve = lru_cache(maxsize=16)(_Curve)
"""Returns the same `_Curve` for a trace across requests."""


def progress_of(consortium: Consortium, job: str) -> Outcome:
    """Return a training's latest metrics on this member's held-out rows, and their curve; empty for other jobs."""
    rounds = _curve(JobFolder.of(consortium.file.home, job).path / RUN_FOLDER / TRACE_FILE).read()
    last = rounds[max(rounds)] if rounds else {}
    if not last:
        return Outcome()
    keys = [key for key in METRICS if key in last] + [key for key in last if key not in METRICS]
    figures = [(last[key], METRICS.get(key, key)) for key in keys[:4]]
    if len(rounds) == 1:
        return Outcome(figures)
    main = keys[0]
    numbers = sorted(rounds)
    series = Series("", numbers, [rounds[number].get(main) for number in numbers])
    plot = Plot("curve", "On your held-out rows", "lines", "round", METRICS.get(main, main), [series])
    return Outcome(figures, plots=[plot])


def outcome_of(job: JobHandle, *, with_ids: bool) -> Outcome:
    """Return the result of a job that is done. `with_ids` also offers a vertical job's list of common people."""
    own_job = job.finished()
    exported = []  # The files whose hashes go into the passport, the signed record of the job for an auditor.
    if own_job.kind == "training":
        outcome = _of_training(job, own_job)
        model = own_job.folder / RUN_FOLDER / MODEL_FILE
        if model.exists():
            exported.append(model)
            outcome.files[model.name] = model
    elif own_job.kind == "vertical":
        outcome = _of_vertical(job, own_job, with_ids=with_ids)
    else:
        outcome = _of_study(job.result())
    file = job.consortium.file
    stem = exported[0].name if exported else job.id[:8]
    outcome.files[stem + PASSPORT_SUFFIX] = partial(
        passport_text, file, job.consortium.signer, file.find(job.id), exported
    )
    return outcome


def _of_training(job: JobHandle, own_job: OwnJob[Any]) -> Outcome:
    outcome = progress_of(job.consortium, job.id)
    outcome.warnings += result_warnings(own_job.folder / RUN_FOLDER)
    if any(label == METRICS["auc"] for _, label in outcome.figures):
        outcome.notes.append("An AUC of 0.5 is guessing, and 1 is perfect.")
    outcome.notes.append(
        "Measured on your held-out rows, which were kept out of the training. Only you see these numbers."
    )
    if own_job.charter.contributions is not None:
        statement = outcome.statement = job.contributions()
        if statement.benefit is not None:
            name = METRICS[statement.metric]
            outcome.figures = [
                (statement.together, f"{name} together"),
                (statement.alone, f"{name} alone"),
                (f"{statement.benefit:+.4f}", "your benefit"),
            ]
    return outcome


def _of_study(answer: Answer) -> Outcome:
    files = {name: partial(bytes, content) for name, content in answer.files(plots=False)}
    tables = [table for table in answer.tables if table.is_shown]
    return Outcome(tables=tables, plots=[*answer.plots], notes=[*answer.notes], files={**files})


def _of_vertical(job: JobHandle, own_job: OwnJob[Any], *, with_ids: bool) -> Outcome:
    result = job.result()
    report = result.report
    outcome = Outcome(tables=_vertical_tables(report), notes=[*report.notes])
    if report.common is None:
        outcome.notes.append(f"Only {own_job.proposer} learns the number.")
    else:
        outcome.figures.append((report.common, "people in common"))
    if with_ids and result.common_file is not None:
        outcome.files[result.common_file.name] = result.common_file
    terms = own_job.charter.vertical
    if terms.has_trees and own_job.member == terms.holder:
        if result.model.format == 1:  # In format 2 the leaves are secret shares, and cannot be exported.
            outcome.files["model.json"] = partial(_exported, job, "model.json")
    elif terms.action == "train":
        outcome.files["model.csv"] = partial(_exported, job, "model.csv")
    return outcome


def _vertical_tables(report: "Report") -> list[Table]:
    """Return a table for each part that the report of a vertical job has."""
    tables = []
    if report.alone and report.together:
        rows = [[METRICS.get(key, key), report.alone[key], report.together[key]] for key in report.alone]
        tables.append(Table("metrics", "On your held-out rows", ["measure", "alone", "together"], rows))
    if report.values:
        values = [[each.member, each.column, each.value, each.chance, each.bins] for each in report.values]
        header = ["member", "column", "IV", "by chance", "bins"]
        tables.append(Table("values", "Information values", header, values))
    if report.added:
        intervals = report.added_interval or {}  # A report of release 0.2.0 has none.
        gains = []
        for partner, gain in report.added.items():
            low, high = intervals.get(partner) or (None, None)
            gains.append([partner, gain, low, high])
        header = ["member", "gain", "95 % interval from", "95 % interval to"]
        tables.append(Table("added", "What each partner adds", header, gains))
    return tables


def _exported(job: JobHandle, name: str) -> bytes:
    """Return the content of a vertical job's model, exported in the format that the file's name asks for."""
    own_job = job.finished()
    with TemporaryDirectory(dir=own_job.folder) as folder:
        file = Path(folder, name)
        job.result().export(file)
        return file.read_bytes()

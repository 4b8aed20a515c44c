"""Collects what the web page shows of a job's progress and of its result: figures, tables, plots and downloads.

Everything is read from the member's folder, through its `Consortium`. A job is a training of a neural network, a
statistical study, or a *vertical* job, in which members have different columns about the same people. This module never
loads a trained network, and never runs a job's code.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Lock
from typing import TYPE_CHECKING, Any

from p2pfl.core.charter import Charter
from p2pfl.core.errors import P2pflError
from p2pfl.core.gain import Gain
from p2pfl.core.survey import VALUES_FILE
from p2pfl.core.terms.shared import EXAMPLES, TOTALS_FILE
from p2pfl.core.text import printable
from p2pfl.core.trace import Evaluated
from p2pfl.gossip.consortium.status import State
from p2pfl.node.consortium.audit_file import PASSPORT_SUFFIX, passport_text
from p2pfl.node.consortium.client import Consortium, JobHandle
from p2pfl.node.consortium.comparison_state import ComparisonState
from p2pfl.node.consortium.job_objects import open_job
from p2pfl.node.disk.data_digests import notes_on_change, warnings_on_starts
from p2pfl.node.disk.local_baseline import read_baseline
from p2pfl.node.disk.own_statistics import warning_about_plain_model
from p2pfl.node.disk.run_files import MODEL_FILE, RUN_FOLDER
from p2pfl.node.disk.shared_values import evaluations_in, final_evaluation
from p2pfl.node.disk.start_file import add_constants
from p2pfl.node.disk.totals_file import totals_content
from p2pfl.node.disk.tracefile import TRACE_FILE, TraceReader
from p2pfl.node.disk.warnings_file import read_warnings
from p2pfl.node.jobs.kind import Job, OwnJob
from p2pfl.node.jobs.survey.files import read_lists
from p2pfl.node.jobs.survey.job import result_warnings
from p2pfl.node.jobs.training.contributions.statement import Statement
from p2pfl.node.jobs.training.own_result import verdict_text
from p2pfl.node.monitoring.shared_metrics import METRICS_FILE, NOT_MEASURED, metrics_content, noise_notes
from p2pfl.studies.answer import Answer, Table
from p2pfl.studies.noisy.regression_limits import OF_ROWS
from p2pfl.studies.plots import Plot
from p2pfl.web.shared_metrics import (
    METRICS,
    OF_ALL,
    OWN,
    TITLE,
    Columns,
    array_tables,
    final_table,
    metric_plots,
    noisy_tables,
)

if TYPE_CHECKING:
    from p2pfl.vertical.report import Report

NOT_COMPARED = "The model has not been compared with local-only training. Whoever runs your script can do that."


@dataclass
class Outcome:
    """What a screen shows of a job's result or progress.

    Attributes:
        figures: the headline numbers, each as (value, label).
        files: the downloads by name, each as a path, or as a function that returns the content on demand.
        before_download: completes these files, where that costs too much for a look at the page.
        exported: the files whose hashes go into the passport.
        statement: what each member has contributed to a training, if the job measured that.
        comparing: how a table's model compares with the member's own models, or why that is not known.
        join_round: the number of rounds after which the members of a graph average in one group.
        algorithm: the name of a training's algorithm.
        gain: what a script's model gains over training alone, once `p2pfl run --alone` has measured that.
    """

    figures: list[tuple[Any, str]] = field(default_factory=list)
    tables: list[Table] = field(default_factory=list)
    plots: list[Plot] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    files: dict[str, Path | Callable[[], bytes]] = field(default_factory=dict)
    before_download: Callable[[], None] = field(default=lambda: None, kw_only=True)
    statement: Statement | None = None
    warnings: list[str] = field(default_factory=list)
    exported: list[Path] = field(default_factory=list)
    comparing: ComparisonState | None = None
    join_round: int | None = field(default=None, kw_only=True)
    algorithm: str = field(default="", kw_only=True)
    gain: Gain | None = field(default=None, kw_only=True)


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
                    metrics = entry.event.metrics
                    self._metrics[entry.event.rounds] = {name: metrics[name] for name in metrics if name != EXAMPLES}
        return dict(self._metrics)


_curve = lru_cache(maxsize=16)(_Curve)
"""Returns the same `_Curve` for a trace across requests."""


def progress_of(consortium: Consortium, job: str) -> Outcome:
    """Return a training's curves over all members, or else its metrics at this member; empty for other jobs."""
    with suppress(P2pflError):  # The job's own screen says what is wrong with its files.
        terms = open_job(consortium.file, consortium.file.find(job))
        if isinstance(charter := terms.charter, Charter):
            run = terms.folder / RUN_FOLDER
            own = _own_metrics(charter, run)
            plots = metric_plots(charter, run, own)
            figures = [] if plots and plots[0].title == TITLE else _own_figures(own)
            return Outcome(figures, plots=plots, join_round=charter.join_round)
    return Outcome()


def _own_metrics(charter: Charter, run: Path) -> dict[int, dict[str, float]]:
    """Return this member's metrics by the number of training rounds."""
    own = _curve(run / TRACE_FILE).read()
    if charter.training.monitor and (shared := evaluations_in(run)):
        # After the last shared evaluation, a member may have evaluated an earlier, better model.
        return {rounds: metrics for rounds, metrics in own.items() if rounds <= shared[-1].rounds}
    # Rounds without training may come before the evaluation of the final model.
    return {min(rounds, charter.rounds): own[rounds] for rounds in sorted(own)}


def _own_figures(rounds: dict[int, dict[str, float]]) -> list[tuple[Any, str]]:
    last = rounds[max(rounds)] if rounds else {}
    keys = [key for key in METRICS if key in last] + [key for key in last if key not in METRICS]
    return [(last[key], METRICS.get(key, key)) for key in keys[:4]]


def outcome_of(job: JobHandle, read_result: Callable[[JobHandle], Outcome], *, checks_data: bool = False) -> Outcome:
    """Return the result of a job that is done, with its passport. `read_result` depends on the job's family.

    `checks_data` hashes the job's tables, for a note if they have changed.
    """
    own_job = job.finished()
    outcome = read_result(job)
    exported = outcome.exported
    outcome.warnings += warnings_on_starts(own_job.folder, own_job.dataset)
    if checks_data:
        outcome.notes += notes_on_change(own_job.folder, own_job.dataset, quickly=True)
    file = job.consortium.file
    stem = exported[0].name if exported else job.id[:8]
    outcome.files[stem + PASSPORT_SUFFIX] = partial(
        passport_text, file, job.consortium.signer, file.find(job.id), exported
    )
    return outcome


def of_survey(own_job: OwnJob[Any]) -> Outcome:
    path = own_job.folder / VALUES_FILE
    rows = [(printable(name), printable(str(value))) for name, values in read_lists(path).items() for value in values]
    table = Table("values", "Classes and categories of all members", ("list", "value"), rows)
    return Outcome(tables=[table], files={path.name: path}, warnings=result_warnings(own_job), exported=[path])


def of_training(job: JobHandle, own_job: OwnJob[Any]) -> Outcome:
    outcome = progress_of(job.consortium, job.id)
    if (training := own_job.charter.training).rounds:
        outcome.algorithm = "fedavg" if training.traits.is_fedavg else training.algorithm
    model = own_job.folder / RUN_FOLDER / MODEL_FILE
    if model.exists():
        outcome.exported.append(model)
        outcome.files[model.name] = model
        if own_job.charter.is_script:
            outcome.before_download = partial(add_constants, own_job.files / own_job.charter.model.file, model)
            outcome.warnings += filter(None, [warning_about_plain_model(model.parent)])
        if own_job.charter.model.base:
            outcome.warnings.append("The model's file lacks the frozen base, which your script loads itself.")
    outcome.warnings += filter(None, (job.model_warning(), *read_warnings(own_job.folder / RUN_FOLDER)))
    outcome.comparing = job.comparison_state()
    _add_remarks(outcome, job, own_job)
    if any(label == METRICS["auc"] for _, label in outcome.figures):
        outcome.notes.append("An AUC of 0.5 is guessing, and 1 is perfect.")
    if own_job.charter.shared_statistics:
        outcome.files[TOTALS_FILE] = partial(totals_content, own_job.charter, own_job.files, model.parent)
    if own_job.charter.evaluation_noise is None:
        _add_final_table(outcome, job.consortium, own_job)
    if own_job.charter.shared_metrics:
        _add_shared_metrics(outcome, own_job.charter, model.parent)
    elif own_job.charter.is_script:
        outcome.notes.append("Your script has measured these numbers, on rows that it chose. Only you see them.")
    else:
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


def _add_remarks(outcome: Outcome, job: JobHandle, own_job: OwnJob[Any]) -> None:
    if (baseline := read_baseline(own_job.folder / RUN_FOLDER)) is not None:
        outcome.gain = baseline.gain
    elif own_job.charter.is_script and own_job.charter.rounds and outcome.plots:
        outcome.notes.append(NOT_COMPARED)
    if (participation := job.participation()) is not None:
        verdict = outcome.gain and verdict_text(outcome.gain)  # It has a section of its own.
        outcome.warnings += [line for line in participation.warnings if line != verdict]
        outcome.notes += [line for line in participation.notes if line != verdict]


def _add_final_table(outcome: Outcome, consortium: Consortium, job: OwnJob[Any]) -> None:
    earlier: Columns = {}
    with suppress(P2pflError):  # This member may have had no part in the earlier job.
        if job.continues is not None and consortium.job(job.continues).view().state is State.DONE:
            earlier = _final_metrics(open_job(consortium.file, consortium.file.find(job.continues)))
    initial = _initial_metrics(job) if job.continues is not None and not job.charter.is_evaluation else {}
    table = final_table(job.charter, _final_metrics(job), initial, earlier)
    if table.rows and table.columns[1:] != [OWN]:  # Alone, this member's metrics are the headline.
        outcome.tables.append(table)
        if any(initial.values()):
            outcome.notes.append("Round 0 is the model with which this job began, measured on this job's data.")
        if any(metrics and not initial.get(whose) for whose, metrics in earlier.items()):
            outcome.notes.append("The earlier job's metrics were measured on the data of that time.")


def _initial_metrics(job: Job[Charter]) -> Columns:
    run = job.folder / RUN_FOLDER
    shared = next((each.metrics for each in evaluations_in(run) if each.rounds == 0), {})
    numbers = {name: value for name, value in shared.items() if value is not None}
    return {OF_ALL: numbers, OWN: _curve(run / TRACE_FILE).read().get(0, {})}


def _final_metrics(job: Job[Charter]) -> Columns:
    run = job.folder / RUN_FOLDER
    own = _curve(run / TRACE_FILE).read()
    final = final_evaluation(run)
    if final is None:
        return {OWN: own[max(own)] if own else {}}
    rounds = final.rounds if final.rounds < job.charter.rounds else max([final.rounds, *own])
    numbers = {name: value.item() for name, value in final.results.items() if not value.ndim}
    return {OF_ALL: numbers, OWN: own.get(rounds, {})}


def _add_shared_metrics(outcome: Outcome, charter: Charter, run: Path) -> None:
    outcome.figures = []  # They are this member's, and would be taken for those of all.
    final = final_evaluation(run)
    if final is None:
        outcome.warnings.append(NOT_MEASURED)
        return
    outcome.tables += noisy_tables(final) if charter.evaluation_noise else array_tables(final)
    outcome.notes += noise_notes(charter, final.results)
    outcome.files[METRICS_FILE] = partial(metrics_content, charter, final)
    if not charter.is_evaluation:
        outcome.notes.append(f"The final model is that of round {final.rounds}.")
    outcome.notes.append("Every member sees the numbers of all members together. Yours were sent only within that sum.")
    outcome.notes.append("The members' signatures cover the model, and not these numbers.")


def of_study(answer: Answer, *, with_own_warnings: bool) -> Outcome:
    if not with_own_warnings:  # They may quote cells.
        answer = replace(answer, own_warnings=())
    files = {name: partial(bytes, content) for name, content in answer.files(plots=False)}
    tables = [_without_repeated_limits(table) for table in answer.tables if table.is_shown]
    warnings = [*answer.own_warnings, *answer.warnings]
    return Outcome(tables=tables, plots=[*answer.plots], notes=answer.plain_notes, files={**files}, warnings=warnings)


def _without_repeated_limits(table: Table) -> Table:
    """Return a noisy regression's coefficients without their last column, whose limits the title names too.

    That column is for the CSV file, which has no title. Its cells have English words, and cells are not translated.
    """
    if table.name != "coefficients" or table.columns[-1] != OF_ROWS:
        return table
    return replace(table, columns=table.columns[:-1], rows=[row[:-1] for row in table.rows])


def of_vertical(job: JobHandle, own_job: OwnJob[Any], *, with_ids: bool) -> Outcome:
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

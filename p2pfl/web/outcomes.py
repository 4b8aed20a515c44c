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
from threading import Lock
from typing import TYPE_CHECKING, Any

from p2pfl.core.charter import Charter
from p2pfl.core.errors import P2pflError
from p2pfl.core.gain import Gain
from p2pfl.core.inputs import INPUTS_FILE
from p2pfl.core.survey import VALUES_FILE
from p2pfl.core.terms.shared import EXAMPLES, TOTALS_FILE
from p2pfl.core.text import printable
from p2pfl.core.trace import Evaluated
from p2pfl.gossip.consortium.status import State
from p2pfl.models.input_export import exported_inputs, exported_totals
from p2pfl.node.consortium.audit_file import PASSPORT_SUFFIX, passport_text
from p2pfl.node.consortium.client import Consortium, JobHandle
from p2pfl.node.consortium.comparison_state import ComparisonState
from p2pfl.node.consortium.job_objects import open_job
from p2pfl.node.disk.data_digests import notes_on_change, warnings_on_starts
from p2pfl.node.disk.local_baseline import read_baseline
from p2pfl.node.disk.own_statistics import is_judged_with_own
from p2pfl.node.disk.run_files import MODEL_FILE, RUN_FOLDER
from p2pfl.node.disk.shared_values import evaluations_in, final_evaluation
from p2pfl.node.disk.tracefile import TRACE_FILE, TraceReader
from p2pfl.node.disk.warnings_file import read_warnings
from p2pfl.node.jobs.kind import Job, OwnJob
from p2pfl.node.jobs.survey.files import read_lists
from p2pfl.node.jobs.survey.job import result_warnings
from p2pfl.node.jobs.training.check_scope import scope_of
from p2pfl.node.jobs.training.contributions.statement import Statement
from p2pfl.node.jobs.training.own_result import gain_text
from p2pfl.node.jobs.training.result_fault import model_in_place, result_fault
from p2pfl.node.monitoring.shared_metrics import METRICS_FILE, NOT_MEASURED, metrics_content, noise_notes
from p2pfl.studies.answer import MODEL_FILE as STUDY_MODEL_FILE
from p2pfl.studies.answer import Answer, Table
from p2pfl.studies.noisy.regression_limits import OF_ROWS
from p2pfl.studies.plots import Plot
from p2pfl.web.downloads import Export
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
BEST_FILE = "best-model.safetensors"
PERSONALIZED_FILE = "personalized-model.onnx"
OWN_STATISTICS_FILE = "model-own-statistics.safetensors"
AVERAGED_STATISTICS_FILE = "model-averaged-statistics.safetensors"
TWO_MODELS = (
    "Your script has validated the model with your site's own statistics of batch norm, so there are two files. "
    "Deploy the one with your own statistics here. The one with the averaged statistics is the global model."
)

Download = Path | Callable[[], bytes] | Export
"""A file, a function that returns its content, or what `p2pfl export` writes."""


@dataclass
class Outcome:
    """What a screen shows of a job's result or progress.

    Attributes:
        figures: the headline numbers, each as (value, label).
        files: the downloads by name.
        exported: the download that the passport is for, if any.
        refusal: why `p2pfl export` refuses the model; empty if it does not.
        statement: what each member has contributed to a training, if the job measured that.
        comparing: how a table's model compares with the member's own models, or why that is not known.
        join_round: the number of rounds after which the members of a graph average in one group.
        measured_round: while a training runs, the round after which `figures` were measured; 0 before the first.
        algorithm: the name of a training's algorithm.
        gain: what a script's model gains over training alone, once `p2pfl run --alone` has measured that.
    """

    figures: list[tuple[Any, str]] = field(default_factory=list)
    tables: list[Table] = field(default_factory=list)
    plots: list[Plot] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    files: dict[str, Download] = field(default_factory=dict)
    refusal: str = field(default="", kw_only=True)
    statement: Statement | None = None
    warnings: list[str] = field(default_factory=list)
    exported: Export | None = None
    comparing: ComparisonState | None = None
    join_round: int | None = field(default=None, kw_only=True)
    measured_round: int | None = field(default=None, kw_only=True)
    algorithm: str = field(default="", kw_only=True)
    gain: Gain | None = field(default=None, kw_only=True)

    def offered(self) -> list[str]:
        """Return the names of the downloads that will not be refused."""
        exports = {name: each for name, each in self.files.items() if isinstance(each, Export)}
        refused = {name for name, each in exports.items() if self.refusal and not (each.best or each.finetuned)}
        return [name for name in self.files if name not in refused]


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
            return Outcome(figures, plots=plots, join_round=charter.join_round, measured_round=max(own, default=None))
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
    return [(last[key], METRICS.get(key, key)) for key in keys]


def outcome_of(job: JobHandle, read_result: Callable[[JobHandle], Outcome], *, checks_data: bool = False) -> Outcome:
    """Return the result of a job that is done, with its passport. `read_result` depends on the job's family.

    `checks_data` hashes the job's tables, for a note if they have changed.
    """
    own_job = job.finished()
    outcome = read_result(job)
    outcome.warnings += warnings_on_starts(own_job.folder, own_job.dataset)
    if checks_data:
        outcome.notes += notes_on_change(own_job.folder, own_job.dataset, quickly=True)
    _name_after_job(outcome, job.id)
    if outcome.exported is None:
        file = job.consortium.file
        text = partial(passport_text, file, job.consortium.signer, file.find(job.id), ())
        outcome.files[job.id[:8] + PASSPORT_SUFFIX] = text
    else:
        passport = replace(outcome.exported, is_passport=True)
        outcome.files[passport.file] = passport
    return outcome


def _name_after_job(outcome: Outcome, job_id: str) -> None:
    """Put the job's id into the names of the exports. A passport names its model, and people keep all in one folder."""
    files: dict[str, Download] = {}
    for name, source in outcome.files.items():
        if isinstance(source, Export):
            export = source.of_job(job_id)
            files[export.file] = export
        else:
            files[name] = source
    outcome.files = files
    outcome.exported = outcome.exported and outcome.exported.of_job(job_id)


def of_survey(own_job: OwnJob[Any]) -> Outcome:
    path = own_job.folder / VALUES_FILE
    rows = [(printable(name), printable(str(value))) for name, values in read_lists(path).items() for value in values]
    table = Table("values", "Classes and categories of all members", ("list", "value"), rows)
    values = Export(VALUES_FILE)
    return Outcome(tables=[table], files={values.file: values}, warnings=result_warnings(own_job), exported=values)


def of_training(job: JobHandle, own_job: OwnJob[Any]) -> Outcome:
    outcome = replace(progress_of(job.consortium, job.id), measured_round=None)
    if (training := own_job.charter.training).rounds:
        outcome.algorithm = training.algorithm_name
    model = own_job.folder / RUN_FOLDER / MODEL_FILE
    if model.exists():
        _add_model(outcome, own_job.charter, model.parent)
    outcome.warnings += filter(None, (job.model_warning(), *read_warnings(own_job.folder / RUN_FOLDER)))
    outcome.comparing = job.comparison_state()
    _add_remarks(outcome, job, own_job)
    if any(label == METRICS["auc"] for _, label in outcome.figures):
        outcome.notes.append("An AUC of 0.5 is guessing, and 1 is perfect.")
    if own_job.charter.shared_statistics:
        outcome.files[TOTALS_FILE] = partial(exported_totals, own_job.charter, own_job.files, model.parent)
    if own_job.charter.model.inputs is not None:
        outcome.files[f"model.{INPUTS_FILE}"] = partial(exported_inputs, own_job.charter, own_job.files, model.parent)
    if own_job.charter.evaluation_noise is None:
        _add_final_table(outcome, job.consortium, own_job)
    if own_job.charter.shared_metrics:
        _add_shared_metrics(outcome, own_job.charter, model.parent)
    elif own_job.charter.is_script:
        if outcome.figures or outcome.plots or outcome.tables:
            outcome.notes.append("Your script has measured these numbers, on rows that it chose. Only you see them.")
    else:
        outcome.notes.append(
            "Measured on your held-out rows, which were kept out of the training. Only you see these numbers."
        )
    if own_job.charter.contributions is not None:
        outcome.statement = job.contributions()
    return outcome


def _add_model(outcome: Outcome, charter: Charter, run: Path) -> None:
    """Offer the model's files, and say beforehand what `p2pfl export` would refuse."""
    if fault := result_fault(run, charter):
        outcome.refusal = fault.text
        _add_better_model(outcome, charter, run)
    outcome.notes.append(scope_of(run, is_evaluation=charter.is_evaluation).line)
    if is_judged_with_own(run):
        outcome.files[OWN_STATISTICS_FILE] = Export(OWN_STATISTICS_FILE, own_statistics=True)
        outcome.exported = Export(AVERAGED_STATISTICS_FILE, own_statistics=False)
        outcome.warnings.append(TWO_MODELS)
    else:
        outcome.exported = Export(MODEL_FILE)
    outcome.files[outcome.exported.file] = outcome.exported
    if charter.model.base:
        outcome.warnings.append("The model's file lacks the frozen base, which your script loads itself.")


def _add_better_model(outcome: Outcome, charter: Charter, run: Path) -> None:
    """Offer the model that the refusal advises."""
    better = model_in_place(run, charter)
    if better is not None and better.which == "best":
        outcome.files[BEST_FILE] = Export(BEST_FILE, own_statistics=is_judged_with_own(run), best=True)
    elif better is not None and better.which == "personalized":
        outcome.files[PERSONALIZED_FILE] = Export(PERSONALIZED_FILE, finetuned=True)


def _add_remarks(outcome: Outcome, job: JobHandle, own_job: OwnJob[Any]) -> None:
    if (baseline := read_baseline(own_job.folder / RUN_FOLDER)) is not None:
        outcome.gain = baseline.gain
    elif own_job.charter.is_script and own_job.charter.rounds and outcome.plots:
        outcome.notes.append(NOT_COMPARED)
    if (participation := job.participation()) is not None:
        verdict = outcome.gain and gain_text(outcome.gain)  # It has a section of its own.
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
    files: dict[str, Download] = {name: partial(bytes, content) for name, content in answer.files(plots=False)}
    if STUDY_MODEL_FILE in files:
        files[STUDY_MODEL_FILE] = Export(STUDY_MODEL_FILE)
    tables = [_without_repeated_limits(table) for table in answer.tables if table.is_shown]
    warnings = [*answer.own_warnings, *answer.warnings]
    return Outcome(tables=tables, plots=[*answer.plots], notes=answer.plain_notes, files=files, warnings=warnings)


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
            outcome.files["model.json"] = Export("model.json")
    elif terms.action == "train":
        outcome.files["model.csv"] = Export("model.csv")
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

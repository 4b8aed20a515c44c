"""A study as a job of a consortium. A study is a statistic that the members compute from masked sums of their tables.

One member proposes the study, the others check and approve it, and then all run it. `StudyKind` has the methods that
the consortium calls along this way. The study's agreed terms are its *charter*. An approval may add *conditions* to it:
a higher `min_rows`, below which counts are hidden, or further *levels*, the categories of a column.

A study is either exact, or has noise (differential privacy). Exact answers can be subtracted from each other, so they
need two guards, which a study with noise skips:

* Two studies of nearly the same rows would show the rows in which they differ (`study_rows.py`).
* Two studies among different members can show one member's own sums. That member is *exposed*, and the study starts
  only with consent (`study_history.py`).

`study_draft.py` drafts the terms, `study_summary.py` puts them into words, and `study_run.py` runs the protocol.
"""

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Annotated

from pydantic import Field

from p2pfl.core.causes import Cause, caused_by
from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.core.settings import Settings, merged, validate
from p2pfl.core.verdict import Judgment
from p2pfl.node.disk.store import read_bytes, write_atomic
from p2pfl.node.jobs import kind, study_noise
from p2pfl.node.jobs.kind import CannotStart, Checked, Job, JobFailed, OwnJob, Result, Values
from p2pfl.node.jobs.study_columns import (
    ANSWER_FOLDER,
    notes_and_warnings,
    propensity_model,
    table_columns,
    verify_declared,
)
from p2pfl.node.jobs.study_draft import draft_study
from p2pfl.node.jobs.study_history import (
    exposed_members,
    missing_records,
    near_jobs,
    read_own_rows,
    unknown_history,
)
from p2pfl.node.jobs.study_rows import (
    nearness_warnings,
    prepared_rows,
    record_and_warn,
    table_path,
)
from p2pfl.node.jobs.study_run import CHAIN_FILE, ENDINGS_FOLDER, agreed_answer, keep_agreed, keep_ending, study_machine
from p2pfl.node.jobs.study_shares import cost_warnings, verify_engine
from p2pfl.node.jobs.study_summary import study_summary
from p2pfl.studies.answer import ANSWER_FILE, Answer
from p2pfl.studies.catalog import StudyCharter
from p2pfl.studies.column_names import Levels, Name, Names
from p2pfl.studies.levels import extended
from p2pfl.studies.overlap import sketch_of
from p2pfl.studies.rows import count
from p2pfl.studies.study import MAX_MIN_ROWS, Study
from p2pfl.studies.verdict import judge_study

MAX_CONDITION_BYTES = 4000
MinRows = Annotated[int, Field(ge=1, le=MAX_MIN_ROWS)]


class StudyOptions(Settings):
    """What an approver may give.

    Attributes:
        min_rows: raises the study's for all members.
        consent: the members whose sums may be exposed, because earlier studies had other members.
    """

    min_rows: MinRows = 1
    consent: Names = ()


class _Conditions(Settings):
    """What an approval adds to the charter. With `exposed`, the approver agrees to that for its own sums."""

    min_rows: MinRows = 1
    levels: dict[Name, Levels] = Field(default_factory=dict)
    exposed: bool = False


def save_answer(answer: Answer, folder: Path, *, plots: bool = True) -> list[Path]:
    """Write an answer's files into a folder, and return them."""
    folder.mkdir(parents=True, exist_ok=True)
    written = []
    for name, content in answer.files(plots=plots):
        write_atomic(folder / name, content)
        written.append(folder / name)
    return written


class StudyKind(kind.Kind[StudyCharter]):
    """All studies, as a kind of job. `Kind` says who calls each method, and when."""

    charter_type = StudyCharter
    options = StudyOptions
    shared_result = CHAIN_FILE
    """A member that missed the end fetches only this file, which names the agreed answer. It has that answer already,
    because the others cannot end before it has written its own."""

    def draft(self, request: kind.Request) -> tuple[str, Values]:
        """Return the title and the terms of a new proposal."""
        return draft_study(request)

    def draft_again(self, request: kind.Request, earlier: Job[StudyCharter]) -> tuple[str, Values]:
        """Ask the same question. The columns' values are drafted anew, from the proposer's table as it is now."""
        values = merged(earlier.charter.study.to_json(), request.values)
        beside = request.beside if "model" in request.values else earlier.files
        return self.draft(replace(request, values=values, beside=beside))

    def charter(self, values: Values, proposer: str, conditions: Mapping[str, Values]) -> StudyCharter:
        """Add what the approvals ask for: further levels, a higher `min_rows`, and consent to being exposed."""
        charter = super().charter(values, proposer, conditions)
        if _has_noise(charter):
            return study_noise.with_conditions(charter, conditions)
        approvals = {
            name: validate(_Conditions, dict(conditions[name]), f"{name}'s approval") for name in sorted(conditions)
        }
        columns = charter.columns
        for approval in approvals.values():  # It cannot add to levels that the study itself fixes.
            added = {name: levels for name, levels in approval.levels.items() if name not in charter.study.levels}
            columns = extended(columns, added, charter.study.needs().outcome_names())
        study = charter.study.changed(
            min_rows=max([charter.study.min_rows, *(each.min_rows for each in approvals.values())])
        )
        consenting = tuple(name for name, approval in approvals.items() if approval.exposed)
        exposed = consenting if approvals else None  # None before the start, when no approval counts yet
        return charter.model_copy(update={"study": study, "columns": columns, "exposed": exposed})

    def name_of(self, charter: StudyCharter) -> str:
        """Return the kind of study, such as "regression"."""
        return charter.study.kind

    def colluders(self, charter: StudyCharter) -> int:
        """Return how many members may work together against the others."""
        return charter.study.colluders

    def judge(self, charter: StudyCharter, min_members: int) -> Judgment:
        """Return what the study can show of one person."""
        return judge_study(charter.study, min_members)

    def summary(self, job: Job[StudyCharter]) -> kind.Summary:
        """Return what an approver is told: what the study reads, sends and shows."""
        return study_summary(job)

    def scope(self, job: Job[StudyCharter]) -> kind.Scope:
        """Return what a policy must allow to approve the study without a person."""
        study = job.charter.study
        needs_person = study.needs_person() if study.epsilon is None else ""  # Noise bounds what any terms can show.
        return kind.Scope(
            table_columns(job.charter),
            expressions=study.expressions(),
            needs_person=needs_person,
            epsilon=study.epsilon,
        )

    def cost(self, charter: StudyCharter) -> Mapping[str, float]:
        """Return what the study takes from the privacy budget; nothing if it has no noise."""
        return study_noise.cost_of(charter)

    def check_terms(self, job: OwnJob[StudyCharter]) -> Checked:
        """Check all that needs no rows. An automatic approval by a policy rests on this alone.

        Such an approval adds no levels, because they would show that this member's rows have them.
        """
        if _has_noise(job.charter):
            return study_noise.check_noisy(job)
        study = _with_own_min_rows(job)
        _verify_terms(job, study)
        propensity_model(job)  # Raises if the study uses an earlier job's model that this member lacks.
        notes, derived_warnings = notes_and_warnings(job)
        warnings = [*missing_records(job), *unknown_history(job), *derived_warnings, *cost_warnings(job)]
        others = {*job.charter.names()} - {job.member}
        if exposed := [name for name in exposed_members(job, study.colluders) if name in others]:
            warnings.append(_exposure(exposed, "they approve"))
        return Checked(tuple(notes), tuple(warnings), _conditions(job, levels={}))

    def check(self, job: OwnJob[StudyCharter]) -> Checked:
        """Check the terms and this member's rows, for a person who decides on the approval."""
        of_terms = self.check_terms(job)
        if _has_noise(job.charter):  # An operator who refuses after a note on rows would tell the others of them.
            return of_terms
        verify_declared(job)  # This member must have the columns that the proposer derives from others.
        study = _with_own_min_rows(job)
        unlisted = _unlisted_levels(job)
        columns = extended(job.charter.columns, unlisted, study.needs().outcome_names())
        prepared, notes = prepared_rows(job, study, columns)
        conditions = _conditions(job, unlisted)
        warnings = [
            f"approving tells all members that {name} has the values {', '.join(each)} here"
            for name, each in unlisted.items()
        ]
        warnings += [*record_and_warn(job, study, prepared), *study.warnings(prepared.rows), *of_terms.warnings]
        rows_note = f"{count(prepared.rows):,} rows take part"
        if prepared.dropped:
            rows_note += f"; {prepared.dropped:,} more lack a value"
        return Checked((*of_terms.notes, *notes, rows_note), tuple(warnings), conditions)

    @caused_by(Cause.TABLE)
    def verify_rows(self, job: OwnJob[StudyCharter]) -> None:
        """Check the rows just before a study runs that a policy has approved. Any warning is an error here."""
        if _has_noise(job.charter):
            return
        record = read_own_rows(job.folder)
        if record is not None and record.starts:
            return  # It was checked at its first start, and a restart refuses rows that have changed since.
        study = job.charter.study
        needs = study.needs()
        for name, values in _unlisted_levels(job).items():
            if name in (*needs.outcomes, needs.target):
                raise InvalidConfig(f"the proposal lacks these values of the outcome {name}: {', '.join(values)}")
        prepared, _ = prepared_rows(job, study, job.charter.columns)
        warnings = [*missing_records(job), *record_and_warn(job, study, prepared)]
        # Look for studies of nearly the same rows once more, now that these rows are recorded. So of two such studies
        # that start at the same time, at least one sees the other.
        warnings += nearness_warnings(near_jobs(job, sketch_of(prepared.rows, study.by), study.min_rows))
        if warnings:
            raise InvalidConfig(warnings[0].rstrip("."))

    def verify_members(self, job: OwnJob[StudyCharter]) -> None:
        """Check that the study may start with the members that have approved it."""
        if _has_noise(job.charter):
            job.charter.study.verify_members(len(job.charter.members))
            study_noise.verify_settings(job)
            return
        _verify_terms(job, job.charter.study)
        _verify_consent(job)

    def can_finish(self, job: OwnJob[StudyCharter], remaining: Collection[str]) -> bool:
        """Each sum needs all members. But once this member has computed an answer, it needs no further sum."""
        return super().can_finish(job, remaining) or (job.folder / ENDINGS_FOLDER).exists()

    def run(self, job: OwnJob[StudyCharter], runtime: kind.Runtime) -> Result:
        """Compute the answer with the other members, unless that was done before a restart, and write its files."""
        from p2pfl.node.jobs.machine_job import run_machine  # noqa: PLC0415

        if not (job.folder / CHAIN_FILE).exists():
            runtime.progress("reads its table")
            machine = study_machine(job, runtime)
            runtime.progress("waits for the other members")
            try:
                run_machine(job, runtime, machine, lambda record: keep_ending(job.folder, record))
            except (RoundFailed, InvalidConfig) as error:
                raise JobFailed(str(error)) from error  # Another start would give a cheater another try.
            if machine.agreed is not None:
                keep_agreed(job.folder, machine.agreed)
        answer = agreed_answer(job)
        save_answer(answer, job.folder / ANSWER_FOLDER)
        return Result(answer.chain, answer.sums)

    def digest_of(self, path: Path) -> str:
        """Return the name of the answer that a fetched `shared_result` contains."""
        return read_bytes(path, "the name of an answer").decode("ascii", "replace")

    def fetched(self, job: OwnJob[StudyCharter], result: Result, *_: object, **__: object) -> None:
        """Write the answer's files, if this member has computed the answer that the others have agreed on."""
        if (job.folder / ENDINGS_FOLDER / result.digest).exists():
            save_answer(agreed_answer(job), job.folder / ANSWER_FOLDER, plots=False)

    def result(self, job: OwnJob[StudyCharter]) -> Answer:
        """Return the answer."""
        return agreed_answer(job)

    def describe(self, job: OwnJob[StudyCharter]) -> list[str]:
        """Return the answer as lines of text."""
        return [
            *agreed_answer(job).lines(),
            "",
            f"{ANSWER_FILE} and the other files are in {job.folder / ANSWER_FOLDER}",
        ]

    def report(self, job: OwnJob[StudyCharter], out: Path | None) -> list[Path]:
        """Write the answer's files into `out`, or else into the job's folder, and return them."""
        return save_answer(agreed_answer(job), out or job.folder / ANSWER_FOLDER)


def _has_noise(charter: StudyCharter) -> bool:
    return charter.rho is not None  # `rho` is the study's cost in privacy.


def _verify_consent(job: OwnJob[StudyCharter]) -> None:
    """Refuse to start a study that exposes a member's sums without consent."""
    exposed = exposed_members(job, job.charter.study.colluders)
    others = {*job.charter.names()} - {job.member}
    # This member's operator decides for itself, and for exposed members that do not take part in this study.
    if names := [name for name in exposed if name not in others and name not in job.options.consent]:
        raise InvalidConfig(_exposure(names, "you approve"))
    # The others decide in their approvals. Before the start, these are not known yet, and each may still consent.
    consenting = others if job.charter.exposed is None else job.charter.exposed
    if names := [name for name in exposed if name in others and name not in consenting]:
        # An approval cannot change, so waiting would not help.
        raise CannotStart(_exposure(names, f"it is proposed anew (--like {job.id[:8]}), and they approve"))


def _with_own_min_rows(job: OwnJob[StudyCharter]) -> Study:
    """Return the study with the `min_rows` that this member's approval asks for."""
    return job.charter.study.changed(min_rows=max(job.charter.study.min_rows, job.options.min_rows))


def _unlisted_levels(job: OwnJob[StudyCharter]) -> dict[str, list[str]]:
    """Return, by column, the levels that this member's table would add to the charter's."""
    from p2pfl.studies.drafting import unlisted  # noqa: PLC0415
    from p2pfl.tables.read_options import options_of  # noqa: PLC0415

    return unlisted(_with_own_min_rows(job), job.charter.columns, table_path(job.dataset), options_of(job.dataset.data))


def _conditions(job: OwnJob[StudyCharter], levels: Mapping[str, list[str]]) -> Values:
    """Return what this member's approval adds to the charter."""
    values = {"min_rows": job.options.min_rows, "levels": levels, "exposed": job.member in job.options.consent}
    conditions = validate(_Conditions, values, "the approval").model_dump(mode="json")
    if len(json.dumps(conditions)) > MAX_CONDITION_BYTES:
        raise InvalidConfig(f"the proposal lacks too many values of {', '.join(levels)}; propose it with --levels")
    return conditions


def _verify_terms(job: OwnJob[StudyCharter], study: Study) -> None:
    """Refuse an exact study that this release cannot run, or that has too few members or too low a `min_rows`."""
    verify_engine(job)
    if job.charter.is_outdated():
        raise InvalidConfig(
            f"{job.proposer} proposed this study with p2pfl 0.2, whose sums for it have been corrected since; "
            "all its members must upgrade, and then it must be proposed anew"
        )
    study.verify_members(job.min_members)
    study.verify_members(len(job.charter.members))
    if study.min_rows < (floor := job.dataset.limits.min_rows):
        what = f"the study has min_rows = {study.min_rows}, and the data set {job.dataset.name} needs {floor}"
        raise InvalidConfig(f"{what}; approve with --min-rows {floor}")


def _exposure(names: Sequence[str], condition: str) -> str:
    """Return the line which says that these members are exposed, and on what condition the study starts."""
    flags = " ".join(f"--consent {name}" for name in names)
    return (
        f"earlier studies of this data set had other members, so the differences expose the sums of "
        f"{' and '.join(names)}; it starts only if {condition} with {flags}"
    )


KIND = StudyKind()

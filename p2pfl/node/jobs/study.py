"""A study as a job of a consortium. A study is a statistic that the members compute from masked sums of their tables.

`StudyKind` drafts its terms, summarizes them, checks them before an approval, and runs the study. It uses:

* `study_rows`: reads this member's rows, and guards against answers that together show single rows.
* `study_history`: what earlier studies have shown. A member is *exposed* if its own sums follow from their answers.
* `study_run`: the protocol's machine, and the answers that it keeps.
* `study_shares`: what is special about a study on secret shares.
* `study_noise`: what is special about a study with noise, whose charter has a `rho`.

The *levels* of a column are its categories. The proposal lists the proposer's, and an approval may add others.
"""

import json
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field

from p2pfl.core.causes import Cause, caused_by
from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.core.privacy import rho_for
from p2pfl.core.settings import Settings, merged, validate
from p2pfl.core.verdict import Judgment
from p2pfl.node.disk.store import read_bytes, write_atomic
from p2pfl.node.jobs import kind, study_noise
from p2pfl.node.jobs.kind import CannotStart, Checked, Job, JobFailed, OwnJob, Result, Values
from p2pfl.node.jobs.study_columns import (
    ANSWER_FOLDER,
    answer_folder,
    declarations,
    notes_and_warnings,
    propensity_model,
    table_columns,
    verify_declared,
)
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
    with_model_in,
)
from p2pfl.node.jobs.study_run import CHAIN_FILE, ENDINGS_FOLDER, agreed_answer, keep_agreed, keep_ending, study_machine
from p2pfl.node.jobs.study_shares import ENGINE, SHOWN_WITHOUT_ENGINE, cost_warnings, verify_engine, what_is_sent
from p2pfl.studies.answer import ANSWER_FILE, MODEL_FILE, Answer
from p2pfl.studies.catalog import StudyCharter, fits_release_0_2, study_of
from p2pfl.studies.fitted import load_fitted
from p2pfl.studies.levels import extended
from p2pfl.studies.noisy.catalog import noisy_of
from p2pfl.studies.overlap import sketch_of
from p2pfl.studies.propensity import load_propensity_model, model_columns
from p2pfl.studies.rows import count
from p2pfl.studies.study import MAX_MIN_ROWS, Levels, Name, Names, Study
from p2pfl.studies.verdict import judge_study

MAX_CONDITION_BYTES = 4000
ONLY_IF_HONEST = (
    "The rules for small cells hold only while all members run this program on their real rows. "
    "A member that cheats can read single rows, and falsify the answer."
)
OWN_CODE = "Only p2pfl's own. Formulas, filters and models are read as data, and never run."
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
    """All studies. See `Kind` for the methods."""

    charter_type = StudyCharter
    options = StudyOptions
    shared_result = CHAIN_FILE
    """Only the name of the result is fetched. Others cannot end before this member has written its own answer."""

    def draft(self, request: kind.Request) -> tuple[str, Values]:
        """See `Kind`."""
        from p2pfl.studies.drafting import draft  # noqa: PLC0415 - a standing peer reads no tables
        from p2pfl.studies.noisy.files import draft_noisy  # noqa: PLC0415
        from p2pfl.tables.read_options import options_of  # noqa: PLC0415

        floor = max(Study.model_fields["min_rows"].default, request.dataset.limits.min_rows)
        study = study_of({"min_rows": floor, **request.values, "kind": request.kind})
        if study.epsilon is not None:
            noisy_of(study)
            study = study.changed(colluders=max(study.colluders, request.dataset.limits.colluders))
        if model := getattr(study, "model", ""):
            content = json.dumps(load_fitted(request.beside / model).to_json()).encode()
            write_atomic(request.files / MODEL_FILE, content)
        propensity = None
        if study.propensity:
            folder = answer_folder(request.home, study.propensity)
            propensity = load_propensity_model(folder)
            study = study.changed(propensity=folder.parent.name)
        study = with_model_in(study, request.files)
        paths = [table_path(request.dataset)]
        if study.epsilon is not None:
            study, columns = draft_noisy(study, paths, options_of(request.dataset.data))
        else:
            study, columns, notes = draft(study, paths, options_of(request.dataset.data), propensity)
            for note in notes:
                request.tell(note)
        terms = {name: each.model_dump(mode="json", exclude_none=True) for name, each in columns.items()}
        title = " ".join(study.title().split())
        values: dict[str, Any] = {"study": with_model_in(study, Path()).to_json(), "columns": terms}
        if propensity:
            values["propensity_columns"] = list(model_columns(propensity))
        if derived := declarations(request.dataset, [*columns, *values.get("propensity_columns", ())]):
            values["derived"] = derived
        if study.on_shares:
            values["engine"] = ENGINE
        if study.epsilon is not None:
            values["rho"] = rho_for(study.epsilon)
            for member in request.maybe_0_2:
                request.tell(f"{member} may run p2pfl 0.2, and must upgrade before it can approve a study with noise")
        if derived or study.on_shares or not fits_release_0_2(study, columns):
            values["needs_p2pfl_0_3"] = True
        return title if len(title) <= 100 else f"{title[:97]}...", values

    def draft_again(self, request: kind.Request, earlier: Job[StudyCharter]) -> tuple[str, Values]:
        """Ask the same question. The columns' values are drafted anew, from the proposer's table as it is now."""
        values = merged(earlier.charter.study.to_json(), request.values)
        beside = request.beside if "model" in request.values else earlier.files
        return self.draft(replace(request, values=values, beside=beside))

    def charter(self, values: Values, proposer: str, conditions: Mapping[str, Values]) -> StudyCharter:
        """Add what the approvals ask for: further levels, a higher `min_rows`, and consent to being exposed."""
        charter = super().charter(values, proposer, conditions)
        if charter.rho is not None:
            return study_noise.with_conditions(charter, conditions)
        given = {
            name: validate(_Conditions, dict(conditions[name]), f"{name}'s approval") for name in sorted(conditions)
        }
        columns = charter.columns
        for approval in given.values():  # It cannot add to levels that the study itself fixes.
            added = {name: levels for name, levels in approval.levels.items() if name not in charter.study.levels}
            columns = extended(columns, added, charter.study.needs().outcome_names())
        study = charter.study.changed(
            min_rows=max([charter.study.min_rows, *(each.min_rows for each in given.values())])
        )
        consenting = tuple(name for name, approval in given.items() if approval.exposed)
        exposed = consenting if given else None  # None before the start, when no approval counts yet
        return charter.model_copy(update={"study": study, "columns": columns, "exposed": exposed})

    def name_of(self, charter: StudyCharter) -> str:
        """See `Kind`."""
        return charter.study.kind

    def colluders(self, charter: StudyCharter) -> int:
        """See `Kind`."""
        return charter.study.colluders

    def judge(self, charter: StudyCharter, min_members: int) -> Judgment:
        """See `Kind`."""
        return judge_study(charter.study, min_members)

    def summary(self, job: Job[StudyCharter]) -> kind.Summary:
        """See `Kind`."""
        study = job.charter.study
        further = [f"{key} = {_in_words(value)}" for key, value in _further_terms(job.charter).items()]
        reads = f"The columns {', '.join(table_columns(job.charter))}, for: {'; '.join([study.title(), *further])}."
        if job.charter.rho is not None:
            return kind.Summary(
                reads=reads,
                sends="Masked sums with noise. Nothing else depends on your rows.",
                others_learn=f"Of all rows together: {noisy_of(study).reveals}. "
                "A member that cheats can falsify the answer.",
                noise=f"It gives {study_noise.noise_text(job.charter)}. A person gives one row.",
                code=OWN_CODE,
                members=job.who(),
            )
        small_cells = (
            f"Cells with fewer than {study.min_rows} rows of others are hidden, which shows that they are small"
        )
        if study.on_shares:
            small_cells = study.detail().capitalize()
        elif study.detail():
            small_cells = f"It shows small cells: {study.detail()}"
        elif study.min_rows == 1:
            small_cells = "min_rows is 1, so no small cell is hidden"
        learnt = f"Of all rows together: {study.reveals}. {small_cells}"
        sends = "Masked sums."
        if job.charter.engine:
            sends = what_is_sent(job)
        elif job.min_members < study.colluders + 2:
            sends += f" With {job.min_members} members, the others can work out this member's own sums."
        noise = "None: the answer is exact."
        if job.charter.engine:
            noise = "None is added. Rows are drawn at random and values rounded, which guarantees no privacy."
        if job.charter.lacks_engine():
            learnt = SHOWN_WITHOUT_ENGINE
        return kind.Summary(
            reads=reads,
            sends=f"{sends} Your approval tells all members which categories you have beyond the proposal's: "
            "frequent ones, and every value of an outcome.",
            others_learn=f"{learnt}. {ONLY_IF_HONEST}",
            noise=f"{noise} Several studies together can reveal more than each of them.",
            code=OWN_CODE,
            members=job.who(),
        )

    def scope(self, job: Job[StudyCharter]) -> kind.Scope:
        """See `Kind`."""
        study = job.charter.study
        needs_person = study.needs_person() if study.epsilon is None else ""  # Noise bounds what any terms can show.
        return kind.Scope(
            table_columns(job.charter),
            expressions=study.expressions(),
            needs_person=needs_person,
            epsilon=study.epsilon,
        )

    def cost(self, charter: StudyCharter) -> Mapping[str, float]:
        """See `Kind`."""
        return study_noise.cost_of(charter)

    def check_terms(self, job: OwnJob[StudyCharter]) -> Checked:
        """See `Kind`. The approval adds no levels: they would show that this member's rows have them."""
        if job.charter.rho is not None:
            return study_noise.check_noisy(job)
        study = _with_own_floor(job)
        _verify_terms(job, study)
        propensity_model(job)
        notes, unlike_columns = notes_and_warnings(job)
        warnings = [*missing_records(job), *unknown_history(job), *unlike_columns, *cost_warnings(job)]
        others = {*job.charter.names()} - {job.member}
        if exposed := [name for name in exposed_members(job, study.colluders) if name in others]:
            warnings.append(_exposure(exposed, "they approve"))
        return Checked(tuple(notes), tuple(warnings), _conditions(job, {}))

    def check(self, job: OwnJob[StudyCharter]) -> Checked:
        """See `Kind`."""
        of_terms = self.check_terms(job)
        if job.charter.rho is not None:  # An operator who refuses after a note on rows would tell the others of them.
            return of_terms
        verify_declared(job)
        study = _with_own_floor(job)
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
        """See `Kind`."""
        if job.charter.rho is not None:
            return
        record = read_own_rows(job.folder)
        if record is not None and record.starts:
            return  # `count_start` sees to it that the rows are the same
        study = job.charter.study
        needs = study.needs()
        for name, values in _unlisted_levels(job).items():
            if name in (*needs.outcomes, needs.target):
                raise InvalidConfig(f"the proposal lacks these values of the outcome {name}: {', '.join(values)}")
        prepared, _ = prepared_rows(job, study, job.charter.columns)
        warnings = [*missing_records(job), *record_and_warn(job, study, prepared)]
        # Once more, now that these rows are written down. So two studies that start together cannot both pass.
        warnings += nearness_warnings(near_jobs(job, sketch_of(prepared.rows, study.by), study.min_rows))
        if warnings:
            raise InvalidConfig(warnings[0].rstrip("."))

    def verify_members(self, job: OwnJob[StudyCharter]) -> None:
        """See `Kind`."""
        if job.charter.rho is not None:
            job.charter.study.verify_members(len(job.charter.members))
            study_noise.verify_settings(job)
            return
        _verify_terms(job, job.charter.study)
        exposed = exposed_members(job, job.charter.study.colluders)
        others = {*job.charter.names()} - {job.member}
        # A member that takes part speaks for itself. For one that does not, each operator decides.
        if names := [name for name in exposed if name not in others and name not in job.options.consent]:
            raise InvalidConfig(_exposure(names, "you approve"))
        # Before the start nobody's consent is known, and each of the others may still give it.
        consenting = others if job.charter.exposed is None else job.charter.exposed
        if names := [name for name in exposed if name in others and name not in consenting]:
            # An approval cannot change, so waiting would not help.
            raise CannotStart(_exposure(names, f"it is proposed anew (--like {job.id[:8]}), and they approve"))

    def can_finish(self, job: OwnJob[StudyCharter], remaining: Collection[str]) -> bool:
        """Each sum needs all members. But once this member has computed an answer, it needs no further sum."""
        return super().can_finish(job, remaining) or (job.folder / ENDINGS_FOLDER).exists()

    def run(self, job: OwnJob[StudyCharter], runtime: kind.Runtime) -> Result:
        """See `Kind`."""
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
        """See `Kind`."""
        return read_bytes(path, "the name of an answer").decode("ascii", "replace")

    def fetched(self, job: OwnJob[StudyCharter], result: Result, *_: object, **__: object) -> None:
        """See `Kind`."""
        if (job.folder / ENDINGS_FOLDER / result.digest).exists():
            save_answer(agreed_answer(job), job.folder / ANSWER_FOLDER, plots=False)

    def result(self, job: OwnJob[StudyCharter]) -> Answer:
        """See `Kind`."""
        return agreed_answer(job)

    def describe(self, job: OwnJob[StudyCharter]) -> list[str]:
        """See `Kind`."""
        return [
            *agreed_answer(job).lines(),
            "",
            f"{ANSWER_FILE} and the other files are in {job.folder / ANSWER_FOLDER}",
        ]

    def report(self, job: OwnJob[StudyCharter], out: Path | None) -> list[Path]:
        """See `Kind`."""
        return save_answer(agreed_answer(job), out or job.folder / ANSWER_FOLDER)


def _with_own_floor(job: OwnJob[StudyCharter]) -> Study:
    """Return the study with the `min_rows` that this member's approval asks for."""
    return job.charter.study.changed(min_rows=max(job.charter.study.min_rows, job.options.min_rows))


def _unlisted_levels(job: OwnJob[StudyCharter]) -> dict[str, list[str]]:
    """Return, by column, the levels that this member's table would add to the charter's."""
    from p2pfl.studies.drafting import unlisted  # noqa: PLC0415
    from p2pfl.tables.read_options import options_of  # noqa: PLC0415

    return unlisted(_with_own_floor(job), job.charter.columns, table_path(job.dataset), options_of(job.dataset.data))


def _conditions(job: OwnJob[StudyCharter], levels: Mapping[str, list[str]]) -> Values:
    given = {"min_rows": job.options.min_rows, "levels": levels, "exposed": job.member in job.options.consent}
    conditions = validate(_Conditions, given, "the approval").model_dump(mode="json")
    if len(json.dumps(conditions)) > MAX_CONDITION_BYTES:
        raise InvalidConfig(f"the proposal lacks too many values of {', '.join(levels)}; propose it with --levels")
    return conditions


def _further_terms(charter: StudyCharter) -> dict[str, Any]:
    """Return what the proposer has chosen beyond the defaults, unless the summary says it elsewhere."""
    study = charter.study
    said_elsewhere = {"formula", "columns", "where", "by", "complete", "min_rows", "model", "epsilon"}
    defaults = {name: field.get_default(call_default_factory=True) for name, field in type(study).model_fields.items()}
    further = {key: value for key, value in study if key not in said_elsewhere and value != defaults[key]}
    columns = {name: terms for name, terms in charter.columns.items() if name not in study.levels}
    # These two are all that a proposer can choose of a column's terms.
    if values := {name: terms.values for name, terms in columns.items() if terms.values}:
        further["values"] = values
    if notations := {name: terms.notation for name, terms in columns.items() if terms.notation}:
        further["notation"] = notations
    if charter.derived:
        further["derived by the proposer"] = charter.derived
    return further


def _in_words(term: object) -> str:
    """Return a term's value for people. A text of more than a word is quoted, so it cannot pass for other terms."""
    if isinstance(term, Mapping):
        return ", ".join(f"{_in_words(name)} ({_in_words(value)})" for name, value in term.items())
    if isinstance(term, list | tuple):
        return ", ".join(_in_words(each) for each in term)
    if isinstance(term, bool):
        return "yes" if term else "no"
    if isinstance(term, str) and not re.fullmatch(r"[\w-]+", term):
        return json.dumps(term, ensure_ascii=False)
    return str(term)


def _verify_terms(job: OwnJob[StudyCharter], study: Study) -> None:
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

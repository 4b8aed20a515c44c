"""The checks of an exact study, one without noise, before a member approves, signs and runs it. `kind.py` calls them.

A study's agreed terms are its *charter*. An approval may add *conditions* to it: a higher `min_rows`, below which
counts are hidden, or further *levels*, the categories of a column. A *policy* is a rule that approves without a person.

Exact answers can be subtracted from each other, so there are two guards:

* Two studies of nearly the same rows would show the rows in which they differ (`rows.py`).
* Two studies among different members can show one member's own sums. That member is *exposed*, and the study starts
  only with consent (`history.py`).
"""

import json
from collections.abc import Mapping, Sequence
from typing import Annotated

from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import Settings, validate
from p2pfl.node.consortium.ledger_file import LEDGER_FOLDER
from p2pfl.node.consortium.peer_state import peer_state_in
from p2pfl.node.disk.table_warnings import keep_table_warnings
from p2pfl.node.jobs.kind import CannotStart, Checked, OwnJob, Values
from p2pfl.node.jobs.training.job_shared import study_warnings
from p2pfl.node.monitoring.doctor_messages import is_older
from p2pfl.studies.catalog import StudyCharter
from p2pfl.studies.column_names import Levels, Name
from p2pfl.studies.job.columns import notes_and_warnings, propensity_model, verify_declared
from p2pfl.studies.job.history import exposed_members, missing_records, near_jobs, read_own_rows, unknown_history
from p2pfl.studies.job.rows import nearness_warnings, prepared_rows, record_and_warn, table_path
from p2pfl.studies.job.shares import cost_warnings, verify_engine
from p2pfl.studies.levels import extended
from p2pfl.studies.overlap import sketch_of
from p2pfl.studies.rows import count
from p2pfl.studies.study import MAX_MIN_ROWS, Prepared, Study
from p2pfl.tables.advice import label_advice
from p2pfl.tables.notes import Note

MAX_CONDITION_BYTES = 4000
MinRows = Annotated[int, Field(ge=1, le=MAX_MIN_ROWS)]


class _Conditions(Settings):
    """What an approval adds to the charter. `exposed` says that the approver consents to being exposed."""

    min_rows: MinRows = 1
    levels: dict[Name, Levels] = Field(default_factory=dict)
    exposed: bool = False


def with_conditions(charter: StudyCharter, conditions: Mapping[str, Values]) -> StudyCharter:
    """Return the charter with what the approvals ask for. `conditions` are by member, and not yet validated."""
    approvals = {
        name: validate(_Conditions, dict(conditions[name]), f"{name}'s approval") for name in sorted(conditions)
    }
    columns = charter.columns
    for approval in approvals.values():
        # Where the proposer has fixed a column's levels in the study, approvals add none.
        added = {name: levels for name, levels in approval.levels.items() if name not in charter.study.levels}
        columns = extended(columns, added, charter.study.needs().outcome_names())
    study = charter.study.changed(
        min_rows=max([charter.study.min_rows, *(each.min_rows for each in approvals.values())])
    )
    # The charter's `exposed` lists the members that consent. It is None until the start, when the approvals are known.
    consenting = tuple(name for name, approval in approvals.items() if approval.exposed) if approvals else None
    return charter.model_copy(update={"study": study, "columns": columns, "exposed": consenting})


def check_terms(job: OwnJob[StudyCharter]) -> Checked:
    """Check everything that needs no rows. Return notes, warnings, and the conditions of an approval.

    These conditions add no levels: that would tell the others which values occur in this member's rows.
    """
    study = _with_own_min_rows(job)
    _verify_terms(job, study)
    propensity_model(job)  # Raises if the study uses an earlier job's model that this member lacks.
    notes, derived_warnings = notes_and_warnings(job)
    warnings = [*missing_records(job), *unknown_history(job), *derived_warnings, *cost_warnings(job)]
    others = {*job.charter.names()} - {job.member}
    if exposed := [name for name in exposed_members(job, study.colluders) if name in others]:
        warnings.append(_exposure_text(exposed, "they approve"))
    warnings += study_warnings(job, study.colluders)
    return Checked(tuple(notes), tuple(warnings), _conditions(job, levels={}))


def check_terms_and_rows(job: OwnJob[StudyCharter]) -> Checked:
    """Check the terms and this member's rows, for a person who decides on the approval."""
    of_terms = check_terms(job)
    verify_declared(job)  # This member must have the columns that the proposer derives from others.
    study = _with_own_min_rows(job)
    unlisted = _unlisted_levels(job)
    columns = extended(job.charter.columns, unlisted, study.needs().outcome_names())
    prepared, notes = prepared_rows(job, study, columns, verifies=True)
    conditions = _conditions(job, unlisted)
    warnings: list[str] = [*prepared.warnings]
    for name, levels in unlisted.items():
        text = f"approving tells all members that {name} has the values {', '.join(levels)} here"
        warnings.append(_with_label_advice(text, job, prepared, name, levels))
    warnings += [*record_and_warn(job, study, prepared), *study.warnings(prepared.rows), *of_terms.warnings]
    rows_note = f"{count(prepared.rows):,} rows take part"
    if prepared.dropped:
        rows_note += f"; {prepared.dropped:,} more lack a value"
    return Checked((*of_terms.notes, *notes, *_reading_hints(job), rows_note), tuple(warnings), conditions)


def verify_rows(job: OwnJob[StudyCharter]) -> None:
    """Check the rows before a policy approves, and before its study runs. Raise at a risk to privacy or the answer."""
    record = read_own_rows(job.folder)
    if record is not None and record.starts:
        return  # It was checked at its first start, and a restart refuses rows that have changed since.
    study = job.charter.study
    needs = study.needs()
    unlisted = _unlisted_levels(job)
    for name, values in unlisted.items():
        if name in (*needs.outcomes, needs.target):
            raise InvalidConfig(f"the proposal lacks these values of the outcome {name}: {', '.join(values)}")
    if unlisted:  # Other labels in place of the proposed ones show only once they are listed.
        prepared_rows(job, study, extended(job.charter.columns, unlisted, needs.outcome_names()), verifies=True)
    prepared, _ = prepared_rows(job, study, job.charter.columns, verifies=True)
    for name, values in unlisted.items():
        text = f"the proposal lacks the values {', '.join(values)}, which count as other"
        keep_table_warnings(
            job.folder, [Note("other", _with_label_advice(text, job, prepared, name, values), name, "derive")]
        )
    warnings = [*missing_records(job), *record_and_warn(job, study, prepared)]
    # Look for studies of nearly the same rows once more, now that these rows are recorded. So of two such studies
    # that start at the same time, at least one sees the other.
    warnings += nearness_warnings(near_jobs(job, sketch_of(prepared.rows, study.by), study.min_rows))
    if warnings:
        raise InvalidConfig(warnings[0].rstrip("."))


def verify_members(job: OwnJob[StudyCharter]) -> None:
    """Check that the study may start with the members that have approved it."""
    # Before the start, the charter lacks what this member's approval adds. Afterwards only the charter counts.
    _verify_terms(job, job.charter.study if _has_started(job) else _with_own_min_rows(job))
    _verify_consent(job)


def _verify_same_sums(job: OwnJob[StudyCharter]) -> None:
    """Refuse a study that a member would run with release 0.2, whose sums can have our shape and another meaning."""
    releases = peer_state_in(job.home.path / LEDGER_FOLDER).releases
    if old := [name for name in job.charter.names() if is_older(releases.get(name, ""), "0.3.0")]:
        raise InvalidConfig(f"{old[0]} runs p2pfl 0.2, whose sums can give wrong figures; it must upgrade p2pfl")


def _verify_terms(job: OwnJob[StudyCharter], study: Study) -> None:
    """Refuse an exact study that this release cannot run, or that has too few members or too low a `min_rows`."""
    verify_engine(job)
    _verify_same_sums(job)
    study.verify_members(job.min_members)
    study.verify_members(len(job.charter.members))
    if study.min_rows < (floor := job.dataset.limits.min_rows):
        what = f"the study has min_rows = {study.min_rows}, and the data set {job.dataset.name} needs {floor}"
        if _has_started(job):  # An approval's conditions cannot change.
            raise InvalidConfig(f"{what}; refuse the job, and have it proposed again")
        raise InvalidConfig(f"{what}; approve with --min-rows {floor}", settings=("min_rows",))


def _has_started(job: OwnJob[StudyCharter]) -> bool:
    return bool(job.datasets)  # The start records the data sets of all members that take part.


def _verify_consent(job: OwnJob[StudyCharter]) -> None:
    """Refuse to start a study that exposes a member's sums without consent."""
    exposed = exposed_members(job, job.charter.study.colluders)
    others = {*job.charter.names()} - {job.member}

    # This member's operator consents for this member, and for exposed members that do not take part in this study.
    decided_here = [name for name in exposed if name not in others]
    if without_consent := [name for name in decided_here if name not in job.options.consent]:
        raise InvalidConfig(_exposure_text(without_consent, "you approve"), settings=("consent",))

    consenting = job.charter.exposed
    if consenting is None:  # The approvals are not known yet, so each of the others may still consent.
        return
    exposed_others = [name for name in exposed if name in others]
    if without_consent := [name for name in exposed_others if name not in consenting]:
        # An approval cannot change, so waiting would not help.
        remedy = f"it is proposed anew (--like {job.id[:8]}), and they approve"
        raise CannotStart(_exposure_text(without_consent, remedy))


def _with_own_min_rows(job: OwnJob[StudyCharter]) -> Study:
    """Return the study with the `min_rows` that this member's approval asks for."""
    return job.charter.study.changed(min_rows=max(job.charter.study.min_rows, job.options.min_rows))


def _unlisted_levels(job: OwnJob[StudyCharter]) -> dict[str, list[str]]:
    """Return, by column, the levels that this member's table would add to the charter's."""
    from p2pfl.studies.drafting import unlisted  # noqa: PLC0415
    from p2pfl.tables.read_options import options_of  # noqa: PLC0415

    return unlisted(_with_own_min_rows(job), job.charter.columns, table_path(job.dataset), options_of(job.dataset.data))


def _reading_hints(job: OwnJob[StudyCharter]) -> list[str]:
    """Return the hints on how else to read a column. The proposer has got them with its draft."""
    from p2pfl.studies.drafting import reading_hints  # noqa: PLC0415
    from p2pfl.tables.read_options import options_of  # noqa: PLC0415

    if job.member == job.proposer:
        return []
    return reading_hints(job.charter.study, table_path(job.dataset), options_of(job.dataset.data))


def _with_label_advice(text: str, job: OwnJob[StudyCharter], prepared: Prepared, name: str, unlisted: list[str]) -> str:
    """Return a warning with the line that maps a column's unlisted values to proposed ones that it lacks, if any."""
    column = prepared.rows[name]
    present = [level for level, rows in zip(column.listed_levels, column.counts(), strict=False) if rows]
    advice = label_advice(name, {*present, *unlisted}, job.charter.columns[name].values or (), prepared.derive)
    return f"{text}; {advice}" if advice else text


def _conditions(job: OwnJob[StudyCharter], levels: Mapping[str, list[str]]) -> Values:
    """Return what this member's approval adds to the charter."""
    values = {"min_rows": job.options.min_rows, "levels": levels, "exposed": job.member in job.options.consent}
    conditions = validate(_Conditions, values, "the approval").model_dump(mode="json")
    if len(json.dumps(conditions)) > MAX_CONDITION_BYTES:
        raise InvalidConfig(f"the proposal lacks too many values of {', '.join(levels)}; propose it with --levels")
    return conditions


def _exposure_text(names: Sequence[str], remedy: str) -> str:
    """Return the line which says that these members are exposed, and what must happen for the study to start."""
    flags = " ".join(f"--consent {name}" for name in names)
    return (
        f"earlier studies of this data set had other members, so the differences expose the sums of "
        f"{' and '.join(names)}; it starts only if {remedy} with {flags}"
    )

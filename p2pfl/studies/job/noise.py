"""The parts of a study's job that differ if it has noise for differential privacy: its cost, checks and sums.

A study is a statistical analysis from sums over the members' tables. In a noisy study, each sum passes the `Gate`,
which clips the rows and adds this member's noise. *rho* is the study's privacy cost in zero-concentrated differential
privacy. *colluders* is how many members may conspire; only the noise of the remaining, *honest* members counts.

A `job` has the study's terms in `job.charter`, and this member's table in `job.dataset`. Each member first checks the
job (`check_noisy`) and *approves* it, with conditions on the noise. Once it has started, each calls `noisy_sums`.

Others see whether, when and how a member approves, and how its job ends, so none of that may depend on a row. Hence
a policy reads no row, and no row can cause an error: it only warns the own operator. Only a person's own check
refuses a table, before anything is signed. For the same reason, rows are not compared with those of earlier studies,
as they are for studies without noise.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Annotated, NamedTuple

from pydantic import Field

from p2pfl.core.config import MAX_COLLUDERS
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.privacy import honest_members, study_epsilon
from p2pfl.core.settings import Settings, validate
from p2pfl.core.text import counted, rounded_up
from p2pfl.core.total_epsilon import UNKNOWN_UNIT, unit_for
from p2pfl.crypto.suite import suite
from p2pfl.gossip.consortium.costs import HONEST, RHO, Cost
from p2pfl.gossip.exact_sum.machine import MAX_STARTS
from p2pfl.mpc.study import StudyMember, Sums
from p2pfl.node.disk.dataset import Dataset
from p2pfl.node.disk.kept_answers import KeptDialect, notes_on_answers, unconfirmed_notes, with_confirmed_answers
from p2pfl.node.disk.noise_journal import NoiseJournal
from p2pfl.node.disk.table_warnings import keep_table_warnings
from p2pfl.node.disk.training_starts import record_start, recorded_start
from p2pfl.node.jobs.kind import Checked, JobFailed, OwnJob, Values
from p2pfl.studies.answer import Answer
from p2pfl.studies.catalog import StudyCharter
from p2pfl.studies.expressions.filters import matches, parse_filter
from p2pfl.studies.job.columns import notes_and_warnings
from p2pfl.studies.job.rows import with_model_in
from p2pfl.studies.noisy.catalog import noisy_of
from p2pfl.studies.noisy.gate import Gate
from p2pfl.tables.notes import Note
from p2pfl.tables.read_options import KEPT, ReadOptions, key_of, options_of
from p2pfl.tables.stops import without_allowed


class _Conditions(Settings):
    """The conditions in a member's approval of a noisy study. `costs.py` charges the privacy budget by them.

    Attributes:
        rho: the study's rho, as proposed.
        colluders: the proposed number, or that in the data set's settings if higher. The highest of all members holds.
    """

    rho: float
    colluders: Annotated[int, Field(ge=1, le=MAX_COLLUDERS)]


class OwnSums(NamedTuple):
    """What a member brings to one attempt at a study. After an interruption, a study starts again.

    Attributes:
        begin: returns a new generator that runs the study's sums.
        start: how often the study has started before.
        table_bytes: the size of the rows.
        secret: the seed of this member's randomness if the study computes on secret shares (`shares.py`).
    """

    begin: Callable[[StudyMember], Sums[Answer]]
    start: int
    table_bytes: int
    secret: bytes | None = None


def with_conditions(charter: StudyCharter, conditions: Mapping[str, Values]) -> StudyCharter:
    """Return a noisy study's charter with the most colluders that any approval asks for."""
    asked_for = [validate(_Conditions, dict(each), f"{name}'s approval").colluders for name, each in conditions.items()]
    study = charter.study.changed(colluders=max([charter.study.colluders, *asked_for]))
    return charter.model_copy(update={"study": study})


def cost_of(charter: StudyCharter) -> Cost:
    """Return what a study costs each of its data sets, if all in the charter take part; empty without noise."""
    if charter.rho is None:
        return {}
    honest = honest_members(len(charter.members), charter.study.colluders)
    # "example" is the key of the epsilon for one row or person.
    return {"example": study_epsilon(charter.rho), RHO: charter.rho, HONEST: honest}


def noise_text(charter: StudyCharter, person: str = "person") -> str:
    """Return a noisy study's two epsilons: against its colluders, and against all other members together."""
    cost = cost_of(charter)
    others = len(charter.members) - 1
    epsilon = f"epsilon {rounded_up(study_epsilon(cost[RHO]))} for each {person}"
    if cost[HONEST] == 1:
        return f"{epsilon}, whatever the other members do"
    # Against all others, only one of the honest members' equal noises remains. rho grows as the variance shrinks.
    against_all = rounded_up(study_epsilon(cost[RHO] * cost[HONEST]))
    colluders = counted(charter.study.colluders, "member")
    return f"{epsilon} against any {colluders}; {against_all} against all {others} others together"


def person_column(dataset: Dataset) -> str | None:
    """Return the column that says whose row it is; None if each row is a person.

    Raises:
        InvalidConfig: the data set is not set up for noisy studies.
    """
    if dataset.limits.epsilon is None:
        heading = f"[datasets.{key_of(dataset.name)}]"
        raise InvalidConfig(
            f"the data set {dataset.name} has no privacy budget, so studies with noise could add up without a limit; "
            "if these people have a budget under another data set, choose that one; "
            f"otherwise, in peer.toml, write epsilon = 8.0 under {heading}, and add that heading at the end if it "
            "is missing; there, also set person to the column that names a person, or to false if nobody has two rows",
            settings=("dataset",),
        )
    if dataset.limits.person is None:
        raise InvalidConfig(
            f"the data set {dataset.name} does not say which rows are one person's; beside its epsilon in peer.toml, "
            "set person to the column that names a person, or to false if nobody has two rows",
            settings=("dataset",),
        )
    return dataset.limits.person if isinstance(dataset.limits.person, str) else None


def proposed_options(folder: Path, dataset: Dataset) -> ReadOptions:
    """Return a dataset's options with the dialect that a person is about to see, and confirms by going on."""
    options = options_of(dataset.data)
    kept = KeptDialect(folder, dataset.table_path(), options)
    return options.model_copy(update={KEPT: {str(kept.table): kept.dialect()}})


def _confirmed_options(job: OwnJob[StudyCharter]) -> ReadOptions:
    return with_confirmed_answers(job.home.path, job.dataset.table_path(), options_of(job.dataset.data))


def check_noisy_rows(job: OwnJob[StudyCharter]) -> Checked:
    """Do `check_noisy` for a person, who also sees the dialect, and is warned of what cannot be read."""
    from p2pfl.studies.noisy.files import read_noisy  # noqa: PLC0415 - an idle peer should not load the table readers
    from p2pfl.studies.stops import verify_noisy  # noqa: PLC0415

    person = person_column(job.dataset)
    options = proposed_options(job.home.path, job.dataset)
    checked = check_noisy(job, options)
    study = with_model_in(job.charter.study, job.files)
    read = read_noisy(study, job.dataset.table_path(), job.charter.columns, options, person)
    verify_noisy(
        study, job.dataset.table_path(), read.rows, read.notes, job.charter.columns, job.charter.scales or {}, options
    )
    dialect = [note.after("read") for note in notes_on_answers(job.home.path, _without_test_table(job.dataset))]
    warnings = [note for note in without_allowed(read.notes, options) if note.is_warning]
    notes = [*dialect, *checked.notes]
    if study.where and not matches(parse_filter(study.where), read.rows, is_strict=False).any():
        notes.append(Note("review", "0 rows take part"))
    return replace(checked, notes=tuple(notes), warnings=(*warnings, *checked.warnings))


def _without_test_table(dataset: Dataset) -> Values:
    return {key: value for key, value in dataset.data.items() if key != "test_path"}


def check_noisy(job: OwnJob[StudyCharter], options: ReadOptions | None = None) -> Checked:
    """Check the terms, the data set's settings and the file's header; return notes, and the approval's conditions."""
    from p2pfl.studies.noisy.files import verify_header  # noqa: PLC0415

    person = person_column(job.dataset)
    columns = job.charter.columns
    needed_names = [*columns, person] if person else [*columns]
    verify_header(job.dataset.table_path(), needed_names, options or _confirmed_options(job))
    noisy_of(with_model_in(job.charter.study, job.files)).verify_terms(columns)
    conditions = {"rho": job.charter.rho, "colluders": max(job.charter.study.colluders, job.dataset.limits.colluders)}
    notes, warnings = notes_and_warnings(job)
    if numbers := [name for name, terms in columns.items() if not terms.values]:
        notes.append(f"read as numbers, with any text as missing: {', '.join(numbers)}")
    notes.append(f"noise: {noise_text(with_conditions(job.charter, {job.member: conditions}), person or 'row')}")
    return Checked(tuple(notes), tuple(warnings), conditions)


def verify_settings(job: OwnJob[StudyCharter]) -> None:
    """Check that a study keeps to its data set's settings, which may have changed since the approval."""
    person_column(job.dataset)
    least_colluders = job.dataset.limits.colluders
    # Before the start, too few colluders do no harm, because this member's approval will raise the number.
    has_started = bool(job.datasets)  # The start records the data sets of all members that take part.
    has_too_few = job.charter.study.colluders < min(least_colluders, len(job.charter.members) - 1)
    if has_started and has_too_few:
        raise InvalidConfig(
            f"the study has colluders = {job.charter.study.colluders}, and the data set {job.dataset.name} needs "
            f"{least_colluders}; refuse the job, and have it proposed again",
            settings=("colluders", "dataset"),
        )


def noisy_sums(job: OwnJob[StudyCharter], rho: float) -> OwnSums:
    """Read this member's rows, count one more start of the study, and return what runs its sums.

    The rows may have changed since an earlier start. That reveals nothing: the *journal* on the disk keeps each noisy
    sum that was sent, and the gate sends the same again.
    """
    from p2pfl.studies.noisy.files import read_noisy  # noqa: PLC0415 - an idle peer should not load the table readers
    from p2pfl.studies.stops import noisy_stops  # noqa: PLC0415

    charter = job.charter
    study = noisy_of(with_model_in(charter.study, job.files))
    options = _confirmed_options(job)
    person = person_column(job.dataset)
    rows, persons, notes = read_noisy(study.terms, job.dataset.table_path(), charter.columns, options, person)
    # What a person's check refuses. If a policy has approved, the operator hears of it only here.
    stops = noisy_stops(study.terms, job.dataset.table_path(), rows, charter.columns, charter.scales or {}, options)
    unconfirmed = unconfirmed_notes(job.home.path, _without_test_table(job.dataset))
    keep_table_warnings(job.folder, without_allowed([*stops, *unconfirmed, *notes], options))
    is_row_used = study.takes_part(rows, persons)  # bool [rows], with at most one row of each person
    journal = NoiseJournal(job.home.path, job.id)
    # The journal may have sums for another unit than the later ones will have.
    is_of_one_unit = not journal.has_started() or recorded_start(job.home.path, job.id) == unit_for(person)
    record_start(job.home.path, job.id, unit_for(person) if is_of_one_unit else UNKNOWN_UNIT)
    start = journal.count_start()
    if start >= MAX_STARTS:
        raise JobFailed(f"the study has started {MAX_STARTS} times; propose it anew")

    def begin(member: StudyMember) -> Sums[Answer]:
        member.tell("adds up", 0, 0)  # a progress message, without a count of steps
        gate = Gate(
            rho,
            len(charter.members),
            charter.study.colluders,
            is_row_used,
            suite=suite(charter.security.suite),
            entropy=member.entropy,
            journal=journal.keep,
            charter=charter.hash(),
        )
        return (yield from study.run(gate, rows))

    return OwnSums(begin, start, sum(column.values.nbytes for column in rows.values()))

"""The columns that a study uses although a member's table does not have them.

* A *derived* column is computed from other columns, such as "weight / height^2". Each member *declares* the expression
  in its own peer.toml. The proposal shows the proposer's expression, but only for comparison.
* The *propensity* columns hold each row's probability of treatment and weights from it. They come from the model of an
  earlier study, which each member loads from its own copy of that study's answer.

So a member never runs a function of the proposer's choice on its rows, which could be made to single out one person.
A job's `charter` is the proposal that the members sign.
"""

import json
from collections.abc import Iterable
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.disk.dataset import Dataset
from p2pfl.node.disk.home import Home
from p2pfl.node.jobs.kind import OwnJob
from p2pfl.studies.catalog import StudyCharter
from p2pfl.studies.job.history import JOBS_FOLDER
from p2pfl.studies.models.fitted import Fitted
from p2pfl.studies.propensity import PROPENSITY_COLUMNS, load_propensity_model, model_columns
from p2pfl.tables.expressions import declarations_for, parse_expression

ANSWER_FOLDER = "answer"


def table_columns(charter: StudyCharter) -> tuple[str, ...]:
    """Return the columns to read from a member's data set: the study's own, and its propensity model's inputs."""
    computed = PROPENSITY_COLUMNS if charter.study.propensity else ()
    names = (name for name in charter.columns if name not in computed)
    return tuple(dict.fromkeys([*names, *(charter.propensity_columns or ())]))


def declarations(dataset: Dataset, names: Iterable[str]) -> dict[str, str]:
    """Return a data set's expressions for the derived columns among `names`, and for those that they are made from."""
    from p2pfl.tables.read_options import options_of  # noqa: PLC0415 - a peer loads this only when it reads a table

    derive = options_of(dataset.data).derive
    return {name: derive[name] for name in sorted(declarations_for(names, derive))}


def notes_and_warnings(job: OwnJob[StudyCharter]) -> tuple[list[str], list[str]]:
    """Return a line for each derived column. It is a warning if the proposer derives the column in another way.

    Members may need different expressions for one meaning, as for pounds and kilograms. Only a person can tell.
    """
    declared = declarations(job.dataset, table_columns(job.charter))
    proposed = job.charter.derived or {}
    notes = []
    warnings = []
    for name, expression in declared.items():
        if name in proposed and parse_expression(proposed[name]) != parse_expression(expression):
            warnings.append(
                f"{name} is derived as {expression} here, and as {proposed[name]} by {job.proposer}; "
                "approve only if both mean the same"
            )
        else:
            notes.append(f"{name} is derived as {expression}")
    return notes, warnings


def verify_declared(job: OwnJob[StudyCharter]) -> None:
    """Check that this member has or derives each column that the proposer derives."""
    from p2pfl.tables.read_options import key_of, options_of  # noqa: PLC0415
    from p2pfl.tables.translate import absent_columns  # noqa: PLC0415

    proposed = job.charter.derived or {}
    options = options_of(job.dataset.data)
    undeclared = [name for name in table_columns(job.charter) if name in proposed and name not in options.derive]
    if undeclared and (absent := absent_columns(job.dataset.table_path(), undeclared, options)):
        needed = declarations_for(absent, proposed)
        lines = (f"reading.derive.{key_of(name)} = {json.dumps(proposed[name], ensure_ascii=False)}" for name in needed)
        raise InvalidConfig(
            f"the data set {job.dataset.name} has no column {absent[0]!r}; "
            f"to derive it as {job.proposer} does, add beside its path in peer.toml: {'; '.join(lines)}",
            settings=("dataset",),
        )


def answer_folder(home: Home, job: str) -> Path:
    """Return the folder with this member's answer of a job, given the start of its id.

    Raises:
        InvalidConfig: there is no such answer, or several.
    """
    answers = home.path.glob(f"{JOBS_FOLDER}/*/{ANSWER_FOLDER}")
    folders = [folder for folder in answers if folder.parent.name.startswith(job)]
    if len(folders) != 1:
        raise InvalidConfig(
            "--propensity needs the id of one finished regression; p2pfl jobs lists the ids", settings=("propensity",)
        )
    return folders[0]


def propensity_model(job: OwnJob[StudyCharter]) -> Fitted | None:
    """Return a study's propensity model, from this member's own answer of the job that has fitted it.

    Raises:
        InvalidConfig: this member has not fitted such a model on this data set.
    """
    fitting_job_id = job.charter.study.propensity
    if not fitting_job_id:
        return None
    signed_and_finished = (each for each in job.earlier() if each.is_own and each.result)
    earlier = next((each for each in signed_and_finished if each.id == fitting_job_id), None)
    if earlier is None or earlier.datasets.get(job.member) != job.dataset.name:
        raise InvalidConfig(
            f"the propensity model is of no finished job in which the data set {job.dataset.name} took part; "
            "fit it again with the members of this study",
            settings=("propensity", "dataset"),
        )
    model = load_propensity_model(earlier.folder / ANSWER_FOLDER)
    if model_columns(model) != job.charter.propensity_columns:
        raise InvalidConfig("the proposal does not name the columns that its propensity model reads; propose it anew")
    return model

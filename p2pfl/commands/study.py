"""`p2pfl study KIND`: a command for each kind of study, such as a regression over all members' rows.

The command proposes the study to the other members as a job. With `--rehearse` it instead runs the study here, on one
file for each member. So its positional arguments are this member's folder, or those files; and a formula, if the study
has one.

A kind of study is a pydantic model, and its fields are its *terms*. `_command` makes an option of each term. `_run`
has the options that all kinds share, and does the work.
"""

import csv
import inspect
import itertools
import time
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, get_args, get_origin

import typer
from typer.core import TyperGroup

from p2pfl.commands.common import AsJson, ReadingConfig, emit, page
from p2pfl.commands.consortium import DatasetName, Invited, MinMembers, say_all, show_proposed
from p2pfl.commands.reading import ReadAnswers, answers_of
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import printable, quoted

if TYPE_CHECKING:
    from pydantic.fields import FieldInfo

    from p2pfl.core.verdict import Judgment
    from p2pfl.node.consortium.client import JobHandle
    from p2pfl.studies.answer import Answer
    from p2pfl.studies.study import Study
    from p2pfl.tables.read_options import ReadOptions

PROGRESS_SECONDS = 2.0
"""Seconds between two lines of progress."""


class _Studies(TyperGroup):
    """Makes its commands when they are needed, because other commands should not wait for numpy and the terms."""

    @property
    def commands(self) -> Any:
        return _commands()

    @commands.setter
    def commands(self, _: Any) -> None:
        """Ignore the empty set of commands that the base class assigns."""


study_app = typer.Typer(
    cls=_Studies,
    help="Compute a statistic or fit a model over all members' rows, from masked sums.",
    epilog=f"Next: p2pfl study describe --rehearse FILE..., or {page('studies.md')}.",
    no_args_is_help=True,
)


@cache
def _commands() -> Any:
    from p2pfl.studies.catalog import STUDIES

    app = typer.Typer()
    for name, study in STUDIES.items():
        epilog = "Next: the other members run p2pfl approve. Or try it first, with --rehearse and files."
        app.command(name, help=" ".join((study.__doc__ or "").split()), epilog=epilog)(_command(study))
    return typer.main.get_group(app).commands


def _command(study: "type[Study]") -> Callable[..., None]:
    """Return `_run` for one study, with an option for each of its terms that has a description.

    Typer reads a command's options from its signature, so the function gets one that is made for it.
    """
    fields = {name: field for name, field in study.model_fields.items() if field.description and name != "formula"}
    has_formula = "formula" in study.model_fields

    def command(places: list[str], **given: Any) -> None:
        # `places` are the positional arguments. Once the terms are popped, `given` has only the options of `_run`.
        terms = {name: _value(name, field, given.pop(name)) for name, field in fields.items()}
        if has_formula:
            terms["formula"] = _formula_among(places)
            places = [each for each in places if each != terms["formula"]]
        given_terms = {name: value for name, value in terms.items() if value is not None}
        _run(study, given_terms, [*map(Path, places)], **given)

    parameters = _parameters(study, fields)
    command.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    command.__annotations__ = {each.name: each.annotation for each in parameters}
    return command


def _formula_among(arguments: list[str]) -> str:
    """Return the one positional argument that is a formula: it has a tilde, and is no file."""
    formulas = [each for each in arguments if "~" in each and not Path(each).exists()]
    if len(formulas) != 1 or len(arguments) < 2:
        raise InvalidConfig('give a folder or files, and one formula in quotes, such as "y ~ age + job"')
    return formulas[0]


def _parameters(study: "type[Study]", fields: "dict[str, FieldInfo]") -> list[inspect.Parameter]:
    """Return the argument `places` (a folder or files, and the formula), the terms, and the options of `_run`."""
    from p2pfl.studies.noisy.catalog import NOISY
    from p2pfl.studies.study import Study

    def parameter(name: str, annotation: Any, default: Any = inspect.Parameter.empty) -> inspect.Parameter:
        return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, annotation=annotation, default=default)

    text = "This member's folder; with --rehearse, a table for each member."
    metavar = "FOLDER|FILE..."
    if "formula" in study.model_fields:
        text += f" Then the formula. {study.model_fields['formula'].description}"
        metavar += " FORMULA"
    argument = typer.Argument(metavar=metavar, help=text)
    parameters = [parameter("places", Annotated[list[str], argument])]
    for name in sorted(fields, key=lambda name: name in Study.model_fields):  # terms that all kinds share come last
        is_refused = name == "epsilon" and study.kind not in NOISY  # It stays an option, so that the refusal says why.
        default = inspect.Parameter.empty if fields[name].is_required() else None
        parameters.append(parameter(name, _option(name, fields[name], is_hidden=is_refused), default))
    shared_options = [each for each in inspect.signature(_run).parameters.values() if each.kind is each.KEYWORD_ONLY]
    return parameters + shared_options


def _type_of(field: "FieldInfo") -> Any:
    """Return the type of a term's value, without None and without constraints."""
    annotation: Any = field.annotation
    if type(None) in get_args(annotation):  # T | None
        annotation = get_args(annotation)[0]
    if get_origin(annotation) is Annotated:  # Annotated[T, constraints]
        annotation = get_args(annotation)[0]
    return annotation


def _option(name: str, field: "FieldInfo", *, is_hidden: bool) -> Any:
    """Return the annotation from which typer makes the option for a term."""
    value_type = _type_of(field)
    origin = get_origin(value_type)
    text = field.description or ""
    if origin is Literal:
        text = f"{', '.join(get_args(value_type))}. {text}"
    if not field.is_required() and field.default and not field.default_factory:
        default = ",".join(map(str, field.default)) if origin is tuple else field.default
        text += f" Default: {default}."
    parsed_as: Any = str
    if origin in (tuple, dict):
        parsed_as = list[str]
    elif value_type in (int, float, bool):
        parsed_as = value_type
    metavar = {tuple: "A,B,...", dict: "COLUMN=A,B"}.get(origin)
    option = typer.Option(f"--{name.replace('_', '-')}", help=text, metavar=metavar, hidden=is_hidden)
    return Annotated[parsed_as | None, option]


def _value(name: str, field: "FieldInfo", given: Any) -> Any:
    """Convert an option, as typer has parsed it, to the value of its term; None if it was not given."""
    if given and get_origin(_type_of(field)) is dict:
        return _lists_by_column(name, field, given)
    if isinstance(given, list):  # The option may be repeated, and each time have several items.
        return [item for text in given for item in _items(name, field, text)] or None
    return given


def _lists_by_column(name: str, field: "FieldInfo", texts: list[str]) -> dict[str, list[Any]]:
    """Return `{"job": ["a", "b"]}` for `["job=a,b"]`."""
    values_by_column: dict[str, str] = {}
    for text in texts:
        column, equals_sign, values = text.partition("=")
        if not equals_sign or column in values_by_column:
            raise InvalidConfig(f"--{name}: needs COLUMN=A,B,..., once for each column")
        values_by_column[column] = values
    return {column.strip(): _items(name, field, values) for column, values in values_by_column.items()}


def _items(name: str, field: "FieldInfo", text: str) -> list[Any]:
    """Split a text at its commas, as a line of CSV: an item with a comma is in quotes. Convert numbers if needed."""
    line = " ".join(text.splitlines())
    words = [word.strip() for word in next(csv.reader([line], skipinitialspace=True), [])]
    holds_numbers = "float" in str(field.annotation)  # at any depth of the type, as in dict[str, tuple[float, ...]]
    if not holds_numbers:
        return words
    try:
        return [float(word) for word in words]
    except ValueError:
        raise InvalidConfig(f"--{name}: needs numbers, separated by commas; got {text!r}") from None


def _run(
    study_type: "type[Study]",
    terms: dict[str, Any],
    paths: list[Path],
    *,
    rehearse: Annotated[
        bool, typer.Option("--rehearse", help="Run it here on files, one for each member, under the same rules.")
    ] = False,
    output: Annotated[
        Path | None, typer.Option("--output", "-o", help="The folder for the answer. Default: the job's, or in runs/.")
    ] = None,
    as_json: AsJson = False,
    config: ReadingConfig = None,
    read: ReadAnswers = None,
    derive: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME=EXPRESSION", help='A further column for a rehearsal: "bmi = kg / m^2". Repeatable.'),
    ] = None,
    person: Annotated[
        str | None, typer.Option(help="For a rehearsal with --epsilon: the column that says whose row it is.")
    ] = None,
    dataset: DatasetName = None,
    member: Invited = None,
    min_members: MinMembers = None,
    consent: Annotated[
        list[str] | None, typer.Option(help="Agree that this member's sums follow from two studies. Repeatable.")
    ] = None,
    no_wait: Annotated[bool, typer.Option("--no-wait", help="Only propose it; p2pfl jobs shows the answer.")] = False,
) -> None:
    """Check that the options go together, and rehearse the study or propose it.

    `paths` are the files of a rehearsal, or else only this member's folder.
    """
    from p2pfl.node.jobs.study_columns import ANSWER_FOLDER
    from p2pfl.tables.read_options import with_derived

    proposal_options = {
        "dataset": dataset,
        "member": member,
        "min-members": min_members,
        "consent": consent,
        "no-wait": no_wait,
    }
    if rehearse and (misplaced := [name for name, value in proposal_options.items() if value]):
        raise InvalidConfig(f"--{misplaced[0]} is for a proposal, and --rehearse makes none; remove one of them")
    if derive and not rehearse:
        raise InvalidConfig("--derive is for a rehearsal; each member declares it in peer.toml, as reading.derive")
    if person and not rehearse:
        raise InvalidConfig("--person is for a rehearsal; each member declares it for its data set in peer.toml")
    if not rehearse and (config or read or _are_tables(paths)):
        raise InvalidConfig("name only this member's folder; or add --rehearse to run the study on files")
    if output is not None and no_wait:
        raise InvalidConfig("--output needs the answer, and --no-wait does not wait for it; remove one of them")
    verify_new_folder(output)
    study = study_type(**terms)
    if rehearse:
        reading = with_derived(answers_of(config, read), derive or ())  # how to read the files
        _rehearse_and_show(study, paths, reading, person, output, as_json=as_json)
        return

    from p2pfl.node.consortium.client import Consortium

    consortium = Consortium(paths[0])
    model = terms.get("model")
    if model and not Path(model).exists():  # Then --model is the id of the job that fitted the model.
        study = study.changed(model=str(consortium.job(model).finished().folder / ANSWER_FOLDER))
    options = {"consent": consent} if consent else {}
    job = consortium.propose(
        study.as_job(), dataset=dataset, members=member, min_members=min_members, options=options, tell=_aside
    )
    if not as_json:
        show_proposed(job)
    if not no_wait:
        _await_answer(job, output, as_json=as_json)
    elif as_json:
        emit(job.view().to_json())


def _rehearse_and_show(
    study: "Study", files: list[Path], reading: "ReadOptions", person: str | None, output: Path | None, *, as_json: bool
) -> None:
    """Run a study on local files, save its answer in `output` or a new folder, and show it."""
    from p2pfl.node.jobs.study import save_answer
    from p2pfl.studies.verdict import judge_study

    answer = _rehearsed(study, files, reading, person)
    folder = output or _new_folder(study.kind)
    judgment = judge_study(study, len(files))
    save_answer(answer, folder)
    _show(answer, folder, judgment, as_json=as_json)


def _await_answer(job: "JobHandle", output: Path | None, *, as_json: bool) -> None:
    """Wait for a proposed study, and show its answer. The job's folder has the files; `output` gets a copy."""
    from p2pfl.node.jobs.study import save_answer
    from p2pfl.node.jobs.study_columns import ANSWER_FOLDER

    answer = job.wait(tell=_aside).result()
    folder = output or job.finished().folder / ANSWER_FOLDER
    judgment = job.judgment()
    if output is not None:
        save_answer(answer, output)
    _show(answer, folder, judgment, as_json=as_json)


def _are_tables(paths: list[Path]) -> bool:
    """Return whether the arguments name tables, and not one member's folder or its `peer.toml`."""
    return len(paths) > 1 or (paths[0].is_file() and paths[0].suffix != ".toml")


def _show(answer: "Answer", folder: Path, judgment: "Judgment", *, as_json: bool) -> None:
    """Print an answer. As JSON it includes the `judgment`: what the study can reveal about one person."""
    lines = [f"the answer's files are in {folder}"]
    if "model.json" in answer.models:
        lines.append(f"next: p2pfl predict {quoted(folder)} FILE, or p2pfl evaluate, importance or export")
    if as_json:
        emit(answer.to_json() | {"folder": str(folder), "judgment": judgment.to_json()})
    else:
        say_all([*answer.lines(), "", *lines])


def verify_new_folder(output: Path | None) -> None:
    """Check that the folder for an answer is empty, or does not exist yet."""
    if output is not None and output.exists() and (not output.is_dir() or any(output.iterdir())):
        raise InvalidConfig(f"{output}: is not empty, and files of two answers would mix; name a new folder")


def _rehearsed(study: "Study", files: list[Path], options: "ReadOptions", person: str | None) -> "Answer":
    from p2pfl.studies import rehearse

    last_line_at = time.monotonic()

    def tell(text: str, done: int, total: int) -> None:
        nonlocal last_line_at
        if time.monotonic() - last_line_at >= PROGRESS_SECONDS:
            last_line_at = time.monotonic()
            steps = f", {done} of {total}" if total else ""
            _aside(f"still running: {text}{steps}")

    return rehearse(study, files, reading=options.model_dump(exclude_defaults=True), tell=tell, person=person)


def _new_folder(kind: str) -> Path:
    first = Path("runs") / time.strftime(f"{kind}-%Y%m%d-%H%M%S")
    numbered = (first.with_name(f"{first.name}-{number}") for number in itertools.count(2))
    return next(path for path in itertools.chain([first], numbered) if not path.exists())


def _aside(line: str) -> None:
    """Print progress to standard error, so that it does not mix with the answer."""
    typer.echo(printable(line), err=True)

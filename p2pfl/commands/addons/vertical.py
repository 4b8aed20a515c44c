"""`p2pfl vertical`: jobs between members that hold different columns about the same people.

The *label holder* has the target and proposes the job; the others are *partners*. A job has *terms*, which all members
see, and each member's own *choices*, such as its column of ids. The commands pass their parameters on as a whole, with
`locals()`, and `_terms` and `_choices` sort them into the two. The options are declared in `vertical_options.py`.
"""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any

import typer

from p2pfl.commands.addons.option_groups import with_option_groups
from p2pfl.commands.addons.vertical_options import (
    Columns,
    IdOptions,
    Ids,
    MatchingOptions,
    ModelName,
    PartnerColumns,
    Person,
    Positive,
    ProposalOptions,
    Scheme,
    Target,
    TrainingOptions,
    Waive,
    Weights,
)
from p2pfl.commands.common import SUITES_HELP, AsJson, Changes, ReadingConfig, emit, page, say
from p2pfl.commands.job_common import Folder, show_proposed
from p2pfl.commands.reading import ReadAnswers, answers_of
from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.core.text import printable

vertical_app = typer.Typer(
    help="Vertical federated learning: members hold different columns about the same people. Whoever proposes is the "
    "label holder.",
    epilog="Next: p2pfl vertical rehearse on two files, or p2pfl demo --vertical.",
    no_args_is_help=True,
)
NEXT = f"Next: each partner runs p2pfl approve FOLDER JOB --id COLUMN; {page('vertical.md')} says what each learns."

_NO_TERMS = ("folder", "ids", "person", "columns", "not_monotone", *ProposalOptions.__annotations__)
"""Parameters of the commands that are no terms of a job."""
PROGRESS_SECONDS = 5


def _tell(line: str) -> None:
    """Print a line on stderr, so that stdout has results only."""
    typer.echo(printable(line), err=True)


def _progress_printer() -> Callable[[str, int, int], None]:
    """Return what prints the progress of long steps, every few seconds."""
    last = time.monotonic()

    def progress(text: str, done: int, total: int) -> None:
        nonlocal last
        if time.monotonic() - last > PROGRESS_SECONDS:
            last = time.monotonic()
            _tell(f"{text}: {100 * done // total} %" if total else text)

    return progress


def _ungrouped(parameters: dict[str, Any]) -> dict[str, Any]:
    """Return a command's parameters as one flat dict. A group of options, such as `matching`, is a dict itself."""
    given: dict[str, Any] = {}
    for name, value in parameters.items():
        given |= value if isinstance(value, dict) else {name: value}
    return given


def _terms(action: str, given: dict[str, Any]) -> dict[str, Any]:
    """Return the terms among a command's parameters. `--set` overrides the other options."""
    from p2pfl.core.settings import settings_from

    named = {key: value for key, value in given.items() if key not in _NO_TERMS and value is not None}
    return {"action": action, **named, **settings_from(given["changes"] or ())}


def _choices(given: dict[str, Any]) -> dict[str, Any]:
    """Return the label holder's own choices among a command's parameters."""
    return {"id": given["ids"], **{key: given.get(key) or () for key in ("person", "columns", "not_monotone")}}


def _propose(action: str, parameters: dict[str, Any]) -> None:
    """Propose a job from a command's parameters, and print it; with `--wait` also its result."""
    from p2pfl.node.consortium.client import Consortium

    given = _ungrouped(parameters)
    tell = _tell if given["as_json"] else say
    job = Consortium(given["folder"]).propose(
        {"kind": "vertical", **_terms(action, given)},
        dataset=given["dataset"],
        members=given["member"],
        note=given["note"],
        options=_choices(given),
        tell=tell,
    )
    if not given["as_json"]:
        show_proposed(job)
        say("each adds --id COLUMN")
        if job.terms().charter.vertical.has_transfer_tags:
            say("a partner that accepts matching by transfers also adds --consent transfers")
        if given.get("model") == "trees":
            say("to export the trees, you need their leaves; for that, each partner also adds --consent trees")
        if given.get("partner_reasons"):
            say("a partner that agrees to name its columns in reasons also adds --consent reasons")
    finished = job.wait(tell=tell).finished() if given["wait"] else None
    if given["as_json"]:
        report = {} if finished is None else job.result().report.model_dump(exclude_none=True)
        emit({**job.view().to_json(), **report})
    elif finished is not None:
        from p2pfl.commands.text.jobs import result_lines

        for line in result_lines(job):
            say(line)


@vertical_app.command(epilog=NEXT)
@with_option_groups
def count(
    folder: Folder,
    *,
    ids: Ids,
    id_notation: IdOptions,
    proposal: ProposalOptions,
) -> None:
    """Propose to count the people whom all members have (PSI cardinality). Nobody learns who they are."""
    _propose("count", locals())


@vertical_app.command(epilog=NEXT)
@with_option_groups
def match(
    folder: Folder,
    *,
    ids: Ids,
    matching: MatchingOptions,
    proposal: ProposalOptions,
) -> None:
    """Propose a private set intersection (PSI). Each member gets a file of the ids that all members have."""
    _propose("match", locals())


@vertical_app.command(epilog=NEXT)
@with_option_groups
def value(
    folder: Folder,
    *,
    ids: Ids,
    target: Annotated[str, typer.Option(help="The column with the two classes.")],
    weights: Weights = None,
    person: Person = None,
    columns: Columns = None,
    partner_columns: PartnerColumns = None,
    matching: MatchingOptions,
    proposal: ProposalOptions,
) -> None:
    """Propose to learn the information value of each partner's column: how much it tells about the target.

    This member gets each column's name and one rounded number. It can then train with --partner-columns.
    """
    _propose("value", locals())


@vertical_app.command(epilog=NEXT)
@with_option_groups
def train(
    folder: Folder,
    *,
    ids: Ids,
    target: Target,
    positive: Positive = None,
    weights: Weights = None,
    person: Person = None,
    model: ModelName = None,
    columns: Columns = None,
    partner_columns: PartnerColumns = None,
    training: TrainingOptions,
    matching: MatchingOptions,
    proposal: ProposalOptions,
) -> None:
    """Propose to train one model on all members' columns. Each keeps its part; p2pfl predict --job scores with all.

    The leaves of trees stay in secret shares, unless all partners approve with --consent trees.
    """
    _propose("train", locals())


@vertical_app.command(epilog=NEXT)
@with_option_groups
def transfer(
    folder: Folder,
    *,
    ids: Ids,
    target: Target,
    positive: Positive = None,
    person: Person = None,
    columns: Columns = None,
    partner_columns: PartnerColumns = None,
    scheme: Scheme = None,
    waive_label_limits: Waive = False,
    matching: MatchingOptions,
    proposal: ProposalOptions,
) -> None:
    """Propose to give each partner a model of its own for this member's target, from the people in common."""
    _propose("transfer", locals())


@vertical_app.command(epilog="Next: p2pfl evaluate FOLDER --job JOB.")
def scorecard(
    folder: Folder,
    job: Annotated[str, typer.Argument(help="A job that has trained a scorecard, from p2pfl jobs.")],
    *,
    output: Annotated[
        Path | None, typer.Option("--output", "-o", help="Write to this file: .xlsx, .parquet, or else CSV.")
    ] = None,
    alone: Annotated[
        bool, typer.Option("--alone", help="The label holder's own card, for people whom a partner does not know.")
    ] = False,
) -> None:
    """Show this member's part of a scorecard: the points of each bin of its columns."""
    from p2pfl.node.consortium.client import Consortium
    from p2pfl.vertical.job.files import write_for_spreadsheets
    from p2pfl.vertical.job.result import VerticalResult

    result = Consortium(folder).job(job).result()
    if not isinstance(result, VerticalResult):
        raise InvalidConfig(f"job {job} is no vertical job; `p2pfl jobs` shows its result")
    card = result.scorecard(alone=alone)
    if output is None:
        for line in card.text():
            say(printable(line))
    else:
        write_for_spreadsheets(output, card.table())
        say(f"wrote {output}")
    if card.partners:
        say("people whom a partner does not know are scored by another card; --alone shows it")


def _for_rehearsal(message: str) -> str:
    """Reword advice to a partner, which a rehearsal takes by another option than `p2pfl approve`."""
    return message.replace("--option ", "--partner-option ")


@vertical_app.command(epilog="Next: p2pfl vertical train, in a consortium; p2pfl demo --vertical shows one.")
@with_option_groups
def rehearse(
    files: Annotated[list[Path], typer.Argument(help="The label holder's table, and then each partner's.")],
    *,
    ids: Ids,
    target: Annotated[str | None, typer.Option(help="The column to predict. Without it, ids are only counted.")] = None,
    partner_id: Annotated[list[str] | None, typer.Option(help="Like --id, if the partners' has another name.")] = None,
    partner_option: Annotated[
        list[str] | None,
        typer.Option(
            metavar="[NAME:]KEY=VALUE",
            help="What partners choose when they approve: id, columns=a,b, not_monotone, consent=reasons; or how they "
            "read their table: reading.dates=day-first. NAME is one partner, named after its file. They consent to "
            "trees, unless you give consent=none. Repeatable.",
        ),
    ] = None,
    action: Annotated[str | None, typer.Option(help="count, match, value, train (the default), or transfer.")] = None,
    positive: Positive = None,
    weights: Weights = None,
    person: Person = None,
    model: ModelName = None,
    columns: Annotated[str | None, typer.Option(help="Use only these columns of the label holder: a,b,c.")] = None,
    partner_columns: PartnerColumns = None,
    training: TrainingOptions,
    matching: MatchingOptions,
    suite: Annotated[str, typer.Option(help=SUITES_HELP)] = "aes",
    output: Annotated[Path | None, typer.Option("--output", "-o", help="Write each member's files below here.")] = None,
    read: ReadAnswers = None,
    config: ReadingConfig = None,
    changes: Changes = None,
    as_json: AsJson = False,
) -> None:
    """Make a dry run of a job on files in one process, with the code and the encryption of real members."""
    given = _ungrouped(locals())
    from p2pfl.vertical.job.rehearse import rehearse_files

    for key in ("files", "partner_id", "partner_option", "suite", "output", "read", "config", "action"):
        del given[key]
    default_action = "train" if target else "count"
    terms = _terms(action or default_action, given)
    # By default partners consent to show the trees' leaves, since a dry run has all tables anyway.
    partner_choices = {"id": partner_id or ids, "consent": ["trees"]}
    try:
        report = rehearse_files(
            files,
            terms,
            _choices(given),
            partner_choices,
            partner_options=partner_option or (),
            suite=suite,
            options=answers_of(config, read),
            output=output,
            progress=_progress_printer(),
            warn=lambda line: _tell(f"warning: {line}"),
        )
    except RoundFailed as error:
        raise RoundFailed(_for_rehearsal(str(error))) from None
    if as_json:
        emit(report.model_dump(exclude_none=True))
        return
    for line in report.lines():
        say(_for_rehearsal(line))
    if output is not None:
        say(f"each member's files are in {output}")

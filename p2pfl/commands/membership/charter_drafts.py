"""`p2pfl charter new | from | next | model`: the commands that write a draft of a charter. `charter.py` lists them.

A *charter* is a file with the task, the settings (also called *terms*) and the members of a federation. It starts as a
*draft*, with an initial model beside it. Members then join it and sign it.

Each command imports what it needs when it runs, so that the program starts quickly. `say` prints a line.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pfl.commands.common import (
    MASKS_HELP,
    SUITES_HELP,
    TOPOLOGIES_HELP,
    Changes,
    CharterFile,
    ConfigFile,
    EpsilonOption,
    ReadingConfig,
    ScenarioName,
    data_of,
    say,
)
from p2pfl.commands.membership.charter_members import say_removed
from p2pfl.commands.reading import READ_HINT, ReadAnswers, answers_of
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import quoted

if TYPE_CHECKING:
    from p2pfl.core.table_terms import TableTerms
    from p2pfl.tables.draft import TableDraft
    from p2pfl.tables.read_options import ReadOptions


drafts_app = typer.Typer()

SEED_HELP = "Seed of the initial model's random weights."
Start = Annotated[
    Path | None,
    typer.Option(
        metavar="CHECKPOINT",
        help="Start from these weights: a safetensors file, or a folder from save_pretrained. Members get them with "
        "the charter, and need no model hub.",
    ),
]
EDIT_NOW = "edit the settings in that file now; nobody can change them after members have signed"


@drafts_app.command("new", epilog="Next: every member runs p2pfl charter join.")
def charter_new(
    folder: Annotated[Path, typer.Argument(help="The folder for charter.toml and initial.safetensors.")],
    name: Annotated[str, typer.Option(help="The consortium's name.")] = "federation",
    task: Annotated[
        str,
        typer.Option(
            help="A built-in task, a version of it such as tabular@2, file.py:ClassName in that folder, or script for "
            "p2pfl.join."
        ),
    ] = "digits",
    topology: Annotated[
        str,
        typer.Option(
            help=f"Who averages with whom: {TOPOLOGIES_HELP}; or a file with a graph of members' names, in GraphML or "
            "with two names in each line."
        ),
    ] = "groups",
    regroup: Annotated[
        str | None,
        typer.Option(
            help="each-round: draw groups from all members. never: members stay together in fixed cohorts. Default: "
            "never, if those named with --member make several groups."
        ),
    ] = None,
    masks: Annotated[bool, typer.Option("--masks/--no-masks", help=MASKS_HELP)] = True,
    rounds: Annotated[int, typer.Option(help="Number of rounds of local training and averaging.")] = 60,
    epsilon: EpsilonOption = None,
    suite: Annotated[str, typer.Option(help=SUITES_HELP)] = "aes",
    seed: Annotated[int, typer.Option(help=SEED_HELP)] = 0,
    data: Annotated[
        list[Path] | None,
        typer.Option(
            metavar="FILE",
            help="For --task tabular: a table, or a summary from p2pfl data describe. Repeat it for each member: the "
            "columns are drafted to fit all.",
        ),
    ] = None,
    target: Annotated[str | None, typer.Option(help="For --task tabular: the column to predict.")] = None,
    invited: Annotated[
        list[str] | None,
        typer.Option("--member", help="The name of a member who is to join. Repeatable. `check` says who is missing."),
    ] = None,
    config: ReadingConfig = None,
    read: ReadAnswers = None,
    start: Start = None,
) -> None:
    """Write a new charter, with task, initial model and settings, but without members."""
    from p2pfl.node.charter.chosen_topology import topology_terms
    from p2pfl.node.charter.new_charter import draft_charter, source_and_version
    from p2pfl.node.charter.noise_terms import (
        COST_OF_NOISE,
        epsilon_from,
        refuse_noise_beside,
        task_against_noise,
        with_noise,
    )
    from p2pfl.node.disk.charter_file import CHARTER_FILE, save_charter

    path = folder / CHARTER_FILE
    _verify_is_new(path)
    source, version = source_and_version(task)
    _verify_options_fit(source, data, target, topology, regroup, has_read=bool(read))
    budget = epsilon_from(epsilon)
    noise_epsilon = None if budget == "none" else budget  # None: without noise

    table_draft = _draft_columns(data, target, answers_of(config, read)) if data and target is not None else None
    averaging = {**topology_terms(topology), "masks": "on" if masks else "off"}
    if regroup is not None:
        averaging["regroup"] = regroup
    terms = {"training": {"rounds": rounds}, "averaging": averaging, "security": {"suite": suite}, "invited": invited}
    columns = table_draft.terms if table_draft is not None else None
    if noise_epsilon is not None:
        refuse_noise_beside(obstacle=task_against_noise(source, version))  # Old versions of a task cannot have noise.
        terms = with_noise(terms, noise_epsilon)
        if columns is not None:
            columns = _with_scales(columns, data or (), answers_of(config, read))

    charter = draft_charter(folder, name, task, terms, seed, columns, data_of(config), start=start, tell=say)
    save_charter(path, charter)
    say(f"{path}: a draft of {charter.name}: {task}, {charter.model.parameters} parameters, no members yet")
    if table_draft is not None:
        _say_review(table_draft)
    if noise_epsilon is not None:
        say(COST_OF_NOISE)
    say(EDIT_NOW)
    say(f"next: every member runs p2pfl charter join {quoted(path)} --config THEIR-FOLDER, and passes the folder on")


def _verify_is_new(path: Path) -> None:
    if path.exists():
        raise InvalidConfig(f"{path}: exists already; name another folder")


def _verify_options_fit(
    task: str, data: list[Path] | None, target: str | None, topology: str, regroup: str | None, *, has_read: bool
) -> None:
    """Refuse options of `charter new` that do not go together."""
    has_only_data_or_target = bool(data) != (target is not None)
    if has_only_data_or_target or (task == "tabular" and not data):
        raise InvalidConfig("--task tabular needs both --data FILE and --target COLUMN; other tasks need neither")
    if regroup not in (None, "each-round") and topology != "groups":
        raise InvalidConfig("--regroup: applies to --topology groups only; leave it out")
    if has_read and not data:
        raise InvalidConfig("--read: is for a table; add --task tabular --data FILE --target COLUMN")


def _draft_columns(files: Sequence[Path], target: str, options: "ReadOptions") -> "TableDraft":
    """Draft the columns from tables of this member and summaries of others."""
    from p2pfl.node.disk.summary_file import SUFFIX, load_summary
    from p2pfl.tables.draft import draft_columns
    from p2pfl.tables.summary import Described, describe_table

    described = {}
    for file in files:
        if file.suffix.lower() == SUFFIX:
            described[str(file)] = Described(load_summary(file))
        else:
            described[str(file)] = describe_table(file, target, options)
    return draft_columns(described, target)


def _with_scales(columns: "TableTerms", files: Sequence[Path], options: "ReadOptions") -> "TableTerms":
    """Return the columns with the rounded means and deviations by which their numbers are scaled.

    These come from the first of the files that is a table. The summaries from `p2pfl data describe` do not have them.
    """
    from p2pfl.node.disk.summary_file import SUFFIX
    from p2pfl.tables.draft import with_scales

    table = next((file for file in files if file.suffix.lower() != SUFFIX), None)
    if table is None:
        say("- summaries have no means, so numbers are scaled by their ranges; a table in --data gives a better model")
    else:
        say(f"- the numbers are scaled by the rounded means and deviations of {table}, which all members see")
    return columns.model_validate(with_scales(columns.model_dump(exclude_none=True), table, options))


def _say_review(table_draft: "TableDraft") -> None:
    """Say what the member should check about the columns that were drafted from its table."""
    for line in table_draft.review:
        say(f"- {line}")
    if any(note.setting for note in table_draft.review):
        say(READ_HINT)
    say("these columns have wide ranges, and no values of fewer than 10 rows. Read them in that file, and check")
    say("that they reveal nothing confidential. After a change, run p2pfl charter model")


@drafts_app.command("from", epilog="Next: p2pfl charter show, then every member runs p2pfl charter join.")
def charter_from(
    scenario: ScenarioName,
    folder: Annotated[Path, typer.Argument(help="The folder for charter.toml and initial.safetensors.")],
    changes: Changes = None,
    seed: Annotated[int, typer.Option(help=SEED_HELP)] = 0,
) -> None:
    """Write a new charter with the settings of a simulated scenario. Masks are on, unless the scenario sets them."""
    from p2pfl.lab.scenario_draft import draft_from
    from p2pfl.lab.settings.scenario_files import load
    from p2pfl.node.disk.charter_file import CHARTER_FILE, save_charter

    chosen = load(scenario, changes or ())
    path = folder / CHARTER_FILE
    _verify_is_new(path)
    charter, left_out = draft_from(chosen, folder, seed, say)
    save_charter(path, charter)
    say(f"{path}: a draft of {charter.name}: {charter.task.source}, {charter.model.parameters} parameters, no members")
    for line in left_out:
        say(f"- not in the charter: {line}")
    if charter.averaging.masks == "off":
        say(
            'NO SECURE AGGREGATION: members will see each other\'s updates, because the scenario has masks = "off"; '
            "to turn it on, repeat this command with --set averaging.masks=on and a new folder"
        )
    say(EDIT_NOW)
    where = quoted(path)
    say(f"next: p2pfl charter show {where}; then every member runs p2pfl charter join {where} --config THEIR-FOLDER")
    # A proposed training on a table gets differential privacy unless it declines it.
    without_noise = " --epsilon none" if charter.task.table is not None and charter.privacy is None else ""
    say(f"or, in a consortium: p2pfl propose YOUR-FOLDER {where}{without_noise}")


@drafts_app.command("next", epilog="Next: p2pfl charter show, then every member runs p2pfl charter join, and sign.")
def charter_next(
    folder: Annotated[Path, typer.Argument(help="The folder for the next charter.toml and its initial model.")],
    config: ConfigFile = Path("peer.toml"),
    without: Annotated[list[str] | None, typer.Option(help="Leave this member out. Repeatable.")] = None,
    rounds: Annotated[int | None, typer.Option(help="Number of rounds. Default: as before.")] = None,
) -> None:
    """Write the charter's next version, which continues with this member's last average.

    It has the settings and members of the current version, but no signatures. All members, old and new, join and sign.
    """
    from p2pfl.node.charter.membership import next_version
    from p2pfl.node.charter.new_charter import complete_draft
    from p2pfl.node.disk.charter_file import CHARTER_FILE, save_charter
    from p2pfl.node.disk.federation import open_federation
    from p2pfl.node.disk.home import open_home
    from p2pfl.node.switch import write_next_initial

    path = folder / CHARTER_FILE
    home = open_home(config)
    _verify_is_new(path)
    present = open_federation(home.charter_path)
    draft = next_version(present.charter, without or (), rounds)
    folder.mkdir(parents=True, exist_ok=True)
    write_next_initial(home, present.charter, folder / draft.model.file)
    save_charter(path, complete_draft(folder, draft, present.task, home.charter_path.parent))
    say(f"{path}: a draft of {draft.name}, version {draft.version}, which starts with this member's last average")
    say("that is a trained model: pass the folder on to members only")
    if draft.privacy is not None:
        say("it has a new privacy budget; what earlier versions spent on the same data adds to it")
    say(EDIT_NOW)
    say(f"next: every member, old or new, runs p2pfl charter join {quoted(path)} --config THEIR-FOLDER, and signs")


@drafts_app.command("model", epilog="Next: every member runs p2pfl charter join, and p2pfl charter sign.")
def charter_model(
    charter: CharterFile = Path("charter.toml"),
    seed: Annotated[int, typer.Option(help=SEED_HELP)] = 0,
    config: ReadingConfig = None,
    start: Start = None,
) -> None:
    """Create the initial model again, after you edited the task or the columns of its table. Removes all signatures."""
    from p2pfl.node.charter.new_charter import redraw_model
    from p2pfl.node.disk.charter_file import load_charter, save_charter

    draft = load_charter(charter)
    drawn = redraw_model(charter, draft, seed, data_of(config), start=start, tell=say)
    save_charter(charter, drawn)
    say(f"{charter.parent / drawn.model.file}: {drawn.model.parameters} parameters")
    if draft.signatures and not drawn.signatures:
        say_removed(draft.signatures)
    where = quoted(charter)
    say(f"next: every member runs p2pfl charter join {where} --config THEIR-FOLDER, and then p2pfl charter sign")

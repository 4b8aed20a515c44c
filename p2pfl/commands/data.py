"""`p2pfl data`: describe and check a member's own table before it takes part."""

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pfl.commands.common import CharterFile, ReadingConfig, say
from p2pfl.commands.reading import READ_HINT, ReadAnswers, answers_of
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import counted

if TYPE_CHECKING:
    from p2pfl.tables.profile import ColumnProfile

data_app = typer.Typer(
    help="Describe a member's table to the others, and check it before the member takes part.",
    no_args_is_help=True,
    epilog="Next: p2pfl data describe FILE, and later p2pfl data check CHARTER FILE.",
)

TableFile = Annotated[
    Path, typer.Argument(metavar="FILE", help="The table: CSV, Excel, Parquet, SAS and others, or a .sql file.")
]


@data_app.command("describe", epilog="Next: one member runs p2pfl charter new with the summaries of all.")
def data_describe(
    data: TableFile,
    output: Annotated[
        Path | None, typer.Option("--output", "-o", help="The summary to write. Default: FILE with the ending .toml.")
    ] = None,
    target: Annotated[
        str | None, typer.Option(help="The column to predict. Of two classes, both are told even if one is rare.")
    ] = None,
    config: ReadingConfig = None,
    read: ReadAnswers = None,
) -> None:
    """Write a small summary of a table, from which p2pfl charter new drafts columns that fit all members.

    It has each column's type, its range or values, and the share of empty cells. What fewer than 10 rows hold is not in
    it.
    """
    from p2pfl.node.disk.summary_file import save_summary
    from p2pfl.tables.summary import describe_table

    path = output or Path(f"{Path(data.resolve().name.removesuffix('.gz')).stem}.toml")
    described = describe_table(data, target, answers_of(config, read))
    if target is not None and target not in described.summary.columns:
        raise InvalidConfig(
            f"{data}: there is no column {target!r}; the columns are {_names(described.summary.columns)}"
        )
    save_summary(path, described.summary)
    for note in described.notes:
        say(f"- {note}")
    if any("reading." in note for note in described.notes):
        say(READ_HINT)
    columns = described.summary.columns.values()
    unused = sum(column.kind == "unused" for column in columns)
    say(f"{path}: {counted(len(columns), 'column')}, {len(columns) - unused} that a model can use")
    say("next: read that file, and send it to the member who writes the charter with p2pfl charter new")


@data_app.command("check", epilog="Next: p2pfl charter sign, or p2pfl peer.")
def data_check(charter: CharterFile, data: TableFile, config: ReadingConfig = None, read: ReadAnswers = None) -> None:
    """Check a table against the columns that the charter describes, and show what the model will learn from.

    Prints a line for each problem; the exit code is 2 if there are any. The data stays on this machine.
    """
    from p2pfl.node.disk.charter_file import load_charter
    from p2pfl.tables.check import check_table

    table = load_charter(charter).task.table
    if table is None:
        raise InvalidConfig(f"{charter}: describes no table (task.table), so there is nothing to check a file against")
    found = check_table(data, table, answers_of(config, read), with_inputs=False)
    for line in _lines(found.profiles):
        say(line)
    for note in found.notes:
        say(f"read: {note}")
    for warning in (warning for profile in found.profiles for warning in profile.warnings):
        say(f"warning: {warning}")
    for fault in found.faults:
        say(f"- {fault}")
    if found.unread:
        say(f"ignored columns, which the charter does not name: {_names(found.unread)}")
    warnings = [warning for profile in found.profiles for warning in profile.warnings]
    if any("reading." in line for line in (*found.faults, *warnings)):
        say(READ_HINT)
    if found.faults:
        raise InvalidConfig(f"{data}: does not fit the charter: {counted(len(found.faults), 'problem')}")
    say(f"{data}: fits the charter: {found.rows} rows")
    say("next: set path under [data] in peer.toml to this file, then run p2pfl doctor FOLDER")


def _names(names: Iterable[str]) -> str:
    known = list(names)
    more = f" and {len(known) - 20} more" if len(known) > 20 else ""
    return ", ".join(map(repr, known[:20])) + more


def _lines(profiles: Sequence["ColumnProfile"]) -> Iterator[str]:
    """Yield a table with a line for each column."""
    from rich.cells import cell_len, set_cell_size

    if not profiles:
        return
    rows = [("column", "type", "missing", "other", "the model learns from")]
    rows += [(each.name, each.kind, _percent(each.missing), _percent(each.other), each.content) for each in profiles]
    widths = [min(40, max(map(cell_len, cells))) for cells in zip(*(row[:-1] for row in rows), strict=True)]
    for row in rows:
        yield "  ".join([*map(set_cell_size, row[:-1], widths), row[-1]])


def _percent(share: float | None) -> str:
    return "" if share is None else "-" if not share else "< 0.1 %" if share < 0.001 else f"{100 * share:.1f} %"

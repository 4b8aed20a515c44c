"""`p2pfl suites`: the cipher suites on this machine."""

from typing import TYPE_CHECKING

import typer

from p2pfl.commands.common import show

if TYPE_CHECKING:
    from rich.console import Group

    from p2pfl.commands.text.speed import SuiteReport, SuiteRow

suites_app = typer.Typer()


@suites_app.command(epilog="Next: p2pfl charter new --suite sm4, or p2pfl demo --suite sm4.")
def suites() -> None:
    """Show the algorithms of each cipher suite, the libraries that implement them here, and their speed."""
    from p2pfl.commands.text.speed import measure_suites

    show(render_suites(measure_suites()))


def render_suites(report: "SuiteReport") -> "Group":
    """Return a table with a row for each algorithm, and the report's notes below it.

    Other libraries that could serve an algorithm stand in brackets.
    """
    from rich.console import Group
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0), header_style="bold")
    for title in ("suite", "use", "algorithm", "SM", "library"):
        table.add_column(title, no_wrap=True)
    table.add_column("speed", justify="right", no_wrap=True)
    for row in report.rows:
        library = f"{row.library} {row.version}"
        table.add_row(row.suite, row.use, row.algorithm, "yes" if row.is_sm else "no", library, _speed(row))
        for other in row.others:
            speed = f"({_megabytes(other.megabytes_per_second)})"
            table.add_row("", "", "", "", f"({other.library} {other.version})", speed)
    return Group(table, Text(), *map(Text, report.notes))


def _speed(row: "SuiteRow") -> str:
    if row.megabytes_per_second is not None:
        return _megabytes(row.megabytes_per_second)
    return "" if row.microseconds is None else f"{row.microseconds:,.0f} µs"


def _megabytes(per_second: float) -> str:
    return f"{per_second:,.0f} MB/s"

"""The option `--read`, by which users say how to read a table."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pfl.commands.common import data_of

if TYPE_CHECKING:
    from p2pfl.tables.read_options import ReadOptions

ReadAnswers = Annotated[
    list[str] | None,
    typer.Option(
        "--read",
        metavar="KEY=VALUE",
        help="How to read the table, as reading in peer.toml: sheet=Loans, columns.zip.kind=category, "
        "columns.score.missing=-9999. Repeatable.",
    ),
]
READ_HINT = "set reading.KEY = VALUE with --read KEY=VALUE, or in peer.toml under [data], and then add --config FOLDER"


def answers_of(config: Path | None, read: Sequence[str] | None) -> "ReadOptions":
    """Return how to read tables: as a member's `peer.toml` says if it is given, and as `--read` says."""
    from p2pfl.tables.read_options import options_of, with_answers

    return with_answers(options_of(data_of(config)), read or ())

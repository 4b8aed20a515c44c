"""What several commands share: arguments, and how they print for people and for programs."""

import json
import math
import sysconfig
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Annotated, Any

import typer

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import printable
from p2pfl.core.topology_names import NAMED_GRAPHS


def page(name: str) -> str:
    """Return where a page of the documentation is: in a copy of the source, or where it was installed."""
    if (Path(__file__).parents[2] / "docs" / name).exists():
        return f"docs/{name}"
    installed = [Path(sysconfig.get_path("data", scheme)) for scheme in (sysconfig.get_default_scheme(), "posix_user")]
    pages = [folder / "share/doc/p2pfl/docs" / name for folder in installed]
    return str(next(filter(Path.exists, pages), pages[0]))


def charter_file(path: Path) -> Path:
    """Return the charter's file; `path` is the file or its folder."""
    return path / "charter.toml" if path.is_dir() else path


CharterFile = Annotated[Path, typer.Argument(help="The charter's file, or its folder.", callback=charter_file)]
ConfigFile = Annotated[
    Path, typer.Option("--config", "-c", help="This member's folder, or the peer.toml in it.", show_default=True)
]
ReadingConfig = Annotated[
    Path | None,
    typer.Option("--config", "-c", help="This member's folder. Its peer.toml names the data, and says how to read it."),
]
MemberFolder = Annotated[Path, typer.Argument(metavar="[FOLDER]", help="This member's folder, or the peer.toml in it.")]
RunFolder = Annotated[
    Path, typer.Argument(metavar="RUN", help="The folder of a run, a member's folder, or a run folder in it.")
]
ScenarioName = Annotated[
    str, typer.Argument(metavar="SCENARIO", help="A scenario's file, or a name from `p2pfl scenario list`.")
]
ParameterOptions = Annotated[
    list[str] | None,
    typer.Option(
        "--param",
        metavar="NAME=VALUE,...",
        help="A number, true or false, for {param.NAME} in a script's arguments. Several make a series. Repeatable.",
    ),
]
Changes = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="KEY=VALUE", help="Change a setting, e.g. training.rounds=100. Repeatable."),
]
EpsilonOption = Annotated[
    str | None,
    typer.Option(
        "--epsilon",
        metavar="NUMBER|none",
        help="The privacy budget of record-level differential privacy (DP-SGD); smaller protects more. Default: 3 for "
        "a training job on a table, otherwise none.",
    ),
]
AsJson = Annotated[bool, typer.Option("--json", help=f"Print one JSON object; see {page('reference/json.md')}.")]

TOPOLOGIES_HELP = f"groups (new ones are drawn in each round), or a fixed graph: {', '.join(NAMED_GRAPHS)}"
TopologyOption = Annotated[
    str | None,
    typer.Option(
        metavar="GRAPH|FILE",
        help="Gossip with neighbors on a graph: ring, torus, exponential, another of p2pfl topology, or a file with "
        "two names in each line. Default: groups.",
    ),
]
SUITES_HELP = "The cipher suite of all connections: aes, sm4 or gm."
MASKS_HELP = "Use secure aggregation, which reveals only the sum of the members' updates."
MASKED = "secure aggregation: only sums are revealed"
UNMASKED = "NO SECURE AGGREGATION: neighbors see each other's updates"
PHASES = {
    "linking": "connecting",
    "syncing": "catching up",
    "settling": "averaging without training",
    "leaving": "stopping",
}
"""What a peer does in words, for states in its trace whose names do not explain themselves."""


def say(text: str) -> None:
    """Print a line for people. A terminal's control codes in it have no effect."""
    typer.echo(printable(text))


def show(renderable: object) -> None:
    """Print a table or another object that rich can draw."""
    from rich.console import Console

    Console(highlight=False, emoji=False).print(renderable)


def emit(values: dict[str, Any]) -> None:
    """Print one JSON object; numbers that are not finite become null."""
    typer.echo(json.dumps(_plain(values), indent=1, allow_nan=False))


def _plain(value: Any) -> Any:
    if isinstance(value, dict):
        return {str(key): _plain(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(inner) for inner in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def refuse_options(context: typer.Context, names: Collection[str], why: str) -> None:
    """End the command if one of these parameters does not have its default, because it would have no effect.

    Raises:
        InvalidConfig: names the option, and says `why`.
    """
    for each in context.command.params:
        if each.name in names and context.params[each.name] not in (each.default, ()):
            raise InvalidConfig(f"{each.opts[0]}: {why}; leave it out")


def data_of(config: Path | None) -> Mapping[str, Any]:
    """Return the table `[data]` of a member's `peer.toml`, if it is given."""
    from p2pfl.node.disk.home import open_home

    return {} if config is None else open_home(config).data

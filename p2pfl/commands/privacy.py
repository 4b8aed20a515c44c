"""`p2pfl privacy`: the noise that a charter adds, and what a member has spent of its privacy budgets."""

from pathlib import Path
from typing import Annotated

import typer

from p2pfl.commands.common import AsJson, ConfigFile, charter_file, emit, page, say
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import quoted

privacy_app = typer.Typer()


@privacy_app.command(epilog=f"Next: p2pfl charter sign, if you agree; {page('privacy.md')} explains the numbers.")
def privacy(
    charter: Annotated[
        Path | None, typer.Argument(help="A member's folder, for its charter and its spending; or a charter's file.")
    ] = None,
    config: ConfigFile = Path("peer.toml"),
    as_json: AsJson = False,
) -> None:
    """Show the noise that a charter adds, how many rounds its privacy budgets allow, and what this member has spent."""
    from p2pfl.commands.text.privacy import NO_NOISE, describe_noise, describe_spent, privacy_values
    from p2pfl.node.disk.charter_file import load_charter
    from p2pfl.node.disk.home import CONFIG_FILE, open_home
    from p2pfl.node.disk.spending import spendings
    from p2pfl.node.monitoring.status import shortest

    if charter is not None and config != Path(CONFIG_FILE):
        raise InvalidConfig(f"--config {config}: does not apply beside {charter}; name one of them")
    if charter is not None and (charter.name == CONFIG_FILE or (charter / CONFIG_FILE).exists()):
        config = charter
        charter = None
    home = open_home(config) if charter is None else None
    path = home.charter_path if home is not None else charter_file(charter or Path())
    known = load_charter(path)
    spent = None if home is None else spendings(home, known)
    following = f"p2pfl charter sign {quoted(path)}, if you agree"
    if home is not None:
        following = f"p2pfl status {quoted(home.path)}"
    if as_json:
        emit({"charter": str(shortest(path)), **privacy_values(known, spent), "next": following})
        return
    if known.privacy is None:
        say(NO_NOISE)
        return
    for line in describe_noise(known):
        say(line)
    for line in () if spent is None else describe_spent(spent):
        say(line)

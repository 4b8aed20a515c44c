"""`p2pfl page`: a link to the page of `p2pfl serve --page`."""

from pathlib import Path
from typing import Annotated

import typer

from p2pfl.commands.common import MemberFolder, say

page_app = typer.Typer()


@page_app.command(epilog="Next: open the link in a browser. From another machine, through the tunnel that it prints.")
def page(
    folder: MemberFolder = Path(),
    revoke: Annotated[
        bool, typer.Option("--revoke", help="Instead: end all links, and sign all browsers out.")
    ] = False,
) -> None:
    """Print a link to this member's page, on which people approve and propose jobs, and read their results.

    The link lets one browser in, within a day. That browser can sign for this member for 30 days, or until the peer
    stops.
    """
    from p2pfl.node.disk.home import open_home
    from p2pfl.web.access import ADDRESS, Access

    access = Access(open_home(folder).path)
    if revoke:
        say(f"links and sessions that have ended: {access.revoke()}")
        return
    typer.echo(access.new_link())
    tunnel = f"ssh -N -L {access.port}:{ADDRESS}:{access.port} THIS-MACHINE"
    typer.echo(f"it lets one browser sign for this member; on another machine, first run: {tunnel}", err=True)

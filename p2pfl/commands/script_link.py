"""`p2pfl script-link`: the peer's end of `P2PFL_VIA`. See `p2pfl.script.links.remote`."""

import os
import sys
from functools import partial
from io import FileIO
from pathlib import Path
from typing import Annotated

import typer

from p2pfl.core.errors import InvalidConfig

script_link_app = typer.Typer()


@script_link_app.command("script-link", epilog="Next: p2pfl jobs shows the job's progress.")
def script_link(
    folder: Annotated[Path, typer.Argument(metavar="FOLDER", help="This member's folder.")],
    job: Annotated[
        str | None, typer.Argument(metavar="[JOB]", help="The id of an approved job for scripts, or its beginning.")
    ] = None,
    dataset: Annotated[
        str | None, typer.Option(help="Instead of JOB: serve whichever job p2pfl run --follow runs on this dataset.")
    ] = None,
) -> None:
    """Connect a training script on another machine to a job of this member, over stdin and stdout.

    The script starts this command itself, if it has P2PFL_VIA="ssh HOST /PATH/TO/p2pfl script-link FOLDER JOB".
    """
    from p2pfl.node.disk.installation import via_setting
    from p2pfl.script.links.remote.server import open_followed_job, open_job, serve
    from p2pfl.script.links.remote.wire import Wire

    if job is not None and dataset is None:
        opener = partial(open_job, folder, job)
    elif dataset and job is None:
        opener = partial(open_followed_job, folder, dataset)
    else:
        raise InvalidConfig("script-link needs either a JOB, or the --dataset of p2pfl run --follow; give one of them")
    if sys.stdin.isatty():
        which = [job] if job else ["--dataset", str(dataset)]
        setting = via_setting("HOST", folder.absolute(), *which)
        raise InvalidConfig(f"script-link needs pipes, not a terminal; set {setting}")
    outgoing = FileIO(os.dup(1), "w")
    os.dup2(2, 1)  # Whatever else this process prints must stay out of the messages.
    serve(Wire(FileIO(os.dup(0)), outgoing), opener)

"""The options and the printing that the commands about a consortium's jobs have in common.

One member proposes a *job*, such as a training or a study, and the others approve or refuse it. A command only writes
that into the member's folder. Its *peer*, the process of `p2pfl serve`, passes it on.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pfl.commands.common import say
from p2pfl.core.text import quoted

if TYPE_CHECKING:
    from p2pfl.node.consortium.client import Consortium, JobHandle

PATIENCE = 3.0
"""Seconds for which a command waits for a proposal that has only just been made."""
Folder = Annotated[Path, typer.Argument(metavar="FOLDER", help="This member's folder, or the peer.toml in it.")]
JobId = Annotated[str, typer.Argument(metavar="JOB", help="The job's id, or its beginning, from p2pfl jobs.")]
DatasetName = Annotated[
    str | None,
    typer.Option(
        "--dataset", help="A dataset's name in peer.toml. Default: that of its data section, or your only one."
    ),
]
Invited = Annotated[list[str] | None, typer.Option("--member", help="A member to invite. Repeatable. Default: all.")]
MinMembers = Annotated[
    int | None, typer.Option(help="The fewest members with which the job may start. Default: all who are invited.")
]
JobNote = Annotated[str | None, typer.Option(help="A note that all members see, such as the job's purpose.")]
Options = Annotated[
    list[str] | None,
    typer.Option(
        "--option", metavar="KEY=VALUE", help="An option for this member only, such as min_rows=10. Repeatable."
    ),
]


def say_all(lines: Sequence[str]) -> None:
    """Print many lines at once, without the control codes that other members may have put into them."""
    from p2pfl.core.text import printable

    typer.echo("\n".join(map(printable, lines)))


def show_proposed(job: "JobHandle") -> None:
    """Print a job that this member has just proposed: its id, a summary of its terms, and what happens next."""
    from p2pfl.commands.text.jobs import in_quotes, kind_text, series_approval_lines, terms_lines

    view = job.view()
    folder = quoted(job.consortium.file.home.path)
    say(f"proposed job {job.id[:8]}: {kind_text(job.consortium, view)}: {view.title}")
    if view.note:
        say(f"with the note {in_quotes(view.note)}")
    for line in terms_lines(job):
        say(line)
    approval = f"p2pfl approve THEIR-FOLDER {job.id[:8]}"
    if len(series := job.series()) > 1:
        say_all(series_approval_lines(job, series))
        approval += " --series"
    say(f"it waits for {', '.join(view.waits_for) or 'nobody'}; they run: {approval}")
    say(f"p2pfl jobs {folder} {job.id[:8]} shows who has received it")
    warn_if_peer_is_down(job)


def warn_if_peer_is_down(job: "JobHandle") -> None:
    """Say so if this member's peer is not up: only it passes on what the command has written."""
    if not job.consortium.peer.is_serving:
        folder = quoted(job.consortium.file.home.path)
        say(f"this member's peer is not up, so nobody learns of it yet; run: p2pfl serve {folder}")


def arrived_job(consortium: "Consortium", prefix: str) -> "JobHandle":
    """Return a job, and wait briefly if its proposal has not arrived. Without a running peer, none can arrive."""
    return consortium.job(prefix, PATIENCE if consortium.peer.is_serving else 0.0)

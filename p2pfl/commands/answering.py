"""The commands that answer a proposed job: `p2pfl approve | refuse | withdraw | start | tell`.

One member proposes a *job*, such as a training (`consortium.py`). These commands write a member's answer into its
*ledger*, and its *peer*, the process of `p2pfl serve`, passes it on. A *change* is a draft of the next version of the
members' charter; `refuse` and `withdraw` also take its id.

This file only reads options and prints; `p2pfl.node.consortium` does the work. Functions import what they need
themselves, so that the command line starts quickly.
"""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from p2pfl.commands.common import say
from p2pfl.commands.consent import ask
from p2pfl.commands.job_common import Folder, JobId, Options, arrived_job, say_all, warn_if_peer_is_down
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.imports import without_collection
from p2pfl.core.text import counted, datasets_text, quoted

if TYPE_CHECKING:
    from p2pfl.node.consortium.client import JobHandle
    from p2pfl.node.jobs.kind import Checked, OwnJob


answering_app = typer.Typer()

Reason = Annotated[str, typer.Option(help="Why. All members see it, and it stays in the ledger.")]
Rest = Annotated[bool, typer.Option("--series", help="All jobs of its series that do not run yet.")]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Answer all questions with yes.")]


@answering_app.command(epilog="Next: p2pfl jobs. The job runs when all its members have approved.")
@without_collection()
def approve(
    folder: Folder,
    job: JobId,
    *,
    series: Annotated[bool, typer.Option("--series", help="Approve all jobs of its series that wait for you.")] = False,
    yes: Yes = False,
    dataset: Annotated[
        str | None,
        typer.Option(
            help="A dataset's name in peer.toml. Default: the one that you gave to the job that this one continues; "
            "else the name that the proposer uses, if you have it; else the dataset of the data section, "
            "or your only one."
        ),
    ] = None,
    id_columns: Annotated[
        list[str] | None, typer.Option("--id", help="For vertical FL: a column that identifies a person. Repeatable.")
    ] = None,
    consent: Annotated[
        list[str] | None,
        typer.Option(help="The name of a further disclosure that you accept, such as trees. Repeatable."),
    ] = None,
    min_rows: Annotated[
        int | None, typer.Option(help="For federated analytics: the fewest rows that a cell of the result may have.")
    ] = None,
    option: Options = None,
) -> None:
    """Show what a job reads, sends and reveals, and ask for your approval.

    A script's job then waits for p2pfl run. If that runs with --follow, you are shown the command that it will start;
    approve again to start a job that it has passed over. For other jobs, your dataset is checked before
    the approval is signed. If the job brings code, that runs with your permissions from the check on, so read it first.

    In a program, write --yes. Without a terminal, the answer is read from standard input. Only yes approves.
    """
    from p2pfl.commands.text.code import approval_lines
    from p2pfl.commands.text.jobs import command_lines, heading, series_approval_lines, terms_lines
    from p2pfl.core.settings import settings_from
    from p2pfl.node.consortium.dataset_choice import reads_own_data
    from p2pfl.node.consortium.followed_commands import allow, command_of, to_confirm

    handle = _job(folder, job)
    handle.await_files(only_terms=False, tell=say)  # The summary of a task's code needs all files.
    terms = terms_lines(handle, dataset)
    say_all([*heading(handle.consortium, handle.view()), *terms, *approval_lines(handle, dataset)])
    unconfirmed = to_confirm(handle)
    if unconfirmed and dataset in (None, handle.dataset()):
        _confirm_command(unconfirmed, yes=yes)
        if not any(each.waits_for_you for each in (handle.series() if series else [handle])):
            return
    listed = handle.unanswered(say) if series else [handle]
    if not listed:
        say("no job of this series waits for your answer")
        return
    if len(handle.series()) > 1:
        say_all(series_approval_lines(handle, listed))
    command = command_of(handle, dataset)
    say_all(command_lines(handle, command, dataset))
    what = f"the {counted(len(listed), 'job')} above" if series else "it"
    if reads_own_data(handle.consortium.file, handle.terms(dataset), dataset):
        ask(f"approve {what}, for the data that your script reads?", yes=yes)
    else:
        ask(f"check this member's dataset {dataset or handle.dataset()}, and approve {what}?", yes=yes)

    def confirm(_: "OwnJob[Any]", checked: "Checked") -> None:
        for line in (*(f"warning: {line}" for line in checked.warnings), *checked.notes):
            say(line)
        if checked.warnings:
            ask("approve it all the same?", yes=yes)
        allow(listed, command)

    from_options = {"id": id_columns, "consent": consent, "min_rows": min_rows}
    given = {key: value for key, value in from_options.items() if value is not None}
    options = settings_from(option or (), "--option") | given
    view = handle.approve(dataset, confirm=confirm, options=options, series=listed if series else False).view()
    # Once all have answered, the job waits only for its proposer, to start it.
    waits_only_for_proposer = view.waits_for == (view.proposer,)
    status = "all have answered" if waits_only_for_proposer else view.status()
    say(f"approved {what}" if series else f"approved job {handle.id[:8]}; {status}")
    say(f"the members that have approved use these local {datasets_text(view.datasets)}")
    warn_if_peer_is_down(handle)


def _confirm_command(jobs: list["JobHandle"], *, yes: bool) -> None:
    """Let `p2pfl run --follow` start jobs of one series that this member has approved already."""
    from p2pfl.commands.text.jobs import command_lines
    from p2pfl.node.consortium.followed_commands import allow, command_of

    command = command_of(jobs[0])
    say_all(command_lines(jobs[0], command))
    ids = ", ".join(job.id[:8] for job in jobs)
    ask(f"you have approved {ids} already; start this command?", yes=yes)
    allow(jobs, command)
    say(f"confirmed the command for {ids}")


@answering_app.command(epilog="Next: p2pfl jobs.")
def refuse(folder: Folder, job: JobId, reason: Reason = "", series: Rest = False) -> None:
    """Refuse a job, for good. If it runs, this member's peer leaves it. Also for a change of the charter."""
    if _try_to_close_change(folder, job, "refuse", reason):
        return
    handle = _job(folder, job).refuse(reason, series=series)
    say("refused the jobs of the series that do not run yet" if series else f"refused job {handle.id[:8]}")
    warn_if_peer_is_down(handle)


@answering_app.command(epilog="Next: p2pfl jobs.")
def withdraw(folder: Folder, job: JobId, reason: Reason = "", series: Rest = False) -> None:
    """Take this member's proposal or change back, as long as it is not in force."""
    if _try_to_close_change(folder, job, "withdraw", reason):
        return
    handle = _job(folder, job).withdraw(reason, series=series)
    say("withdrew the jobs of the series that do not run yet" if series else f"withdrew job {handle.id[:8]}")
    warn_if_peer_is_down(handle)


@answering_app.command(epilog="Next: p2pfl jobs.")
def start(folder: Folder, job: JobId) -> None:
    """Start this member's proposal with those who have approved so far, and without those who are silent."""
    handle = _job(folder, job).start()
    say(f"job {handle.id[:8]} starts with {', '.join(handle.view().members)}")
    warn_if_peer_is_down(handle)


@answering_app.command(epilog="Next: p2pfl jobs.")
def tell(
    folder: Folder,
    job: JobId,
    line: Annotated[str, typer.Argument(metavar="LINE", help="Up to 500 characters, in quotes.")],
) -> None:
    """Send a line to the members of a script's running job, such as why your script has crashed.

    It replaces your earlier line. An error's text can quote your data, so read it first. A job with DP takes no line.
    """
    handle = _job(folder, job).tell(line)
    consortium = handle.consortium
    others = [name for name in handle.members if name != consortium.name]
    say(f"your peer sends the line to {', '.join(others)}")
    if consortium.peer.is_serving and (away := [name for name in others if name not in consortium.peer.linked]):
        say(f"not connected now: {', '.join(away)}; the line waits for a connection while the job runs")
    warn_if_peer_is_down(handle)


def _job(folder: Path, prefix: str) -> "JobHandle":
    """Return the job whose id begins with `prefix`. The id of a change is refused."""
    from p2pfl.node.consortium.client import Consortium

    consortium = Consortium(folder)
    if consortium.change(prefix) is not None:
        raise InvalidConfig(
            f"{prefix}: is a change of the consortium's charter, not a job; compare its fingerprint by telephone, and "
            f"run `p2pfl sign {quoted(folder)}`"
        )
    return arrived_job(consortium, prefix)


def _try_to_close_change(folder: Path, prefix: str, verb: Literal["withdraw", "refuse"], reason: str) -> bool:
    """If `prefix` is the id of a change, withdraw or refuse that change and return True. Else return False."""
    from p2pfl.commands.membership.proposing_changes import close_change
    from p2pfl.node.consortium.client import Consortium

    consortium = Consortium(folder)
    change = consortium.change(prefix)
    if change is not None:
        close_change(consortium.file.home, change, verb, reason)
    return change is not None

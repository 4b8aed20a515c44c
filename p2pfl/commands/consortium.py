"""The commands for a consortium's jobs: `p2pfl serve | propose | jobs | approve | refuse | withdraw | start`.

A *consortium* is a group of members who have signed a *charter*. One member proposes a *job*, such as a training, and
the others approve or refuse it. The commands write that into the member's *ledger*, and its *peer*, the process of
`p2pfl serve`, passes it on. A *change* is a draft of the charter's next version; some commands also take its id.

This file only reads options and prints; `p2pfl.node.consortium` does the work. Functions import what they need
themselves, so that the command line starts quickly.
"""

import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from p2pfl.commands.common import AsJson, Changes, EpsilonOption, MemberFolder, emit, say
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import datasets_text, quoted

if TYPE_CHECKING:
    from p2pfl.node.charter.change_record import Change
    from p2pfl.node.consortium.client import Consortium, JobHandle
    from p2pfl.node.jobs.kind_inputs import OwnJob
    from p2pfl.node.jobs.kind_outputs import Checked

consortium_app = typer.Typer()

PATIENCE = 3.0
"""Seconds for which a command waits for a proposal that has only just been made."""

Folder = Annotated[Path, typer.Argument(metavar="FOLDER", help="This member's folder, or the peer.toml in it.")]
JobId = Annotated[str, typer.Argument(metavar="JOB", help="The job's id, or its beginning, from p2pfl jobs.")]
DatasetName = Annotated[
    str | None, typer.Option("--dataset", help="A data set in peer.toml. Default: the table data, or the only one.")
]
Invited = Annotated[list[str] | None, typer.Option("--member", help="Invite this member. Repeatable. Default: all.")]
MinMembers = Annotated[
    int | None, typer.Option(help="The fewest members with which the job may start. Default: all who are invited.")
]
Reason = Annotated[str, typer.Option(help="Why. All members see it, and it stays in the ledger.")]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask on a terminal.")]
Options = Annotated[
    list[str] | None, typer.Option("--option", metavar="KEY=VALUE", help="What else the kind of job asks. Repeatable.")
]


@consortium_app.command(epilog="Next: p2pfl propose, or p2pfl jobs.")
def serve(
    folder: MemberFolder = Path(),
    quiet: Annotated[bool, typer.Option("--quiet", help="Print only the log. For service managers.")] = False,
    page: Annotated[bool, typer.Option("--page", help="Also serve a page for browsers; see p2pfl page.")] = False,
    page_port: Annotated[
        int | None, typer.Option(min=1, max=65535, help="Its port on 127.0.0.1. Default: the last, or a free one.")
    ] = None,
) -> None:
    """Stay up: keep the links to the other members and the ledger, and run each job that this member approves.

    If the charter has a training of its own, that runs too. Ctrl-C or SIGTERM stops the jobs at the end of their
    rounds, a second one at once. They go on after the next start.
    """
    from functools import partial

    from p2pfl.node.server import serve as run
    from p2pfl.web.process import keep_page, verify_installed

    if page:
        verify_installed()
    elif page_port is not None:
        raise InvalidConfig("--page-port applies only with --page; add that")
    tell = (lambda _: None) if quiet else typer.echo
    run(folder, tell, [partial(keep_page, page_port, tell)] if page else [])


@consortium_app.command(epilog="Next: the invited members run p2pfl jobs, then p2pfl approve or p2pfl refuse.")
def propose(
    folder: Folder,
    file: Annotated[Path | None, typer.Argument(metavar="[FILE]", help="The job's settings, as TOML.")] = None,
    *,
    dataset: DatasetName = None,
    target: Annotated[str | None, typer.Option(help="The column to predict. Then a training needs no file.")] = None,
    columns: Annotated[
        list[str] | None, typer.Option("--columns", "--column", help="Predict from these: a,b,c. Default: from all.")
    ] = None,
    task: Annotated[
        str | None, typer.Option(help="A built-in task, a version of it such as tabular@2, or file.py:ClassName.")
    ] = None,
    epsilon: EpsilonOption = None,
    contributions: Annotated[
        bool, typer.Option("--contributions", help="End with each member's share. Fees: --set contributions.fee=100.")
    ] = False,
    changes: Changes = None,
    member: Invited = None,
    min_members: MinMembers = None,
    continues: Annotated[
        str | None, typer.Option("--continue", metavar="JOB", help="Begin with the model of this finished training.")
    ] = None,
    like: Annotated[
        str | None, typer.Option(metavar="JOB", help="Propose this job again. Other options say what is to differ.")
    ] = None,
    title: Annotated[str | None, typer.Option(help="The job's name in lists.")] = None,
    note: Annotated[str | None, typer.Option(help="Your words for the others. All members see them.")] = None,
    option: Options = None,
    wait: Annotated[bool, typer.Option("--wait", help="Wait for the job's end, and print its result.")] = False,
    as_json: AsJson = False,
) -> None:
    """Propose a job to the other members, and approve it for this member."""
    from p2pfl.commands.text.jobs import result_lines
    from p2pfl.core.settings import merged, settings_from
    from p2pfl.node.consortium.client import Consortium

    column_names = None
    if columns is not None:
        column_names = [name.strip() for each in columns for name in each.split(",") if name.strip()]
    if task is not None and file is not None and ":" in task:
        # `--task file.py:ClassName` is relative to the current folder, but paths in settings are relative to `file`.
        task = str(Path(task).absolute())
    from_options: dict[str, Any] = {
        "target": target,
        "columns": column_names,
        "task": None if task is None else {"source": task},
        "epsilon": epsilon,
        "contributions": {} if contributions else None,
    }
    given = {key: value for key, value in from_options.items() if value is not None}
    settings = merged(given, settings_from(changes or ()))
    tell = _say_on_stderr if as_json else say
    job = Consortium(folder).propose(
        file,
        dataset=dataset,
        members=member,
        min_members=min_members,
        title=title,
        note=note,
        continues=continues,
        options=settings_from(option or (), "--option"),
        tell=tell,
        settings=settings,
        like=like,
    )
    if not as_json:
        show_proposed(job)
    if wait:
        job.wait(tell=tell).finished()
        if not as_json:
            for line in result_lines(job):
                say(line)
    if as_json:
        emit(job.view().to_json() | {"judgment": job.judgment().to_json()})


def _say_on_stderr(line: str) -> None:
    """Print a line on stderr, so that stdout has results only."""
    from p2pfl.core.text import printable

    typer.echo(printable(line), err=True)


def show_proposed(job: "JobHandle") -> None:
    """Print a job that this member has just proposed: its id, a summary of its terms, and what happens next."""
    from p2pfl.commands.text.jobs import terms_lines

    view = job.view()
    folder = quoted(job.consortium.file.home.path)
    say(f"proposed job {job.id[:8]}: {view.kind}: {view.title}")
    for line in terms_lines(job):
        say(line)
    say(f"it waits for {', '.join(view.waits_for) or 'nobody'}; they run: p2pfl approve THEIR-FOLDER {job.id[:8]}")
    say(f"p2pfl jobs {folder} {job.id[:8]} shows who has received it")
    _warn_if_peer_is_down(job)


def _warn_if_peer_is_down(job: "JobHandle") -> None:
    """Say so if this member's peer is not up: only it passes on what the command has written."""
    if not job.consortium.peer.is_serving:
        folder = quoted(job.consortium.file.home.path)
        say(f"this member's peer is not up, so nobody learns of it yet; run: p2pfl serve {folder}")


@consortium_app.command(epilog="Next: p2pfl approve or p2pfl refuse, for a job that waits for you.")
def jobs(
    folder: MemberFolder = Path(),
    job: Annotated[str | None, typer.Argument(metavar="[JOB]", help="Show this job: its id, or its beginning.")] = None,
    every: Annotated[bool, typer.Option("--all", help="List all jobs that have ended, not only the last 20.")] = False,
    wait: Annotated[bool, typer.Option("--wait", help="With JOB: wait for its end. Fails unless it is done.")] = False,
    as_json: AsJson = False,
) -> None:
    """List the jobs, first those that wait for you; or show what one job does, and whom it waits for.

    Reads only the member's folder, and never runs a job's code.
    """
    from p2pfl.commands.text.jobs import describe_job, job_json, list_jobs
    from p2pfl.node.consortium.client import Consortium

    consortium = Consortium(folder)
    if job is None:
        if wait:
            raise InvalidConfig("--wait needs a job; name its id after the folder")
        if as_json:
            _emit_job_list(consortium)
        else:
            say_all(list_jobs(consortium, every=every))
        return
    if (change := consortium.change(job)) is not None:
        _show_change(consortium, change, as_json=as_json)
        return
    handle = _arrived_job(consortium, job)
    if wait:
        handle.wait(tell=_say_on_stderr)
    if as_json:
        emit(job_json(handle))
    else:
        say_all(describe_job(handle))
    if wait and handle.view().state != "done":
        raise typer.Exit(1)


def _emit_job_list(consortium: "Consortium") -> None:
    """Print all jobs and changes as JSON, a job on each line. `emit` would indent, which takes ten times as long."""
    from p2pfl.commands.text.jobs import change_json

    rows = ",".join(f"\n {json.dumps(view.to_json())}" for view in consortium.views())
    changes = json.dumps([change_json(change) for change in consortium.changes()])
    typer.echo(f'{{"member": {json.dumps(consortium.name)}, "changes": {changes}, "jobs": [{rows}\n]}}')


def say_all(lines: Sequence[str]) -> None:
    """Print many lines at once, without the control codes that other members may have put into them."""
    from p2pfl.core.text import printable

    typer.echo("\n".join(map(printable, lines)))


def _show_change(consortium: "Consortium", change: "Change", *, as_json: bool) -> None:
    from p2pfl.commands.text.change import change_line, describe_change
    from p2pfl.commands.text.jobs import change_json

    if as_json:
        emit(change_json(change))
        return
    say_all([change_line(change), *describe_change(consortium.file.charter, change)])
    if change.state == "open":
        say(f"next: p2pfl sign {quoted(consortium.file.home.path)}, or p2pfl refuse with its id")


def _job(folder: Path, prefix: str) -> "JobHandle":
    """Return the job whose id begins with `prefix`. The id of a change is refused."""
    from p2pfl.node.consortium.client import Consortium

    consortium = Consortium(folder)
    if consortium.change(prefix) is not None:
        raise InvalidConfig(
            f"{prefix}: is a change of the consortium's charter, not a job; compare its code by telephone, and run "
            f"`p2pfl sign {quoted(folder)}`"
        )
    return _arrived_job(consortium, prefix)


def _arrived_job(consortium: "Consortium", prefix: str) -> "JobHandle":
    """Return a job, and wait briefly if its proposal has not arrived. Without a running peer, none can arrive."""
    return consortium.job(prefix, PATIENCE if consortium.peer.is_serving else 0.0)


def _try_to_close_change(folder: Path, prefix: str, verb: Literal["withdraw", "refuse"], reason: str) -> bool:
    """If `prefix` is the id of a change, withdraw or refuse that change and return True. Else return False."""
    from p2pfl.commands.agreeing import close_change
    from p2pfl.node.consortium.client import Consortium

    consortium = Consortium(folder)
    change = consortium.change(prefix)
    if change is not None:
        close_change(consortium.file.home, change, verb, reason)
    return change is not None


@consortium_app.command(epilog="Next: p2pfl jobs. The job runs when all its members have approved.")
def approve(
    folder: Folder,
    job: JobId,
    *,
    dataset: Annotated[
        str | None,
        typer.Option(help="A data set in peer.toml. Default: that of the proposer's name, or the usual one."),
    ] = None,
    id_columns: Annotated[
        list[str] | None, typer.Option("--id", help="For a vertical job: the column that names people. Repeatable.")
    ] = None,
    consent: Annotated[
        list[str] | None, typer.Option(help="Agree to what the job asks explicit consent for. Repeatable.")
    ] = None,
    min_rows: Annotated[int | None, typer.Option(help="For a study: the fewest rows in a cell that is shown.")] = None,
    option: Options = None,
    yes: Yes = False,
) -> None:
    """Show what a job does, check this member's data against it, and approve it.

    On a terminal it asks first. The check runs the job's own task file, if it has one.
    """
    from p2pfl.commands.text.jobs import heading, terms_lines
    from p2pfl.core.settings import settings_from

    handle = _job(folder, job)
    is_interactive = sys.stdin.isatty() and not yes
    say_all([*heading(handle.view()), *terms_lines(handle)])
    if is_interactive:
        typer.confirm(f"check this member's data set {dataset or handle.dataset()}, and approve it?", abort=True)

    def confirm(_: "OwnJob[Any]", checked: "Checked") -> None:
        for line in (*checked.notes, *(f"warning: {line}" for line in checked.warnings)):
            say(line)
        if is_interactive and checked.warnings:
            typer.confirm("approve it all the same?", abort=True)

    from_options = {"id": id_columns, "consent": consent, "min_rows": min_rows}
    given = {key: value for key, value in from_options.items() if value is not None}
    options = settings_from(option or (), "--option") | given
    view = handle.approve(dataset, confirm=confirm, options=options).view()
    # Once all have answered, the job waits only for its proposer, to start it.
    waits_only_for_proposer = view.waits_for == (view.proposer,)
    status = "all have answered" if waits_only_for_proposer else view.status()
    say(f"approved job {handle.id[:8]}; {status}")
    say(datasets_text(view.datasets))
    _warn_if_peer_is_down(handle)


@consortium_app.command(epilog="Next: p2pfl jobs.")
def refuse(folder: Folder, job: JobId, reason: Reason = "") -> None:
    """Refuse a job, for good. If it runs, this member's peer leaves it. Also for a change of the charter."""
    if _try_to_close_change(folder, job, "refuse", reason):
        return
    handle = _job(folder, job).refuse(reason)
    say(f"refused job {handle.id[:8]}")
    _warn_if_peer_is_down(handle)


@consortium_app.command(epilog="Next: p2pfl jobs.")
def withdraw(folder: Folder, job: JobId, reason: Reason = "") -> None:
    """Take this member's proposal or change back, as long as it is not in force."""
    if _try_to_close_change(folder, job, "withdraw", reason):
        return
    handle = _job(folder, job).withdraw(reason)
    say(f"withdrew job {handle.id[:8]}")
    _warn_if_peer_is_down(handle)


@consortium_app.command(epilog="Next: p2pfl jobs.")
def start(folder: Folder, job: JobId) -> None:
    """Start this member's proposal with those who have approved so far, and without those who are silent."""
    handle = _job(folder, job).start()
    say(f"job {handle.id[:8]} starts with {', '.join(handle.view().members)}")
    _warn_if_peer_is_down(handle)

"""The commands for a consortium's jobs: `p2pfl serve | propose | jobs | code`.

A *consortium* is a group of members who have signed a *charter*. One member proposes a *job*, such as a training, and
the others approve or refuse it (`answering.py`). The commands write that into the member's *ledger*, and its *peer*,
the process of `p2pfl serve`, passes it on. A *change* is a draft of the charter's next version; `jobs` shows these too.

This file only reads options and prints; `p2pfl.node.consortium` does the work. Functions import what they need
themselves, so that the command line starts quickly.
"""

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from p2pfl.commands.common import (
    AsJson,
    Changes,
    EpsilonOption,
    MemberFolder,
    ParameterOptions,
    TopologyOption,
    emit,
    say,
)
from p2pfl.commands.consent import ask
from p2pfl.commands.job_common import (
    DatasetName,
    Folder,
    Invited,
    JobId,
    JobNote,
    MinMembers,
    Options,
    arrived_job,
    say_all,
    show_proposed,
)
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.imports import without_collection
from p2pfl.core.text import quoted

if TYPE_CHECKING:
    from p2pfl.node.charter.change_record import Change
    from p2pfl.node.consortium.client import Consortium, JobHandle
    from p2pfl.node.jobs.kind import Checked, OwnJob

consortium_app = typer.Typer()


@consortium_app.command(epilog="Next: p2pfl propose, or p2pfl jobs.")
def serve(
    folder: MemberFolder = Path(),
    quiet: Annotated[bool, typer.Option("--quiet", help="Print only the log. For service managers.")] = False,
    page: Annotated[bool, typer.Option("--page", help="Also serve the web UI; see p2pfl page.")] = False,
    page_port: Annotated[
        int | None, typer.Option(min=1, max=65535, help="Its port on 127.0.0.1. Default: the last, or a free one.")
    ] = None,
) -> None:
    """Stay up: keep the links to the other members and the ledger, and run each job that this member approves.

    If the charter has its own training, that runs too. Ctrl-C or SIGTERM stops the jobs after any sum that they have
    joined, a second one at once. They go on after the next start.
    """
    from p2pfl.node.server import serve as run

    tell = (lambda _: None) if quiet else typer.echo
    services = []
    if page:
        from p2pfl.web.process import keep_page

        services.append(partial(keep_page, page_port, tell))
    elif page_port is not None:
        raise InvalidConfig("--page-port applies only with --page; add that")
    run(folder, tell, services)


@consortium_app.command(epilog="Next: the invited members run p2pfl jobs, then p2pfl approve or p2pfl refuse.")
def propose(
    folder: Folder,
    file: Annotated[Path | None, typer.Argument(metavar="[FILE]", help="A TOML file of job settings.")] = None,
    *,
    like: Annotated[
        str | None,
        typer.Option(
            metavar="JOB|TRIAL",
            help="The folder of a trial of p2pfl run, or an earlier job's id. The new job gets its settings, except "
            "those that other options change. A series that a change of the charter has ended is proposed as a series.",
        ),
    ] = None,
    survey: Annotated[
        bool,
        typer.Option(
            "--survey",
            help="With --like TRIAL: train nothing, but find the classes and categories of all members, for the next "
            "trial. Nobody learns whose they are.",
        ),
    ] = False,
    send_script: Annotated[
        bool | None,
        typer.Option(
            "--send-script/--no-send-script",
            help="Send the code that the trial of --like has run, for each member to read and approve. Default: only "
            "the script that an earlier job has carried.",
        ),
    ] = None,
    script_from: Annotated[
        Path | None,
        typer.Option(metavar="TRIAL", help="With --continue or --like JOB: send the code of this newer trial."),
    ] = None,
    with_files: Annotated[
        list[Path] | None,
        typer.Option(
            "--with", metavar="PATH", help="Send this file or folder too, such as a configuration. Repeatable."
        ),
    ] = None,
    own_files: Annotated[
        list[Path] | None,
        typer.Option(
            "--own", metavar="PATH", help="Do not send this file or folder: each site has its own. Repeatable."
        ),
    ] = None,
    send_arguments: Annotated[
        bool, typer.Option("--send-arguments", help="Also show the others the arguments of the script in its trial.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Send the script's files without asking.")] = False,
    rounds: Annotated[
        int | None,
        typer.Option(
            min=0, help="The number of rounds. With 0, scripts only evaluate the model of --continue or --start."
        ),
    ] = None,
    topology: TopologyOption = None,
    epsilon: EpsilonOption = None,
    parameters: ParameterOptions = None,
    weighted: Annotated[
        int | None,
        typer.Option(
            min=0,
            metavar="MAX",
            help="Weight members by their numbers of training examples. MAX is the most that any member has. This "
            "reveals the numbers, and hides a large member's update poorly. Default for a new job: 0, equal "
            "weights.",
        ),
    ] = None,
    share_metrics: Annotated[
        bool | None,
        typer.Option(
            "--share-metrics/--no-share-metrics",
            help="Let all members learn a script's metrics over all their examples. Default: as in the trial or job.",
        ),
    ] = None,
    changes: Changes = None,
    start: Annotated[
        Path | None,
        typer.Option(
            help="A file of initial weights, as p2pfl.save_model writes it. Without a task, each member trains with "
            "its own script."
        ),
    ] = None,
    base_by_hash: Annotated[
        bool,
        typer.Option(
            "--base-by-hash",
            help="Send only hashes of a script's large frozen tensors. Each member loads that base itself. A model of "
            "over 4 GiB is always proposed so.",
        ),
    ] = False,
    continues: Annotated[
        str | None,
        typer.Option(
            "--continue",
            metavar="JOB",
            help="Begin with the model of this finished training job, and keep its settings, dataset, title and note.",
        ),
    ] = None,
    unfinished: Annotated[
        bool,
        typer.Option(
            "--unfinished", help="With --continue: take the last average of a job that failed, or that you left."
        ),
    ] = False,
    member: Invited = None,
    min_members: MinMembers = None,
    title: Annotated[str | None, typer.Option(help="The job's name in lists.")] = None,
    note: JobNote = None,
    dataset: DatasetName = None,
    target: Annotated[
        str | None,
        typer.Option(help="The column to predict in a table. p2pfl builds the model, so nobody needs a script."),
    ] = None,
    columns: Annotated[
        list[str] | None,
        typer.Option("--columns", "--column", help="The table's input columns, such as age,income. Default: all."),
    ] = None,
    task: Annotated[
        str | None, typer.Option(help="A built-in task, a version of it such as tabular@2, or file.py:ClassName.")
    ] = None,
    contributions: Annotated[
        bool,
        typer.Option(
            "--contributions",
            help="Estimate how much each member's table has contributed. To divide a fee by that, add --set "
            "contributions.fee=100.",
        ),
    ] = False,
    option: Options = None,
    wait: Annotated[bool, typer.Option("--wait", help="Wait for the job's end, and print its result.")] = False,
    as_json: AsJson = False,
) -> None:
    """Propose a job to the other members. That also counts as your approval.

    For a script, run a trial with p2pfl run, and give its folder to --like. The job has the trial's settings and
    initial weights, and with --send-script also its code. For a table, give --target.
    """
    with without_collection():
        from p2pfl.commands.text.jobs import comparison_json, result_lines, series_json
        from p2pfl.commands.text.series import series_table
        from p2pfl.core.settings import merged, settings_from
        from p2pfl.core.terms.series import grid_from
        from p2pfl.node.consortium.client import Consortium

    column_names = None
    if columns is not None:
        column_names = [name.strip() for each in columns for name in each.split(",") if name.strip()]
    if task is not None and file is not None and ":" in task:
        # `--task file.py:ClassName` is relative to the current folder, but paths in settings are relative to `file`.
        task = str(Path(task).absolute())
    if topology is not None and file is not None and Path(topology).is_file():
        topology = str(Path(topology).absolute())
    from_options: dict[str, Any] = {
        "target": target,
        "columns": column_names,
        "task": None if task is None else {"source": task},
        "training": None if rounds is None else {"rounds": rounds},
        "start": None if start is None else str(start.absolute()),
        "base_by_hash": base_by_hash or None,
        "weighted": weighted,
        "topology": topology,
        "epsilon": epsilon,
        "share_metrics": share_metrics,
        "parameters": grid_from(parameters) if parameters else None,
        "contributions": {} if contributions else None,
    }
    given = {key: value for key, value in from_options.items() if value is not None}
    from_set = settings_from(changes or ())  # These are the values of `--set`, not changes of the charter.
    settings = merged(given, from_set)
    tell = _say_on_stderr if as_json else say
    must_ask = _must_ask(script_from, send_script=send_script, yes=yes, as_json=as_json)
    with without_collection():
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
            confirm=partial(_confirm, tell, must_ask=must_ask),
            settings=settings,
            like=like,
            survey=survey,
            unfinished=unfinished,
            send_script=script_from or send_script,
            with_files=with_files or (),
            own_files=own_files or (),
            send_arguments=send_arguments,
        )
        _show(job, tell, as_json=as_json)
    if wait and len(series := job.series()) > 1:
        for each in series:
            each.wait(tell=tell)
        for line in series_table(job.series_results()):
            tell(line)
        if not any(each.result for each in series):
            job.finished()
    elif wait:
        job.wait(tell=tell).finished()
        if not as_json:
            for line in result_lines(job):
                say(line)
    if as_json:
        results = {
            "comparison": comparison_json(job),
            "shared_metrics": job.shared_metrics(),
            "series": series_json(job),
        }
        emit(job.view().to_json() | {"judgment": job.judgment().to_json()} | results)


def _must_ask(script_from: Path | None, *, send_script: bool | None, yes: bool, as_json: bool) -> bool:
    """Return whether the proposer has yet to confirm a script's files."""
    if script_from is not None and send_script is False:
        raise InvalidConfig("--script-from sends a script; remove it, or --no-send-script")
    must_ask = bool(script_from or send_script) and not yes
    if must_ask and as_json:
        raise InvalidConfig("with --json, nobody can confirm the script's files; add --yes")
    return must_ask


def _confirm(tell: Callable[[str], None], job: "OwnJob[Any]", checked: "Checked", *, must_ask: bool) -> None:
    """Show the check of the data. Let `p2pfl run --follow` start the script, since a proposal is an approval."""
    from p2pfl.node.consortium.client import confirm_without_asking
    from p2pfl.node.consortium.followed_commands import allow_for_draft, followed_command

    confirm_without_asking(tell)(job, checked)
    ask("send these files?", yes=not must_ask)
    allow_for_draft(job, followed_command(job.home, job.charter, job.dataset.name))


def _show(job: "JobHandle", tell: Callable[[str], None], *, as_json: bool) -> None:
    """Show a proposed job, and how its script starts."""
    from p2pfl.commands.text.jobs import command_lines
    from p2pfl.node.consortium.job_folder import JobFolder

    command = JobFolder.of(job.consortium.file.home, job.id).command
    if not as_json:
        show_proposed(job)
    for line in command_lines(job, command):
        tell(line)


def _say_on_stderr(line: str) -> None:
    """Print a line on stderr, so that stdout has results only."""
    from p2pfl.core.text import printable

    typer.echo(printable(line), err=True)


@consortium_app.command(epilog="Next: p2pfl approve or p2pfl refuse, for a job that waits for you.")
def jobs(
    folder: MemberFolder = Path(),
    job: Annotated[str | None, typer.Argument(metavar="[JOB]", help="Show this job: its id, or its beginning.")] = None,
    every: Annotated[
        bool, typer.Option("--all", help="List each job of a series, and more than 20 ended ones.")
    ] = False,
    wait: Annotated[
        bool,
        typer.Option(
            "--wait",
            help="Wait for the end of JOB, or of the only open job, and show each round; after training on a table, "
            "also for the comparison with local-only training. Fails unless the job is done.",
        ),
    ] = False,
    as_json: AsJson = False,
) -> None:
    """List the jobs, first those that wait for you; or show what one job does, and whom it waits for.

    Reads only the member's folder, and never runs a job's code.
    """
    from p2pfl.commands.text.jobs import describe_job, job_json, list_jobs
    from p2pfl.node.consortium.client import Consortium

    consortium = Consortium(folder)
    if job is None and wait:
        job = _only_open_job(consortium)
    if job is None:
        if as_json:
            _emit_job_list(consortium)
        else:
            say_all(list_jobs(consortium, every=every))
        return
    if (change := consortium.change(job)) is not None:
        _show_change(consortium, change, as_json=as_json)
        return
    handle = arrived_job(consortium, job)
    if wait:
        handle.wait(tell=_say_on_stderr)
    if as_json:
        emit(job_json(handle))
    else:
        say_all(describe_job(handle, with_terms=not wait))
    if wait and handle.view().state != "done":
        raise typer.Exit(1)


@consortium_app.command(epilog="Next: p2pfl approve, or p2pfl refuse.")
def code(
    folder: Folder,
    job: JobId,
    *,
    whole: Annotated[bool, typer.Option("--all", help="Show all lines, also those that you have approved.")] = False,
    against: Annotated[
        Path | None,
        typer.Option(metavar="FOLDER", help="Show only what differs from this checkout, which you trust."),
    ] = None,
    out: Annotated[
        Path | None, typer.Option("--out", metavar="FOLDER", help="Write the files into this new folder instead.")
    ] = None,
) -> None:
    """Show the script that a job carries, or what differs from the last one that you approved from its proposer.

    Nothing of it is run. A character that is invisible or reorders text is shown by its code point.
    """
    from p2pfl.commands.text.code import code_lines
    from p2pfl.node.consortium.client import Consortium

    if against is not None and (whole or out is not None):
        raise InvalidConfig("--against shows only differences; remove it, or --all and --out")
    handle = arrived_job(Consortium(folder), job)
    if (carried := handle.code()) is None:
        raise InvalidConfig(f"job {handle.id[:8]} carries no script; p2pfl jobs names any other code that it has")
    if out is None:
        say_all(code_lines(carried, whole=whole, against=against))
    else:
        carried.write(out)
        say(f"wrote the files into {quoted(out)}; the job starts python {carried.script.start}")


def _only_open_job(consortium: "Consortium") -> str:
    """Return the id of this member's only open job; if none is open, of the only one that is yet to be compared."""
    from p2pfl.node.consortium.job_folder import JobFolder
    from p2pfl.node.disk.due_comparison import is_pending

    own = [view for view in consortium.views() if view.state.is_open and consortium.name in view.approved]
    if not own:
        home = consortium.file.home
        done = [view for view in consortium.views() if view.result is not None]
        own = [view for view in done if is_pending(JobFolder.of(home, view.id).path)]
    if len(own) != 1:
        raise InvalidConfig("--wait needs a job; name its id after the folder")
    return own[0].id


def _emit_job_list(consortium: "Consortium") -> None:
    """Print all jobs and changes as JSON, a job on each line. `emit` would indent, which takes ten times as long."""
    from p2pfl.commands.text.jobs import change_json

    rows = ",".join(f"\n {json.dumps(view.to_json())}" for view in consortium.views())
    changes = json.dumps([change_json(change) for change in consortium.changes()])
    typer.echo(f'{{"member": {json.dumps(consortium.name)}, "changes": {changes}, "jobs": [{rows}\n]}}')


def _show_change(consortium: "Consortium", change: "Change", *, as_json: bool) -> None:
    from p2pfl.commands.text.change import change_line, describe_change
    from p2pfl.commands.text.jobs import change_json

    if as_json:
        emit(change_json(change))
        return
    say_all([change_line(change), *describe_change(consortium.file.charter, change)])
    if change.state == "open":
        say(f"next: p2pfl sign {quoted(consortium.file.home.path)}, or p2pfl refuse with its id")

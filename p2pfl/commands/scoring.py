"""The commands for a trained model in daily use: `p2pfl score` serves it over HTTP, and `p2pfl monitor` detects drift.

An *applicant* is a row to score. A model may come from a *vertical* job, in which members have different columns about
the same people. One member then scores, and asks the others, its *partners*, for their parts of each score. A partner
*answers from* its own table. If it is too slow, the member scores *alone*, with its own columns only.
"""

from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pfl.commands.common import MemberFolder, RunFolder, emit, say
from p2pfl.commands.job_models import ChosenJob, chosen_job
from p2pfl.commands.results import Best, ChosenMember, Finetuned, Unfinished
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import printable

if TYPE_CHECKING:
    from p2pfl.vertical.job.drift import Drift

scoring_app = typer.Typer()


@scoring_app.command(epilog="Next: POST an applicant as JSON to /score, with the header Authorization: Bearer TOKEN.")
def score(
    run: RunFolder,
    job: ChosenJob = None,
    member: ChosenMember = None,
    *,
    port: Annotated[int, typer.Option(min=0, max=65535, help="Listen at this port; 0 takes a free one.")] = 8400,
    host: Annotated[str, typer.Option(help="Listen at this IP address. Others need --certificate.")] = "127.0.0.1",
    certificate: Annotated[Path | None, typer.Option(help="Speak HTTPS with the certificate in this PEM file.")] = None,
    key: Annotated[Path | None, typer.Option(help="The PEM file with the certificate's private key.")] = None,
    plain_http: Annotated[
        bool, typer.Option("--plain-http", help="Allow another --host without HTTPS, as behind a proxy.")
    ] = False,
    token_file: Annotated[
        Path | None, typer.Option(help="The clients' token; it is made if need be. Default: score.token in RUN.")
    ] = None,
    deadline: Annotated[
        float, typer.Option(min=0.001, max=60, metavar="SECONDS", help="Score alone if a partner takes longer.")
    ] = 2.0,
    cutoff: Annotated[str | None, typer.Option(help="From which probability the label is the second class.")] = None,
    max_rows: Annotated[int, typer.Option(min=1, max=100_000, help="The most applicants in one request.")] = 1000,
    rate: Annotated[int, typer.Option(min=1, max=10**9, help="The most applicants in a second.")] = 1000,
    finetuned: Finetuned = False,
    unfinished: Unfinished = False,
    best: Best = False,
) -> None:
    """Answer HTTP requests with the scores of a table's model, for one applicant or a batch, until it is stopped.

    The scores are those of p2pfl predict. /openapi.json describes the service; /health and /metrics are for monitors.
    """
    import trio

    from p2pfl.models.opening import open_for_use
    from p2pfl.web.scoring import server
    from p2pfl.web.scoring.limits import Limits
    from p2pfl.web.scoring.row_model import row_model_of
    from p2pfl.web.scoring.service import Service
    from p2pfl.web.scoring.token import TOKEN_FILE, token_in

    warn = partial(typer.echo, err=True)
    opened = open_for_use(
        run, chosen_job(run, job), member, warn, finetuned=finetuned, unfinished=unfinished, best=best
    )
    model = row_model_of(opened, cutoff)
    endpoint = server.Endpoint(host, port, certificate, key, plain_http)
    with endpoint.listen() as listener:
        folder = run if run.is_dir() else run.parent
        token_file = token_file or folder / TOKEN_FILE
        service = Service(model, token_in(token_file), Limits(max_rows, rate, deadline))
        # Only a vertical model has a `scorer`, and its `asker` holds the connections to the partners.
        asker = None if model.scorer is None else model.scorer.asker
        if asker is not None:
            server.warm_up(asker)
        _log(f"an applicant has: {', '.join(model.fields)}")
        _log(f"the token is in {token_file}")
        _log(f"scoring at {endpoint.url_of(listener)}/score")
        trio.run(server.run, service, asker, endpoint, listener, _log)


@scoring_app.command(epilog="Next: correct the table or the clients, or train again.")
def monitor(
    folder: MemberFolder = Path(),
    data: Annotated[Path | None, typer.Argument(metavar="[FILE]", help="Compare this table instead.")] = None,
    *,
    job: Annotated[str, typer.Option(help="A vertical job that has left a model, from p2pfl jobs.")],
    days: Annotated[int, typer.Option(min=1, max=36500, help="Compare the rows scored in so many days.")] = 30,
    accept: Annotated[
        bool, typer.Option("--accept", help="The member's table is right as it is now: a partner answers from it.")
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print the result as JSON.")] = False,
) -> None:
    """Compare the rows that this member scores, or as a partner answers from, with a vertical job's training data.

    It prints each column's population stability index (PSI). Nothing is sent.
    """
    from p2pfl.node.consortium.client import Consortium
    from p2pfl.node.jobs.kind import Family, family_of
    from p2pfl.vertical.job.drift import accept_table, drift_of

    handle = Consortium(folder).job(job)
    if family_of(handle.kind) is not Family.VERTICAL:
        raise InvalidConfig(f"job {handle.id[:8]} is of the kind {handle.kind}; this command needs a vertical job")
    if accept and data is not None:
        raise InvalidConfig("--accept is about the table that peer.toml names; leave FILE out")
    finished = handle.finished()
    if accept:
        accept_table(finished)
    drift = drift_of(finished, data, days)
    if as_json:
        emit(asdict(drift))
    else:
        _show_drift(drift)


def _show_drift(drift: "Drift") -> None:
    from p2pfl.vertical.inference.monitoring import MIN_ROWS

    say(printable(f"{drift.rows:,} {drift.source}, against the training:"))
    for each in drift.columns:
        line = f"  PSI {each.psi:6.3f}  {printable(each.column)}"
        say(f"{line}: has shifted" if each.has_shifted else line)
    if drift.misfit:  # A partner's table has changed so much that it has stopped answering.
        say(printable(f"this member does not answer from this table: {drift.misfit}"))
        say("correct it; or if it is right, and in the units of the training, add --accept")
    elif drift.rows < MIN_ROWS:
        say(f"fewer than {MIN_ROWS} rows are not judged")


def _log(line: str) -> None:
    typer.echo(printable(line), err=True)

"""The commands `p2pfl ledger`, for a member's operator, and `p2pfl verify`, for an auditor.

The *ledger* is the consortium's signed record of all decisions about jobs; each member has a copy. A *passport* is the
part of it about one finished job. A member exports either to a file, which it signs ("seals") for the auditor.
"""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pfl.commands.answering import Yes
from p2pfl.commands.common import AsJson, MemberFolder, emit, say
from p2pfl.commands.consent import ask
from p2pfl.commands.job_common import say_all
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import counted, quoted

if TYPE_CHECKING:
    from p2pfl.node.consortium.client import Consortium

ledger_app = typer.Typer()


@ledger_app.command(epilog="Next: an auditor runs p2pfl verify FILE, on the file of --output.")
def ledger(
    folder: MemberFolder = Path(),
    *,
    output: Annotated[
        Path | None, typer.Option("--output", "-o", help="Write it to this file, sealed, for an auditor.")
    ] = None,
    job: Annotated[
        str | None, typer.Option(help="Only this job's entries. With --output: its signed provenance record.")
    ] = None,
    confirm: Annotated[
        bool, typer.Option("--confirm", help="After a restored backup: let this member sign and run jobs again.")
    ] = False,
    yes: Yes = False,
    as_json: AsJson = False,
) -> None:
    """Show the ledger: who proposed, approved, refused, signed and ended which job. It holds no data."""
    from p2pfl.node.consortium.client import Consortium

    consortium = Consortium(folder)
    modes = [confirm, as_json, output is not None]
    if modes.count(True) > 1 or (confirm and job is not None):
        raise InvalidConfig("--confirm, --json and --output do not go together; choose one")
    if confirm:
        _confirm_restored_folder(consortium, yes=yes)
    elif output is not None:
        written = consortium.export_ledger(output) if job is None else consortium.job(job).passport(output)
        say(f"{written}: {'the ledger' if job is None else 'the passport'}, sealed by {consortium.name}")
        say(f"next: the auditor runs p2pfl verify {quoted(written)}")
    else:
        _show_entries(consortium, job, as_json=as_json)


def _show_entries(consortium: "Consortium", job: str | None, *, as_json: bool) -> None:
    """Print the entries of the whole ledger, or of the job whose id begins with `job`."""
    import json

    from p2pfl.commands.text.ledger import entry_lines

    file = consortium.file
    entries = file.ledger.entries if job is None else file.find(job).entries
    if as_json:
        people = file.people()
        rows = (
            json.dumps({"id": entry.id, **entry.body.model_dump(mode="json"), "person": people.get(entry.id)})
            for entry in entries
        )
        typer.echo('{"entries": [\n' + ",\n".join(rows) + "\n]}")
    else:
        say_all(entry_lines(file, entries))


def _confirm_restored_folder(consortium: "Consortium", *, yes: bool) -> None:
    """Let a member whose folder was restored from a backup sign and run jobs again, after telling the risks.

    The backup lacks the ledger's latest entries, so the member may have forgotten jobs that it took part in. Its peer
    fetches those entries from the other members, and does no job until the operator confirms here.
    """
    from p2pfl.node.charter.moves import advice_to_find
    from p2pfl.node.disk.page_access import Access

    file = consortium.file
    fetched_from = consortium.peer.fetched
    if not file.is_restored:
        say("this folder does not seem restored, so there is nothing to confirm")
        return
    incomplete = sorted({*consortium.members} - {consortium.name, *fetched_from})
    say(f"the peer has fetched the entries of: {', '.join(fetched_from) or 'nobody'}")
    if not fetched_from:
        say(advice_to_find(file.home))
    if incomplete:
        say(f"entries may be missing from: {', '.join(incomplete)}")
        say("until they have arrived, a privacy budget can show too little as spent")
    say("a job that only silent or dishonest members know of stays unknown: it is not charged to any privacy budget")
    for job in file.doubtful_jobs():
        say(f"job {job.id[:8]} will end as failed, and counts as run: it is signed, and may have run after the backup")
    if file.ledger.present in file.doubtful_trainings():
        say("the charter's own training has DP and could repeat rounds, so it ends here; p2pfl change drafts a new one")
    access = Access(file.home.path)  # who may log in to this member's web page
    if access.folder.exists():
        say("all access to the web UI will end, since the backup may predate a revocation; p2pfl page gives it anew")
    for person in access.people():
        say(f"{person.name} will lose the roles: {', '.join(person.roles)}")
    ask("sign and run jobs again?", yes=yes)
    access.remove_everybody()  # first, because the page opens as soon as the folder is confirmed
    file.confirm()
    say(f"confirmed, with {counted(len(file.ledger.entries), 'line')} in the ledger")


@ledger_app.command(epilog="Next: ask a member for the fingerprint that it prints, and compare.")
def verify(
    file: Annotated[Path, typer.Argument(help="A file of p2pfl ledger --output, or of p2pfl export --passport.")],
    model: Annotated[
        Path | None, typer.Option(help="The model that the provenance record is for. Default: the file beside it.")
    ] = None,
    code: Annotated[
        list[str] | None,
        typer.Option(help="The charter's fingerprint, as a member gave it; fails if it differs. Repeatable."),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Check every hash, signature and rule of a ledger or a model's provenance record, offline and without a folder.

    The exit code is 1 if a byte has been changed, or a rule broken.
    """
    from p2pfl.commands.text.ledger import audit_lines
    from p2pfl.node.consortium.audit import audit

    report = audit(file, model, code or ())
    if as_json:
        summary = None if report.summary is None else report.summary._asdict()
        judgment = None if report.judgment is None else report.judgment.to_json()
        values = {key: value for key, value in vars(report).items() if key != "facts"}
        emit({"verified": not report.findings, **values, "summary": summary, "judgment": judgment})
    else:
        say_all(audit_lines(report))
    if report.findings:
        raise typer.Exit(1)

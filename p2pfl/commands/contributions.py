"""`p2pfl contributions`: what each member of a training has given, and what it gets or pays."""

from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pfl.commands.common import AsJson, emit, say
from p2pfl.commands.consortium import say_all
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import quoted

if TYPE_CHECKING:
    from p2pfl.node.jobs.training.contributions.statement import Part, Statement

contributions_app = typer.Typer()


@contributions_app.command(epilog="Next: for an auditor, add --output DIR. The auditor runs it with --check DIR.")
def contributions(
    words: Annotated[
        list[str] | None,
        typer.Argument(metavar="[FOLDER] JOB", help="This member's folder, unless you are in it, and the job's id."),
    ] = None,
    *,
    output: Annotated[
        Path | None, typer.Option("--output", "--out", "-o", help="Write what an auditor needs into this new folder.")
    ] = None,
    check: Annotated[Path | None, typer.Option(help="As an auditor: compute the value in such a folder again.")] = None,
    as_json: AsJson = False,
) -> None:
    """Show each member's value, cost and payment in a training with contributions, and this member's benefit.

    The payments follow the fees in the job's terms, and add up to zero. No money moves.
    """
    from p2pfl.node.consortium.client import Consortium

    if check is not None:
        if words or output is not None:
            raise InvalidConfig("--check needs only its folder; leave out the job and --output")
        _check(check, as_json=as_json)
        return
    words = words or []
    names_only_folder = len(words) == 1 and Path(words[0]).is_dir()
    if len(words) not in (1, 2) or names_only_folder:
        raise InvalidConfig("name the member's folder and the job: p2pfl contributions FOLDER JOB")
    folder, job_id = words if len(words) == 2 else (".", words[0])
    job = Consortium(folder).job(job_id)
    if output is not None:
        from p2pfl.report.contribution_audit import write_evidence

        write_evidence(job, output)
    if as_json:
        emit(asdict(job.contributions()))
    elif output is None:
        say_all(statement_lines(job.contributions()))
    else:
        say(f"{output}: has the model that this member trained alone, without noise; give it only to your auditor")
        say(f"next: the auditor runs p2pfl contributions --check {quoted(output)}")


def _check(folder: Path, *, as_json: bool) -> None:
    from p2pfl.report.contribution_audit import check_evidence

    evidence = check_evidence(folder)
    if as_json:
        emit({"verified": True, **asdict(evidence)})
        return
    say(f"{evidence.member}'s value {evidence.value:.4f} follows from the model that it named before the sum")
    say(f"the same hashes and sums are signed by {', '.join(evidence.witnesses)}")
    say_all(
        [f"ask another member whether version {number} has the code {code}" for number, code in evidence.codes.items()]
    )
    say("verified")


def _cells(part: "Part") -> list[str]:
    return [
        "-" if part.value is None else f"{part.value:.3f}",
        str(part.rounds),
        f"{100 * part.share:.1f} %",
        f"{part.cost:,.2f}",
        f"{part.fee:,.2f}",
        f"{part.payment:+,.2f}",
        "-" if part.sent_bytes is None else f"{part.sent_bytes / 1e6:.3g} MB",
        "-" if part.processor_seconds is None else f"{part.processor_seconds:.3g} s",
    ]


def statement_lines(statement: "Statement") -> list[str]:
    """Return a statement for a terminal."""
    rows = [["member", "value", "rounds", "share", "cost", "fee", "payment", "sent", "processor"]]
    rows += [[name, *_cells(part)] for name, part in statement.members.items()]
    first, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
    table = ["  ".join([name.ljust(first), *map(str.rjust, cells, widths)]) for name, *cells in rows]
    lines = [*table, "a member receives a positive payment, and pays a negative one"] if statement.members else []
    if statement.benefit is not None:
        both = f"{statement.together:.4f} together, {statement.alone:.4f} alone"
        lines.append(f"your benefit, which only you see: {statement.benefit:+.4f} {statement.metric} ({both})")
    return [*lines, *(f"warning: {each}" for each in statement.warnings), *(f"- {each}" for each in statement.limits)]

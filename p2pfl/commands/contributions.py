"""`p2pfl contributions`: what each member of a training has given, and what it gets or pays.

Each member pays a *fee* into a pool. The pool first covers each member's *cost*, a price for each of its rounds. The
rest is divided by *shares*, which follow from each member's *value*: how good a model its data gives alone. A member
reports its value itself, so the command can also write the evidence for an auditor, and check such evidence.
"""

from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pfl.commands.common import AsJson, emit, say
from p2pfl.commands.job_common import say_all
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import quoted, table_lines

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
        Path | None, typer.Option("--output", "-o", help="Write what an auditor needs into this new folder.")
    ] = None,
    check: Annotated[Path | None, typer.Option(help="As an auditor: compute the value in such a folder again.")] = None,
    as_json: AsJson = False,
) -> None:
    """Show each member's value, cost and payment in a training job with contributions, and this member's benefit.

    The payments follow the fees in the job configuration, and add up to zero. No money moves.
    """
    from p2pfl.node.consortium.client import Consortium

    if check is not None:
        if words or output is not None:
            raise InvalidConfig("--check needs only its folder; leave out the job and --output")
        _check(check, as_json=as_json)
        return
    folder, job_id = _folder_and_job(words or [])
    job = Consortium(folder).job(job_id)
    if output is not None:
        from p2pfl.studies.job.contribution_audit import write_evidence

        write_evidence(job, output)
    if as_json:
        emit(asdict(job.contributions()))
    elif output is None:
        say_all(statement_lines(job.contributions()))
    else:
        say(f"{output}: has this member's local-only model, without DP; give it only to your auditor")
        say(f"next: the auditor runs p2pfl contributions --check {quoted(output)}")


def _folder_and_job(words: list[str]) -> tuple[str, str]:
    """Return the member's folder and the job's id, given the arguments `[FOLDER] JOB`."""
    match words:
        case [folder, job_id]:
            return folder, job_id
        case [job_id] if not Path(job_id).is_dir():
            return ".", job_id
    raise InvalidConfig("name the member's folder and the job: p2pfl contributions FOLDER JOB")


def _check(folder: Path, *, as_json: bool) -> None:
    """As an auditor, compute a member's value again from the folder that `--output` wrote, and print the result."""
    from p2pfl.studies.job.contribution_audit import check_evidence

    evidence = check_evidence(folder)
    if as_json:
        emit({"verified": True, **asdict(evidence)})
        return
    say(f"{evidence.member}'s value {evidence.value:.4f} follows from the model that it named before the sum")
    say(f"the same hashes and sums are signed by {', '.join(evidence.witnesses)}")
    # The folder cannot show that its members are the real ones. So the auditor must confirm the consortium's codes.
    say_all(
        [
            f"ask another member whether version {number} has the fingerprint {code}"
            for number, code in evidence.codes.items()
        ]
    )
    say("verified")


def statement_lines(statement: "Statement") -> list[str]:
    """Return the lines to print: a table with a row for each member, this member's benefit, and caveats."""
    lines = []
    if statement.members:
        header = ["member", "value", "rounds", "share", "cost", "fee", "payment", "sent", "processor"]
        rows = [[name, *_cells(part)] for name, part in statement.members.items()]
        lines += table_lines([header, *rows], right=range(1, len(header)))
        lines.append("a member receives a positive payment, and pays a negative one")
    if statement.benefit is not None:  # how much better the common model is than the one this member trained alone
        both = f"{statement.together:.4f} together, {statement.alone:.4f} alone"
        lines.append(f"your benefit, which only you see: {statement.benefit:+.4f} {statement.metric} ({both})")
    lines += [f"warning: {warning}" for warning in statement.warnings]
    lines += [f"- {limit}" for limit in statement.limits]
    return lines


def _cells(part: "Part") -> list[str]:
    """Return the figures of one member's row, in the order of the header."""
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

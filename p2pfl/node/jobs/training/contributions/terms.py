"""What `[contributions]` adds to a training job: its summary, its checks, and the figures of its result.

The basis has sums of the products of each pair of columns, over the held-out rows. These reveal more than training
does, hence the checks.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from itertools import accumulate
from pathlib import Path

from p2pfl.core.charter import Charter
from p2pfl.core.contribution_terms import ContributionTerms, cost_of_rounds, hundredths
from p2pfl.core.errors import HOW_MANY, InvalidConfig
from p2pfl.core.trace import RoundEnded
from p2pfl.node.disk.store import sha256_of
from p2pfl.node.disk.tracefile import MAX_BYTES, TraceReader
from p2pfl.node.jobs.kind import Fact, OwnJob, Result, data_valuation
from p2pfl.node.jobs.training.contributions.record import BASIS_FILE, FOLDER, note, read_record
from p2pfl.node.jobs.training.participation import participation_in

MAX_MEMBERS = 64

MAX_WIDTH = 256
"""The most inputs and classes. With `MAX_TESTS`, it keeps a masked sum below its largest size."""
MAX_TESTS = 1 << 23
"""The most private tests of whether a sum has too few rows to be shown; see `_verify_size`."""
_TRACE_BYTES_PER_ROUND = 64_000  # A round's last event takes about 1,100 bytes among `MAX_MEMBERS`.


def contribution_facts(charter: Charter) -> Iterator[Fact]:
    """Yield what contributions add to the facts that a person reads before approving a training."""
    terms = charter.contributions
    if terms is None:
        return
    yield Fact("sends", "further sums", "for contributions, sums over your held-out rows under secure aggregation")
    moments = (
        "others learn the exact means and covariances of all members' held-out rows, by class; sums over fewer than "
        f"{terms.min_rows} rows of others are left out, but differences can show them"
    )
    yield Fact("others_learn", "held-out rows", moments)
    value = "HOW GOOD YOUR DATA IS, as one number that the whole consortium sees, with your rounds, bytes and CPU time"
    yield Fact("others_learn", "your rating", value)
    fees = terms.fees_of(charter.names())
    if any(fees.values()):
        listed = ", ".join(f"{name} {fee:,.2f}" for name, fee in fees.items())
        payment = f"fees: {listed}; each round in a sum earns {terms.price:g}, and the rest is divided by shares"
        yield Fact("members", "payment", payment)


def verify(job: OwnJob[Charter], terms: ContributionTerms) -> None:
    """Check that contributions can be computed for any members with which the job may run.

    Raises:
        InvalidConfig: contributions cannot be computed for these terms, or the fees may not cover the costs.
    """
    data_valuation()  # Without the add-on, refuse now and not after all have signed.
    charter = job.charter
    names = charter.names()
    colluders = max(1, charter.averaging.colluders)
    fewest = colluders + 2  # Colluders can subtract their own parts of a sum, so two other members must remain in it.
    if len(names) > MAX_MEMBERS:
        raise InvalidConfig(
            f"contributions allow at most {MAX_MEMBERS} members; invite fewer, or propose it without contributions",
            settings=("members",),
        )
    if job.min_members < fewest:
        raise InvalidConfig(
            f"contributions need {fewest} to {MAX_MEMBERS} members; with fewer, each learns the others' sums",
            settings=HOW_MANY,
        )
    if job.continues is not None:
        raise InvalidConfig("contributions do not apply with --continue: all members would begin with a good model")
    _verify_size(charter, terms)
    if terms.min_rows < (floor := job.dataset.limits.min_rows):
        raise InvalidConfig(
            f"the dataset {job.dataset.name} needs contributions.min_rows = {floor}; propose it so",
            settings=("dataset",),
        )
    if strangers := terms.fees.keys() - {*names}:
        raise InvalidConfig(f"contributions.fees: {min(strangers)} is not invited; the invited are {', '.join(names)}")
    _verify_fees_cover_costs(job, terms)


def _verify_size(charter: Charter, terms: ContributionTerms) -> None:
    """Check that the table has few enough columns for a sum over each pair of them."""
    from p2pfl.tables.input_layout import InputLayout  # noqa: PLC0415 - a standing peer reads no tables

    table = charter.task.table
    if table is None:
        return
    target_columns = len(table.target.classes) if table.target.classes else 2  # for a number: a 1, and the target
    width = InputLayout.of(table).width + target_columns
    pairs = width * (width + 1) // 2
    # Before a sum is shown, each member tests privately that it does not rest on 1 to min_rows - 1 rows of the others.
    tests = pairs * len(charter.names()) * (terms.min_rows - 1)
    if width > MAX_WIDTH or tests > MAX_TESTS:
        raise InvalidConfig(
            f"the model has {width} inputs and classes, too many for contributions; name fewer --columns",
            settings=("columns",),
        )


def _verify_fees_cover_costs(job: OwnJob[Charter], terms: ContributionTerms) -> None:
    """Check that the fees pay the price of all rounds, whichever of the invited members take part."""
    charter = job.charter
    names = charter.names()
    largest_cost = cost_of_rounds(terms.price, charter.rounds)
    # The worst case for each possible number of members is that those with the lowest fees take part.
    surpluses = sorted(hundredths(fee) - largest_cost for fee in terms.fees_of(names).values())
    worst_totals = list(accumulate(surpluses))  # for 1, 2, ... members
    if min(worst_totals[job.min_members - 1 :]) < 0:
        raise InvalidConfig(
            f"the fees may not cover the costs of {largest_cost / 100:,.2f} for each member; "
            "raise the fees, or lower the price",
            settings=("contributions.fee",),
        )


def published(job: OwnJob[Charter], trace: Path, result: Result, **costs: float) -> Result:
    """Return a training's result with the figures from which the payments are computed. They go into the ledger.

    Args:
        job: the job. Without contributions, its result stays as it is.
        trace: the file with this member's events.
        result: the training's result.
        costs: further figures to publish, such as bytes and CPU time.
    """
    if job.charter.contributions is None:
        return result
    seen = participation_in(trace.parent, compares=False)  # It leaves out last rounds that only evaluate the model.
    summed = _rounds_in_a_sum(trace, job.charter.rounds if seen is None else seen.rounds)
    value = read_record(job.folder).value
    if value is None:  # The members could not compute the basis.
        return replace(result, figures={"summed": len(summed), **costs})
    absences = Counter(name for ended in summed for name in ended.absent)
    note(job.folder, absent=dict(absences))  # This stays in the member's own record.
    basis = sha256_of(job.folder / FOLDER / BASIS_FILE, "the basis of the contributions")
    return replace(result, figures={"value": value, "summed": len(summed), **costs}, digests={"basis": basis})


def trace_bytes(charter: Charter) -> int:
    """Return a limit under which the trace keeps all of a job's rounds, since those paid for are counted from it."""
    return max(MAX_BYTES, charter.rounds * _TRACE_BYTES_PER_ROUND)


def _rounds_in_a_sum(trace: Path, training_rounds: int) -> list[RoundEnded]:
    """Return the last event of each round of training in which this member's update was summed."""
    by_round: dict[int, RoundEnded] = {}
    for entry in TraceReader(trace).read_new():
        ended = entry.event
        if not isinstance(ended, RoundEnded) or ended.round >= training_rounds or ended.settling:
            continue
        was_summed_in_group = ended.outcome in ("full", "partial")
        # On a fixed graph without masks, a round has no outcome. It counts if any neighbor's model arrived.
        was_averaged_on_graph = not ended.outcome and ended.heard
        if was_summed_in_group or was_averaged_on_graph:
            by_round[ended.round] = ended
    return list(by_round.values())

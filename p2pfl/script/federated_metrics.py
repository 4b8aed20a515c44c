"""Reads the row `federated` of a comparison from a peer's run folder."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from p2pfl.core.charter import Charter
from p2pfl.core.errors import Malformed
from p2pfl.core.terms import TrainingTerms
from p2pfl.core.text import counted
from p2pfl.core.trace import Evaluated, Event, PeerFinished
from p2pfl.node.disk.shared_values import evaluations_in, final_evaluation
from p2pfl.node.disk.tracefile import TRACE_FILE, TraceReader
from p2pfl.node.jobs.training.own_result import declared_in
from p2pfl.node.monitoring.shared_metrics import means_of
from p2pfl.script.comparison import Comparison, Curve, until


def own_metrics_in(run: Path, training: TrainingTerms) -> Comparison | None:
    """Return the global model's metrics on this member's data; None unless its training is done."""
    curve: Curve = {}
    end = None
    for event in _events_in(run):
        if isinstance(event, Evaluated):
            curve[event.rounds] = event.metrics
        elif isinstance(event, PeerFinished) and event.outcome == "done":
            end = event.round
    if end is None:
        return None
    final = curve.pop(end, {})  # It follows rounds that only average.
    if (best_round := best_round_in(run, training)) is None:
        trained = min(end, training.rounds)
        return Comparison({"federated": until(curve, trained) | {trained: final}}, better=declared_in(run))
    trained = evaluations_in(run)[-1].rounds
    curve = {best_round: final} | until(curve, trained)  # `evaluate_every` may have skipped that round.
    return Comparison({"federated": curve}, kept={"federated": final or curve[best_round]}, better=declared_in(run))


def _events_in(run: Path) -> Iterator[Event]:
    reader = TraceReader(run / TRACE_FILE)
    while True:
        with suppress(Malformed):  # A kill can tear a line. The reader goes on after it.
            yield from (entry.event for entry in reader.read_new())
            return


def shared_metrics_in(run: Path, charter: Charter) -> Comparison | None:
    """Return the metrics over all members; None if there are none. No earlier model stands in for the final one."""
    curve = {each.rounds: each.metrics for each in evaluations_in(run)}
    if not curve:
        return None
    final = final_evaluation(run)
    if final is not None and charter.training.monitor is None and final.rounds == max(curve):
        return Comparison({"federated": curve}, means=means_of(charter))
    kept = {} if final is None else curve.get(final.rounds, {})
    return Comparison({"federated": curve}, kept={"federated": kept}, means=means_of(charter))


def best_round_in(run: Path, training: TrainingTerms) -> int | None:
    """Return the rounds of the final model, if `training.monitor` has chosen it."""
    final = final_evaluation(run)
    return None if final is None or training.monitor is None else final.rounds


def best_round_notes(training: TrainingTerms, best_round: int) -> list[str]:
    rounds = counted(best_round, "round")
    return [
        f"The federation kept its model after {rounds}, the best by {training.monitor} over all sites.",
        "Each baseline kept the best on its own data.",
    ]

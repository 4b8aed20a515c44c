"""The final table of a run and the lines below it."""

from collections.abc import Iterator, Mapping, Sequence

from rich.table import Table
from rich.text import Text

from p2pfl.core.text import printable, size_text
from p2pfl.report.summary import GroupsSummary, PeerSummary, PrivacySummary, Summary

NAMED = 3
"""The most peers that a line names; of more it gives the number."""
MIN_GAIN = 0.01
"""A smaller gain in AUC, accuracy or R^2 over an answer without inputs counts as none. A guess."""
UNMASKED_RUN = "UNMASKED: neighbors saw each other's updates"
_STYLES = {"done": "green", "stopped": "yellow"}


def final_table(summary: Summary) -> Table:
    """Return a table with a row for each peer. It has at most 80 columns if all peers finished."""
    classes = any(peer.classes is not None for peer in summary.peers)
    outcomes = not all(peer.outcome == "done" and peer.agreed for peer in summary.peers)
    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0), header_style="bold")
    table.add_column("peer", no_wrap=True)
    for title in ("examples", *(["classes"] if classes else []), "alone", "together", "gain"):
        table.add_column(title, justify="right", no_wrap=True)
    if outcomes:
        table.add_column("outcome")
    for title in ("rounds", "in", "out"):
        table.add_column(title, justify="right", no_wrap=True)
    for peer in summary.peers:
        table.add_row(*_cells(peer, summary, classes, outcomes))
    return table


def _cells(peer: PeerSummary, summary: Summary, classes: bool, outcomes: bool) -> list[Text]:
    metric = summary.metric
    return [
        Text(peer.name),
        Text(_or_dash(peer.examples)),
        *([Text(f"{peer.classes}/{summary.classes}")] if classes else []),
        Text(value_text(peer.alone, metric)),
        Text(value_text(peer.together, metric)),
        Text(gain_text(peer.gain, metric), _gain_style(peer.gain)),
        *([Text(outcome_text(peer), _STYLES.get(peer.outcome, "bold red"))] if outcomes else []),
        Text(str(peer.rounds)),
        Text(size_text(peer.bytes_in)),
        Text(size_text(peer.bytes_out)),
    ]


def outcome_text(peer: PeerSummary) -> str:
    """Say how a peer ended."""
    match peer.outcome:
        case "done":
            return "done, agreed" if peer.agreed else "done"
        case "missing":
            return "no trace file"
        case "killed":
            return f"killed at round {peer.rounds}"
        case "failed":
            return f"failed at round {peer.rounds}: {printable(peer.reason)}"
    return f"{peer.outcome} at round {peer.rounds}"


def value_text(value: float | None, metric: str) -> str:
    """Write a metric: accuracy in percent, others as they are."""
    if value is None:
        return "-"
    return f"{100 * value:.1f}%" if metric == "accuracy" else f"{value:.4g}"


def _span_text(values: Sequence[float], metric: str) -> str:
    low, high = value_text(min(values), metric), value_text(max(values), metric)
    return low if low == high else f"{low} to {high}"


def gain_text(value: float | None, metric: str) -> str:
    """Write a difference of a metric: of accuracies in percentage points."""
    if value is None:
        return "-"
    return f"{100 * value:+.1f}" if metric == "accuracy" else f"{value:+.4g}"


def _gain_style(value: float | None) -> str:
    return "" if value is None else "green" if value > 0 else "red" if value < 0 else ""


def _or_dash(value: int | None) -> str:
    return "-" if value is None else str(value)


def final_lines(summary: Summary) -> list[str]:
    """Return the lines below the table."""
    return [f"{title:<20}{value}" for title, value in _facts(summary)]


def _facts(summary: Summary) -> Iterator[tuple[str, str]]:
    for peer in summary.peers:
        if peer.reason and peer.outcome != "failed":
            yield "warning", f"{peer.name}: {printable(peer.reason)}"
    yield from _reference_facts(summary)
    if summary.privacy is not None:
        yield from _privacy_facts(summary.privacy, summary.metric)
    if all(peer.outcome == "done" and peer.agreed for peer in summary.peers):
        yield "outcome", "all peers finished, and their models agree"
    if summary.consensus is not None:
        within = "within" if summary.consensus <= summary.tolerance else "above"
        yield (
            "consensus distance",
            f"{summary.consensus:.2g} between {summary.consensus_peers} models, "
            f"{within} the tolerance of {summary.tolerance:g}",
        )
    yield from _cost_facts(summary)
    if summary.groups is None:
        overlay, (low, high) = summary.overlay, summary.overlay.degree
        yield (
            "topology",
            f"{overlay.topology}, degree {low if low == high else f'{low} to {high}'}, diameter {overlay.diameter}, "
            f"spectral gap {overlay.spectral_gap:.3f}",
        )
        if summary.masked:
            yield "rounds by outcome", _records(summary.records)
    else:
        yield from _group_facts(summary.groups)
    yield "masks", "on: only sums were revealed" if summary.masked else f"off: {UNMASKED_RUN}"


def _reference_facts(summary: Summary) -> Iterator[tuple[str, str]]:
    """Yield what a single model reaches that is trained on all peers' data, and the task's further metrics."""
    if summary.central is not None:
        yield "reference", f"{value_text(summary.central, summary.metric)} {summary.metric} with all data in one place"
    if summary.missing:
        yield "reference", f"none: {summary.missing}"
    yield from _simple_facts(summary)
    for name, further in summary.further.items():
        found = {
            "together": further.together,
            "alone": further.alone,
            "with all data in one place": () if further.central is None else (further.central,),
        }
        yield name, ", ".join(f"{_span_text(values, name)} {where}" for where, values in found.items() if values)


def _simple_facts(summary: Summary) -> Iterator[tuple[str, str]]:
    """Yield what simple models of a table reach, and say so if the common model is no better."""
    linear, constant, metric = summary.linear, summary.constant, summary.metric
    if linear is None or constant is None:
        return
    rows = "all data in one place" if len(summary.peers) > 1 else "this member's data"
    answer = "the mean" if summary.classes is None else "the commonest class"
    yield "linear model", f"{value_text(linear, metric)} {metric} with {rows}"
    yield "no model", f"{value_text(constant, metric)} {metric} by always answering {answer}"
    common = max((peer.together for peer in summary.peers if peer.together is not None), default=None)
    if common is not None and common <= max(constant, 0.0) + MIN_GAIN:
        yield "warning", f"the common model is no better than always answering {answer}; do not use it"
    elif common is not None and common <= linear:
        advice = "more rounds may help, or a regression serves as well"
        yield (
            "note",
            f"the common model is not better than the linear model ({gain_text(common - linear, metric)}); {advice}",
        )


def _cost_facts(summary: Summary) -> Iterator[tuple[str, str]]:
    """Yield how long rounds took and what peers sent."""
    if first := max((peer.first_round for peer in summary.peers), default=0):
        short = [peer.name for peer in summary.peers if peer.first_round]
        whose = ", ".join(map(printable, short)) if len(short) <= NAMED else f"{len(short)} peers"
        yield "rounds covered", f"from round {first}; the trace of {whose} is limited (logging.trace_bytes)"
    if summary.seconds_per_round is not None:
        yield "time per round", f"{time_text(summary.seconds_per_round)} (median of the training rounds)"
    yield "traffic", f"{size_text(summary.bytes_sent)} sent by all peers"
    if summary.bytes_per_value is not None:
        if summary.groups is None:
            what = "per round and link; a float32 has 4"
        else:
            what = "per round and peer; an update and an average have 8"
        yield "bytes per parameter", f"{summary.bytes_per_value:.3f} {what}"


def _privacy_facts(privacy: PrivacySummary, metric: str) -> Iterator[tuple[str, str]]:
    yield (
        "noise",
        f"{privacy.noise:g} times the largest norm of an update; epsilon {privacy.epsilon:.4g} at delta "
        f"{privacy.delta:g} spent in {privacy.rounds} rounds; the budget allows {privacy.borne}",
    )
    if privacy.noiseless is not None:
        yield (
            "without noise",
            f"{value_text(privacy.noiseless, metric)} {metric}, clipped in the same way, all in one group",
        )


def _group_facts(groups: GroupsSummary) -> Iterator[tuple[str, str]]:
    yield (
        "topology",
        f"{groups_text(groups)}; a round leaves {groups.contraction:.3f} of the variance between peers",
    )
    yield "rounds by outcome", _records(groups.outcomes)
    for name, reasons in groups.absences.items():
        whys = ", ".join(f"{printable(why)} {count}" for why, count in reasons.items())
        rounds = sum(reasons.values())
        yield "absent", f"{printable(name)} from {rounds} round{'s' if rounds > 1 else ''}: {whys}"


def _records(outcomes: Mapping[str, int]) -> str:
    return ", ".join(f"{count} {outcome}" for outcome, count in outcomes.items() if count) or "none"


def time_text(seconds: float) -> str:
    """Write a short time for people: 23.1 ms, 4.20 s."""
    return f"{1000 * seconds:.1f} ms" if seconds < 1 else f"{seconds:.2f} s"


def groups_text(groups: GroupsSummary) -> str:
    """Say in words what groups there are."""
    return (
        f"{groups.count} groups of about {groups.size}, newly drawn in each round"
        if groups.count > 1
        else "one group of all"
    )

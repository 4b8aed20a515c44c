"""The table of the live view (`live.py`): a row for each peer, a line above it, and a legend below.

The live view shows a running training in the terminal. A `PeerView` is what one peer's trace, its log of events, says
so far. In a *masked* run, peers learn only sums of their updates; such a run has two further columns. *Settling* rounds
follow the training and only average; the table calls them "final".
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from rich.table import Table
from rich.text import Text

from p2pfl.commands.common import MASKED, PHASES, UNMASKED
from p2pfl.commands.text.peer_view import PeerView, absent_text
from p2pfl.core.text import duration_text, printable, size_text
from p2pfl.core.trace import State

QUIET_SECONDS = 10.0
"""After this time without a new entry, a peer's row says so. The trace does not tell a slow round from a dead peer."""
_STYLES: Mapping[State, str] = {
    State.STARTING: "dim",
    State.LINKING: "yellow",
    State.SYNCING: "yellow",
    State.TRAINING: "cyan",
    State.AVERAGING: "cyan",
    State.EVALUATING: "cyan",
    State.SETTLING: "blue",
    State.LEAVING: "magenta",
    State.DONE: "green",
    State.FAILED: "bold red",
}
GROUP_LOSS = "group\nloss"
"""The column with the mean loss of all who were in the last sum."""
APART = "apart"
"""The column with the distance from this peer's contribution to the average."""


def header_line(title: str, elapsed: float, *, masked: bool = False) -> Text:
    """Return the line above the table: whether updates are masked, the title, and the elapsed seconds as a time."""
    what = (f" {MASKED} ", "bold black on green") if masked else (f" {UNMASKED} ", "bold black on yellow")
    line = Text.assemble(what, no_wrap=True, overflow="ellipsis")
    return line.append(f"  {printable(title)}" if title else "").append(f"  {duration_text(elapsed)}", "dim")


def legend(views: Sequence[PeerView]) -> Text:
    """Return what the table's headings mean."""
    of_masked_columns = {GROUP_LOSS: "group loss: mean of the last sum", APART: "apart: own update from the average"}
    meanings = [
        "+final: rounds that only average",
        "loss: of its own steps",
        *(f"{name}: on its held-out data" for name in _metric_names(views[:1])),
        *(of_masked_columns[column] for column in _masked_columns(views)),
        "heard: other members in the last average, of those expected",
        "in, out: traffic",
    ]
    return Text(printable("; ".join(meanings)), "dim")


def peers_table(views: Sequence[PeerView], rounds: int, now: float, max_rows: int) -> Table:
    """Return a table with a row for each peer. If they do not fit, peers with problems come before others.

    Args:
        views: in the order in which to show them.
        rounds: number of training rounds.
        now: seconds since 1970.
        max_rows: the largest number of rows.
    """
    metric = next(_metric_names(views), "metric")
    masked_columns = _masked_columns(views)
    table = Table(expand=False, pad_edge=False, box=None, padding=(0, 2, 0, 0), header_style="bold")
    table.add_column("peer", no_wrap=True)
    table.add_column("state")  # on a narrow terminal this column and "heard" shrink, never those with numbers
    table.add_column("round\n+final", no_wrap=True)
    for title in ("loss", metric, *masked_columns):
        table.add_column(title, justify="right", no_wrap=True)
    table.add_column("heard", overflow="ellipsis")
    for title in ("in", "out"):
        table.add_column(title, justify="right", no_wrap=True)
    shown = _views_that_fit(views, now, max_rows)
    for view in shown:
        table.add_row(*_row(view, rounds, now, masked_columns))
    hidden = Counter(PHASES.get(view.state, view.state) for view in views if view not in shown)
    if hidden:
        table.add_row(Text("…", "dim"), Text(", ".join(f"{n} {state}" for state, n in hidden.items()), "dim"))
    return table


def _metric_names(views: Sequence[PeerView]) -> Iterator[str]:
    """Yield the name of the task's main metric, such as accuracy, for each peer that has measured it."""
    for view in views:
        if view.metric is not None:
            name, _ = view.metric
            yield name


def _views_that_fit(views: Sequence[PeerView], now: float, max_rows: int) -> list[PeerView]:
    if len(views) <= max_rows:
        return list(views)
    troubled_first = sorted(views, key=lambda view: not _is_troubled(view, now))
    chosen = {view.name for view in troubled_first[:max_rows]}
    return [view for view in views if view.name in chosen]


def _is_troubled(view: PeerView, now: float) -> bool:
    return view.state is State.FAILED or bool(view.absent) or _quiet_seconds(view, now) > QUIET_SECONDS


def _quiet_seconds(view: PeerView, now: float) -> float:
    """Return for how many seconds a running peer has written nothing."""
    return 0.0 if view.at is None or view.finished is not None else now - view.at


def _masked_columns(views: Sequence[PeerView]) -> list[str]:
    """Return the columns that only masked sums have. The group's loss has room only if a single peer is shown."""
    columns = []
    if len(views) == 1 and views[0].group_loss is not None:
        columns.append(GROUP_LOSS)
    if any(view.distance is not None for view in views):
        columns.append(APART)
    return columns


def _row(view: PeerView, rounds: int, now: float, masked_columns: Sequence[str]) -> list[Text]:
    cells = {
        GROUP_LOSS: "" if view.group_loss is None else f"{view.group_loss:.4f}",
        APART: "" if view.distance is None else f"{view.distance:.1g}",
    }
    return [
        Text(view.name),
        _state(view, now),
        _progress(view, rounds),
        Text("" if view.loss is None else f"{view.loss:.4f}"),
        _metric(view),
        *(Text(cells[column]) for column in masked_columns),
        _heard(view),
        Text(size_text(view.bytes_in)),
        Text(size_text(view.bytes_out)),
    ]


def _progress(view: PeerView, rounds: int) -> Text:
    """Return the completed training rounds and, if there are any, the settling rounds: "60/60 +2"."""
    trained = f"{view.rounds - view.settling}/{rounds}"
    return Text(f"{trained} +{view.settling}" if view.settling else trained)


def _metric(view: PeerView) -> Text:
    if view.metric is None:
        return Text("")
    _, value = view.metric
    return Text(f"{value:.3f}")


def _state(view: PeerView, now: float) -> Text:
    """Return what a peer is doing, followed by its mark, such as that it was killed, or by how long it is silent."""
    text = Text(PHASES.get(view.state, view.state), _STYLES[view.state])
    if view.finished is not None and view.finished.outcome == "stopped":
        text = Text("stopped", "yellow")
    if view.mark:
        return text.append(f" ({view.mark})", "bold yellow")
    quiet = _quiet_seconds(view, now)
    return text.append(f" (no news for {duration_text(quiet)})", "yellow") if quiet > QUIET_SECONDS else text


def _heard(view: PeerView) -> Text:
    """Return how many of the expected other peers were in the last average, and who was missing."""
    if not view.rounds:
        return Text("")
    text = Text(f"{view.heard}/{view.expected}", no_wrap=True)
    return text.append(f" without {', '.join(map(absent_text, view.absent))}", "yellow") if view.absent else text

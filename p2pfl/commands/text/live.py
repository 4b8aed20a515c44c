"""The view of a running federation: a table on a terminal, plain lines elsewhere.

It knows only what the peers write to their traces.
"""

import math
import re
import statistics
import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from types import TracebackType
from typing import Self

from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from p2pfl.commands.common import MASKED, PHASES, UNMASKED
from p2pfl.core.text import duration_text, printable, size_text
from p2pfl.core.trace import (
    Entry,
    Evaluated,
    LinkChanged,
    Note,
    PeerFinished,
    PeerStarted,
    Refused,
    RoundEnded,
    State,
    StateChanged,
    Waiting,
    main_metric,
    waiting_text,
)
from p2pfl.node.disk.tracefile import TraceReader

IN_ROUNDS = (State.TRAINING, State.AVERAGING, State.SETTLING)
_ENDING = (State.LEAVING, State.DONE, State.FAILED)


@dataclass(frozen=True)
class PeerView:
    """The state of one peer.

    Attributes:
        rounds: number of completed rounds.
        settling: how many of them averaged without training.
        metric: the name and the latest value of the task's main metric.
        heard: how many other peers contributed to the last average.
        sought: how many could have: its neighbors, or the other members of its group.
        absent: those that did not, each with the stage at which it was lost, where that is known.
        group_loss: the mean loss of all who contributed to the last average.
        distance: between this peer's contribution and that average, the root mean square over the parameters.
        mark: a note beside its state, such as that it was killed on purpose.
        at: the time of the latest entry in its trace, in seconds since 1970.
    """

    name: str
    state: State = State.STARTING
    rounds: int = 0
    settling: int = 0
    loss: float | None = None
    metric: tuple[str, float] | None = None
    neighbors: tuple[str, ...] = ()
    heard: int = 0
    sought: int = 0
    mark: str = ""
    absent: tuple[tuple[str, str], ...] = ()
    group_loss: float | None = None
    distance: float | None = None
    bytes_in: int = 0
    bytes_out: int = 0
    at: float | None = None
    finished: PeerFinished | None = None


def fold(view: PeerView, entry: Entry) -> PeerView:
    """Return the state of a peer after one more entry of its trace."""
    view = replace(view, bytes_in=entry.bytes_in, bytes_out=entry.bytes_out, at=entry.at)
    match entry.event:
        case PeerStarted() as event:
            return replace(
                PeerView(view.name, at=entry.at, bytes_in=entry.bytes_in, bytes_out=entry.bytes_out, mark=view.mark),
                neighbors=event.neighbors,
                rounds=event.resumed_at,
            )
        case StateChanged(state, _):
            return replace(view, state=State(state))
        case RoundEnded() as event:
            return replace(
                view,
                rounds=event.round + 1,
                settling=view.settling + event.settling,
                loss=view.loss if event.loss is None else event.loss,
                heard=len(event.heard),
                # Only rounds in groups have an outcome.
                sought=len(event.heard) + len(event.absent) if event.outcome else len(view.neighbors),
                absent=tuple((name, why.partition(":")[0] if ":" in why else "") for name, why in event.absent.items()),
                group_loss=event.group_loss,
                distance=event.distance,
            )
        case Evaluated(_, metrics):
            return replace(view, metric=main_metric(metrics))
        case PeerFinished() as event:
            return replace(view, finished=event, state=State.FAILED if event.outcome == "failed" else State.DONE)
    return view


_PEER_ID = re.compile(r"^12D3KooW\w+: ")
"""The beginning of a link's reason. The neighbor is named already."""


def change(view: PeerView, entry: Entry) -> str | None:
    """Return a line if an entry after `view` says that the peer entered another phase, or finished.

    The turns of training and averaging in each round get no line.
    """
    match entry.event:
        case StateChanged(State.AVERAGING, _):
            return None
        case StateChanged(State.TRAINING, _) if view.state in IN_ROUNDS:
            return None
        case StateChanged(State.DONE | State.FAILED, _):
            return None  # PeerFinished follows and says more, once the model is on disk
        case StateChanged(state, round):
            return PHASES.get(state, state) + (f" from round {round}" if state == State.SETTLING else "")
        case PeerFinished(outcome, round, agreed, reason):
            why = f": {printable(reason)}" if reason else ""
            return f"{outcome} after {round} rounds{', models agree' if agreed else ''}{why}"
    return None


def together(lines: Iterable[tuple[str, str]], peers: int) -> list[str]:
    """Join (peer, line) pairs with the same line into one line, in the order in which they first occur."""
    says: dict[str, list[str]] = {}
    for name, line in lines:
        says.setdefault(line, []).append(name)
    return [f"{_named(names, peers)}: {line}" for line, names in says.items()]


def _named(names: Sequence[str], peers: int) -> str:
    return f"all {peers} peers" if peers > 1 and len(set(names)) == peers else ", ".join(dict.fromkeys(names))


def progress_line(views: Sequence[PeerView], rounds: int) -> str:
    """Sum up the progress in one line, as means over the peers that are not far behind.

    A peer is far behind if the median peer has completed a tenth of all rounds more.
    """
    median = int(statistics.median_low([view.rounds for view in views]))
    abreast = [view for view in views if view.rounds + max(1, math.ceil(rounds / 10)) >= median]
    further = f" + {median - rounds} without training" if median > rounds else ""
    parts = [f"round {min(median, rounds)} of {rounds}{further}"]
    losses = [view.loss for view in abreast if view.loss is not None]
    if losses:
        parts.append(f"loss {statistics.fmean(losses):.4f}")
    metrics = [view.metric for view in abreast if view.metric is not None]
    if metrics:
        values = [value for _, value in metrics]
        metric_name, _ = metrics[0]
        parts.append(f"{metric_name} {statistics.fmean(values):.3f} ({min(values):.3f} to {max(values):.3f})")
    behind = [view.name for view in views if view not in abreast]
    if behind:
        parts.append(f"far behind: {', '.join(behind)}")
    absent = sorted({lost for view in abreast for lost in view.absent})
    if absent:
        parts.append(f"absent: {', '.join(map(absent_text, absent))}")
    parts.append(f"{size_text(sum(view.bytes_out for view in views))} sent")
    return ", ".join(parts)


def remark(view: PeerView, entry: Entry) -> str | None:
    """Return a line if an entry after `view` is a note, a refused connection, or a change of a link."""
    match entry.event:
        case Waiting():
            return printable(waiting_text(entry.event))
        case Note(text):
            return printable(text)
        case Refused(who, reason):
            return printable(f"refused a connection from {who}: {reason}")
        case LinkChanged(neighbor, up=False, reason=reason) if view.state not in _ENDING:
            why = _PEER_ID.sub("", reason)
            return printable(f"lost the connection to {neighbor}" + (f": {why}" if why else ""))
        case LinkChanged(neighbor, up=True) if view.state in IN_ROUNDS:
            return printable(f"connected to {neighbor} again")
    return None


def absent_text(absent: tuple[str, str]) -> str:
    """Write an absent peer with the stage at which it was lost, if that is known."""
    name, stage = absent
    return f"{name} ({stage})" if stage else name


QUIET_SECONDS = 10.0
"""After this time without a new entry, a peer's row says so. The trace does not tell a slow round from a dead peer."""
_STYLES: Mapping[State, str] = {
    State.STARTING: "dim",
    State.LINKING: "yellow",
    State.SYNCING: "yellow",
    State.TRAINING: "cyan",
    State.AVERAGING: "cyan",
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
        *(f"{view.metric[0]}: on its held-out data" for view in views[:1] if view.metric is not None),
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
    metric = next((view.metric[0] for view in views if view.metric is not None), "metric")
    masked_columns = _masked_columns(views)
    table = Table(expand=False, pad_edge=False, box=None, padding=(0, 2, 0, 0), header_style="bold")
    table.add_column("peer", no_wrap=True)
    table.add_column("state")  # on a narrow terminal this column and the last but two shrink, never those with numbers
    table.add_column("round\n+final", no_wrap=True)
    for title in ("loss", metric, *masked_columns):
        table.add_column(title, justify="right", no_wrap=True)
    table.add_column("heard", overflow="ellipsis")
    for title in ("in", "out"):
        table.add_column(title, justify="right", no_wrap=True)
    shown = _shown(views, now, max_rows)
    for view in shown:
        table.add_row(*_row(view, rounds, now, masked_columns))
    hidden = Counter(PHASES.get(view.state, view.state) for view in views if view not in shown)
    if hidden:
        table.add_row(Text("…", "dim"), Text(", ".join(f"{n} {state}" for state, n in hidden.items()), "dim"))
    return table


def _shown(views: Sequence[PeerView], now: float, max_rows: int) -> list[PeerView]:
    if len(views) <= max_rows:
        return list(views)
    chosen = {view.name for view in sorted(views, key=lambda view: not _is_troubled(view, now))[:max_rows]}
    return [view for view in views if view.name in chosen]


def _is_troubled(view: PeerView, now: float) -> bool:
    return view.state is State.FAILED or bool(view.absent) or _quiet(view, now) > QUIET_SECONDS


def _quiet(view: PeerView, now: float) -> float:
    """Return for how many seconds a running peer has written nothing."""
    return 0.0 if view.at is None or view.finished is not None else now - view.at


def _masked_columns(views: Sequence[PeerView]) -> list[str]:
    """Return the columns that only masked sums have. The group's loss has room only if a single peer is shown."""
    columns = [GROUP_LOSS] if len(views) == 1 and views[0].group_loss is not None else []
    return [*columns, APART] if any(view.distance is not None for view in views) else columns


def _row(view: PeerView, rounds: int, now: float, masked_columns: Sequence[str]) -> list[Text]:
    cells = {
        GROUP_LOSS: "" if view.group_loss is None else f"{view.group_loss:.4f}",
        APART: "" if view.distance is None else f"{view.distance:.1g}",
    }
    return [
        Text(view.name),
        _state(view, now),
        Text(f"{view.rounds - view.settling}/{rounds}" + (f" +{view.settling}" if view.settling else "")),
        Text("" if view.loss is None else f"{view.loss:.4f}"),
        Text("" if view.metric is None else f"{view.metric[1]:.3f}"),
        *(Text(cells[column]) for column in masked_columns),
        _heard(view),
        Text(size_text(view.bytes_in)),
        Text(size_text(view.bytes_out)),
    ]


def _state(view: PeerView, now: float) -> Text:
    text = Text(PHASES.get(view.state, view.state), _STYLES[view.state])
    if view.finished is not None and view.finished.outcome == "stopped":
        text = Text("stopped", "yellow")
    if view.mark:
        return text.append(f" ({view.mark})", "bold yellow")
    quiet = _quiet(view, now)
    return text.append(f" (no news for {duration_text(quiet)})", "yellow") if quiet > QUIET_SECONDS else text


def _heard(view: PeerView) -> Text:
    if not view.rounds:
        return Text("")
    text = Text(f"{view.heard}/{view.sought}", no_wrap=True)
    return text.append(f" without {', '.join(map(absent_text, view.absent))}", "yellow") if view.absent else text


REMARKS_SHOWN = 4
"""Lines below the table; with them, eight peers fit into 24 lines."""
REDRAW_SECONDS = 0.1
"""The shortest time between two redraws, since `update` can be called for each entry of a trace."""
_FRAME_LINES = 5
"""Lines above and below the peers: the title, two for the columns, one for the peers left out, and the cursor's."""
_LEGEND_LINES = 4
_POLL_SECONDS, _JOIN_SECONDS = 0.2, 5.0


class LiveView:
    """Shows the peers of a run; a context manager. Each `update` redraws the table, or prints new lines.

    Args:
        names: of the peers, in the order in which to show them.
        rounds: number of training rounds.
        console: where to draw. If it is not a terminal, it gets plain lines.
        title: of the run, such as its folder.
        masked: whether the members' updates are masked.
    """

    def __init__(
        self, names: Sequence[str], rounds: int, console: Console, title: str = "", *, masked: bool = False
    ) -> None:
        self._masked = masked
        self._views = {name: PeerView(name) for name in names}
        self._rounds = rounds
        self._console = console
        self._title = title
        self._began = time.monotonic()
        self._drawn = -REDRAW_SECONDS
        self._remarks: list[str] = []
        self._shown_tenths = 0
        self._live = Live(console=console, auto_refresh=False) if console.is_terminal else None

    def __enter__(self) -> Self:
        if self._live is None:
            self._print(f"{MASKED if self._masked else UNMASKED} ({self._title or 'this run'})")
        else:
            self._live.start()
            self._draw(self._live)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._live is not None:
            self._draw(self._live)
            self._live.stop()

    def update(self, new: Mapping[str, Sequence[Entry]]) -> None:
        """Show the new entries of the peers' traces, by the peer's name."""
        changes: list[tuple[str, str]] = []
        remarks: list[tuple[str, str]] = []
        for name, entries in new.items():
            for entry in entries:
                before = self._views[name]
                self._views[name] = fold(before, entry)
                if line := remark(before, entry):
                    remarks.append((name, line))
                if line := change(before, entry):
                    changes.append((name, line))
        lines = together(remarks, len(self._views))
        if self._live is None:
            for line in [*self._progress(), *together(changes, len(self._views)), *lines]:
                self._print(line)
        else:
            self._remarks = [*self._remarks, *lines][-REMARKS_SHOWN:]
            if time.monotonic() - self._drawn >= REDRAW_SECONDS:
                self._draw(self._live)

    def tell(self, name: str, text: str, mark: str) -> None:
        """Show in a line what happened to a peer, and from now on `mark` beside its state."""
        self._views[name] = replace(self._views[name], mark=mark)
        line = f"{name}: {text}"
        if self._live is None:
            self._print(line)
        else:
            self._remarks = [*self._remarks, line][-REMARKS_SHOWN:]
            self._draw(self._live)

    def _draw(self, live: Live) -> None:
        self._drawn = time.monotonic()
        elapsed = self._drawn - self._began
        views = list(self._views.values())
        header = header_line(self._title, elapsed, masked=self._masked)
        rows = max(1, self._console.height - _FRAME_LINES - REMARKS_SHOWN)
        table = peers_table(views, self._rounds, time.time(), rows)
        footer = [Text(line, style="yellow", no_wrap=True, overflow="ellipsis") for line in self._remarks]
        explained = [legend(views)] if rows >= len(views) + _LEGEND_LINES else []
        live.update(Group(header, table, *explained, *footer), refresh=True)

    def _progress(self) -> list[str]:
        """Return a line of progress whenever half of the peers have completed another tenth of the rounds."""
        step = max(1, math.ceil(self._rounds / 10))
        tenths = int(statistics.median_low([view.rounds for view in self._views.values()])) // step
        if tenths <= self._shown_tenths:
            return []
        self._shown_tenths = tenths
        return [progress_line(list(self._views.values()), self._rounds)]

    def _print(self, line: str) -> None:
        self._console.print(Text(line), soft_wrap=True)
        self._console.file.flush()


@contextmanager
def following(trace: TraceReader, name: str, view: LiveView) -> Iterator[None]:
    """Show one peer's trace while it grows, from a thread: a stalled terminal must not delay the peer."""
    ended = threading.Event()

    def follow() -> None:
        while not ended.wait(_POLL_SECONDS):
            view.update({name: list(trace.read_new())})
        view.update({name: list(trace.read_new())})

    thread = threading.Thread(target=follow, name="live view", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join(_JOIN_SECONDS)

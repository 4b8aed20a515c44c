"""What a peer's trace says so far, and the lines that tell of it. `live.py` shows both.

`fold` takes one entry after the other into a `PeerView`. `phase_line` and `remark` give the line for one entry.
"""

import math
import re
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from p2pfl.commands.common import PHASES
from p2pfl.core.text import printable, round_text, size_text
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

IN_ROUNDS = (State.TRAINING, State.AVERAGING, State.EVALUATING, State.SETTLING)
_ENDING = (State.LEAVING, State.DONE, State.FAILED)


@dataclass(frozen=True)
class PeerView:
    """The state of one peer.

    Attributes:
        rounds: number of completed rounds.
        settling: how many of them averaged without training.
        metric: the name and the latest value of the task's main metric.
        heard: how many other peers contributed to the last average.
        expected: how many could have: its neighbors, or the other members of its group.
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
    expected: int = 0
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
            # A start begins a new view. Only the name and the mark remain of the earlier one.
            return PeerView(
                view.name,
                mark=view.mark,
                neighbors=event.neighbors,
                rounds=event.resumed_at,
                at=entry.at,
                bytes_in=entry.bytes_in,
                bytes_out=entry.bytes_out,
            )
        case StateChanged(state, _):
            return replace(view, state=State(state))
        case RoundEnded() as event:
            was_in_group = bool(event.outcome)  # a round with neighbors on a graph has no outcome
            return replace(
                view,
                rounds=event.round + 1,
                settling=view.settling + event.settling,
                loss=view.loss if event.loss is None else event.loss,
                heard=len(event.heard),
                expected=len(event.heard) + len(event.absent) if was_in_group else len(view.neighbors),
                absent=tuple((name, _stage_in(why)) for name, why in event.absent.items()),
                group_loss=event.group_loss,
                distance=event.distance,
            )
        case Evaluated(_, metrics):
            return replace(view, metric=main_metric(metrics))
        case PeerFinished() as event:
            return replace(view, finished=event, state=State.FAILED if event.outcome == "failed" else State.DONE)
    return view


def _stage_in(reason: str) -> str:
    """Return the stage with which a reason begins, as in "upload: late"; empty if it names none."""
    stage, colon, _ = reason.partition(":")
    return stage if colon else ""


_PEER_ID = re.compile(r"^12D3KooW\w+: ")
"""The peer id with which the reason for a lost link may begin. `remark` writes the neighbor's name instead."""


def phase_line(view: PeerView, entry: Entry) -> str | None:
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
            return PHASES.get(state, state) + (f" from {round_text(round)}" if state == State.SETTLING else "")
        case PeerFinished(outcome, round, agreed, reason):
            why = f": {printable(reason)}" if reason else ""
            return f"{outcome} after {round} rounds{', models agree' if agreed else ''}{why}"
    return None


def merged_lines(lines: Iterable[tuple[str, str]], peers: int) -> list[str]:
    """Join (peer, line) pairs with the same line into one line, in the order in which they first occur."""
    names_by_line: dict[str, list[str]] = {}
    for name, line in lines:
        names_by_line.setdefault(line, []).append(name)
    return [f"{_names_text(names, peers)}: {line}" for line, names in names_by_line.items()]


def _names_text(names: Sequence[str], peers: int) -> str:
    return f"all {peers} peers" if peers > 1 and len(set(names)) == peers else ", ".join(dict.fromkeys(names))


def progress_line(views: Sequence[PeerView], rounds: int) -> str:
    """Sum up the progress in one line, as means over the peers that are not far behind.

    A peer is far behind if it trails the median peer by more than a tenth of all rounds.
    """
    median = int(statistics.median_low([view.rounds for view in views]))
    rounds_per_tenth = max(1, math.ceil(rounds / 10))
    abreast = [view for view in views if median - view.rounds <= rounds_per_tenth]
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

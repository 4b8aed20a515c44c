"""The progress of running peers as plain lines, for where there is no terminal."""

import math
import re
import statistics
from collections.abc import Iterable, Sequence

from p2pfl.commands.common import PHASES
from p2pfl.commands.text.live_state import IN_ROUNDS, PeerView
from p2pfl.core.text import printable, size_text
from p2pfl.core.trace import Entry, LinkChanged, Note, PeerFinished, Refused, State, StateChanged, Waiting, waiting_text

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
        parts.append(f"{metrics[0][0]} {statistics.fmean(values):.3f} ({min(values):.3f} to {max(values):.3f})")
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
        case LinkChanged(neighbor, False, reason) if view.state not in (State.LEAVING, State.DONE, State.FAILED):
            why = _PEER_ID.sub("", reason)
            return printable(f"lost the connection to {neighbor}" + (f": {why}" if why else ""))
        case LinkChanged(neighbor, True, _) if view.state in IN_ROUNDS:
            return printable(f"connected to {neighbor} again")
    return None


def absent_text(absent: tuple[str, str]) -> str:
    """Write an absent peer with the stage at which it was lost, if that is known."""
    name, stage = absent
    return f"{name} ({stage})" if stage else name

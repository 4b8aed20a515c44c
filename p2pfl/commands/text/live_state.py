"""What is known of a running peer from its trace."""

from dataclasses import dataclass, replace

from p2pfl.core.trace import (
    Entry,
    Evaluated,
    PeerFinished,
    PeerStarted,
    RoundEnded,
    State,
    StateChanged,
    main_metric,
)

IN_ROUNDS = (State.TRAINING, State.AVERAGING, State.SETTLING)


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

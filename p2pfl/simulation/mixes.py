"""Draws random faults for a simulated network from a seed.

A *mix* is a way to draw them; a simulated run names one of `MIXES`. All faults begin within the *horizon*, the first so
many virtual seconds of the run. Peers are numbered from 0, and `faults.py` says what each kind of fault does.
"""

import math
import random
from collections.abc import Callable, Sequence

from p2pfl.simulation.faults import (
    ClockSkew,
    Crash,
    Cut,
    Delay,
    Duplicate,
    Fault,
    Freeze,
    Idle,
    Lie,
    Loss,
    Partition,
    Reorder,
    Schedule,
    Slow,
    Stall,
    Stop,
)

LONGEST = 3.0
"""How long a fault lasts at most, in multiples of the horizon."""
UNEQUAL_STRETCH = 8
"""About how many times as long a run takes among members of unequal speed."""
PAUSE_SECONDS = (3.0, 8.0, 17.0, 30.0, 55.0)
"""The lengths of pauses: all below the default `deadlines.round`, and two above `deadlines.silence`."""
_WEIGHTS = {
    "Crash": 6,
    "Freeze": 3,
    "Slow": 3,
    "Cut": 3,
    "Partition": 2,
    "Loss": 3,
    "Delay": 2,
    "Duplicate": 1,
    "Reorder": 1,
    "ClockSkew": 2,
    "Lie": 2,
}
"""How often each kind of fault is drawn, relative to the others: guesses. What breaks most protocols comes first."""
_LIES = ("replay", "nan", "poison", "future", "flip", "split", "mute", "equivocate")
"""The lies that are drawn; `liars.LIES` describes them."""
_LIES_TO_SOME = ("split", "equivocate")
"""The lies that are told to some of the peers only."""
_AT_ONCE = ""
_LAST_MESSAGES = (_AT_ONCE, "Advert", "Enrollment", "Ready", "Commitments", "Acknowledged", "Proposal", "Vote")
"""The kinds of message after which a peer with the lie `mute` may fall silent."""


def standard_mix(seed: int, peers: int, horizon: float) -> Schedule:
    """Draw one to six faults. At most a quarter of the peers lie or are lost for good.

    Args:
        seed: equal seeds draw equal faults.
        peers: the number of peers.
        horizon: virtual seconds within which faults begin. On average, a fault lasts half as long.
    """
    draw = random.Random(f"{seed}/faults")  # noqa: S311
    kinds = draw.choices(list(_WEIGHTS), list(_WEIGHTS.values()), k=draw.randint(1, 6))
    faults: list[Fault] = []
    for kind in kinds:
        begin = draw.uniform(0.0, horizon)
        end = begin + min(LONGEST * horizon, draw.expovariate(2.0 / horizon))
        fault = _draw_fault(kind, draw, peers, begin, end)
        if not _loses_too_many(fault, faults, peers):
            faults.append(fault)
    return Schedule(tuple(sorted(faults, key=lambda fault: fault.at)))


def hostile_mix(seed: int, peers: int, horizon: float) -> Schedule:
    """Draw the faults of `standard_mix`, and let the network duplicate and reorder messages all the time."""
    drawn = standard_mix(seed, peers, horizon)
    draw = random.Random(f"{seed}/hostile")  # noqa: S311
    worse = (
        Duplicate(0.0, LONGEST * horizon, rate=draw.uniform(0.0, 0.2)),
        Reorder(0.0, LONGEST * horizon, seconds=draw.uniform(0.0, 2.0)),
    )
    return Schedule(drawn.faults + worse)


def unequal_mix(seed: int, peers: int, horizon: float) -> Schedule:
    """Draw the faults of `standard_mix` for members of unequal speed, spread over their longer run."""
    return standard_mix(seed, peers, UNEQUAL_STRETCH * horizon)


def pauses_mix(seed: int, peers: int, horizon: float) -> Schedule:
    """Draw a pause each for one, two or all peers, which begin at about the same time. Nothing else goes wrong."""
    draw = random.Random(f"{seed}/pauses")  # noqa: S311
    first = draw.uniform(horizon / 6, 2 * horizon / 3)  # The peers have started, and not yet finished.
    faults: list[Fault] = []
    for peer in draw.sample(range(peers), min(peers, draw.choice((1, 2, 2, peers)))):
        begin = first + draw.uniform(0.0, 0.2)
        kind: type[Freeze | Stall] = draw.choice((Freeze, Freeze, Stall))
        faults.append(kind(begin, begin + draw.choice(PAUSE_SECONDS), peer))
    return Schedule(tuple(sorted(faults, key=lambda fault: fault.at)))


def idle_mix(seed: int, peers: int, horizon: float) -> Schedule:
    """Draw the faults of `standard_mix`, and let any number of peers stop training, half of them for good."""
    draw = random.Random(f"{seed}/idle")  # noqa: S311
    faults = list(standard_mix(seed, peers, horizon).faults)
    for peer in draw.sample(range(peers), draw.randint(1, peers)):
        begin = draw.choice((0.0, draw.uniform(0.0, horizon)))
        faults.append(Idle(begin, draw.choice((math.inf, begin + draw.uniform(0.0, horizon))), peer))
    return Schedule(tuple(sorted(faults, key=lambda fault: fault.at)))


def no_faults(seed: int, peers: int, horizon: float) -> Schedule:
    """Return an empty schedule."""
    del seed, peers, horizon
    return Schedule()


MIXES: dict[str, Callable[[int, int, float], Schedule]] = {
    "none": no_faults,
    "standard": standard_mix,
    "hostile": hostile_mix,
    "unequal": unequal_mix,
    "pauses": pauses_mix,
    "idle": idle_mix,
}
"""By name: draws the faults of a seed for this many peers and this horizon."""


def _loses_too_many(fault: Fault, others: Sequence[Fault], peers: int) -> bool:
    """Return whether more than a quarter of the peers would lie or be lost for good, if `fault` was added."""
    lost = {place for each in (*others, fault) if (place := _lost_peer(each)) is not None}
    return len(lost) > max(1, peers // 4)


def _lost_peer(fault: Fault) -> int | None:
    """Return the peer that lies or is lost for good because of a fault; None if there is none."""
    if isinstance(fault, Lie | Stop):
        return fault.peer
    if isinstance(fault, Crash) and fault.restart_after is None:
        return fault.peer
    return None


def _draw_fault(kind: str, draw: random.Random, peers: int, begin: float, end: float) -> Fault:
    """Draw the victims and the strength of a fault. The order of the draws decides what a seed gives."""
    match kind:
        case "Crash":
            restart_after = None if draw.random() < 0.3 else end - begin
            peer = draw.randrange(peers)
            return Crash(begin, peer, restart_after, keep_disk=draw.random() < 0.8, silent=draw.random() < 0.3)
        case "Freeze":
            return Freeze(begin, end, peer=draw.randrange(peers))
        case "Slow":
            return Slow(begin, end, peer=draw.randrange(peers), factor=draw.choice((2.0, 20.0)))
        case "Cut":
            sender, receiver = draw.sample(range(peers), 2)
            return Cut(begin, end, sender, receiver, one_way=draw.random() < 0.6)
        case "Partition":
            apart = tuple(sorted(draw.sample(range(peers), draw.randint(1, peers // 2))))
            return Partition(begin, end, groups=(apart,), silent=draw.random() < 0.5)
        case "Loss":
            return Loss(begin, end, rate=draw.choice((0.02, 0.2, 0.5)), peer=_one_peer_or_all(draw, peers))
        case "Delay":
            return Delay(begin, end, seconds=draw.expovariate(2.0), peer=_one_peer_or_all(draw, peers))
        case "Duplicate":
            return Duplicate(begin, end, rate=draw.uniform(0.0, 0.3), peer=_one_peer_or_all(draw, peers))
        case "Reorder":
            return Reorder(begin, end, seconds=draw.expovariate(2.0), peer=_one_peer_or_all(draw, peers))
        case "ClockSkew":
            peer = draw.randrange(peers)
            rate = draw.uniform(0.9, 1.1)
            jump = draw.choice((0.0, 0.0, draw.expovariate(0.1)))  # One clock in three also jumps ahead.
            return ClockSkew(begin, peer, rate, jump)
        case "Lie":
            return _draw_lie(draw, peers, begin)
    raise ValueError(f"no kind of fault is named {kind}")


def _one_peer_or_all(draw: random.Random, peers: int) -> int | None:
    """Draw whose messages a fault disturbs: those of one peer, or with None those of all."""
    return None if draw.random() < 0.5 else draw.randrange(peers)


def _draw_lie(draw: random.Random, peers: int, begin: float) -> Lie:
    liar, *others = draw.sample(range(peers), peers)
    how = draw.choice(_LIES)
    if how in _LIES_TO_SOME:
        victims = others[: draw.randint(1, peers - 1)]
        return Lie(begin, liar, how, against=tuple(sorted(victims)))
    if how == "mute":
        return Lie(begin, liar, how, stage=draw.choice(_LAST_MESSAGES))
    return Lie(begin, liar, how)

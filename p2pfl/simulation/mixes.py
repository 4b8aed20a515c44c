"""Random faults for a simulated network, drawn from a seed."""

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
    Lie,
    Loss,
    Partition,
    Reorder,
    Schedule,
    Slow,
    Stop,
)

LONGEST = 3.0
"""How long a fault lasts at most, in multiples of the horizon."""


def standard_mix(seed: int, peers: int, horizon: float) -> Schedule:
    """Draw one to six faults. At most a quarter of the peers lie or are lost for good.

    Args:
        seed: equal seeds draw equal faults.
        peers: the number of peers.
        horizon: virtual seconds within which faults begin. On average, a fault lasts half as long.
    """
    return _draw(seed, peers, horizon, _STANDARD)


def hostile_mix(seed: int, peers: int, horizon: float) -> Schedule:
    """Draw the faults of `standard_mix`, and let the network duplicate and reorder messages all the time."""
    drawn = _draw(seed, peers, horizon, _STANDARD)
    draw = random.Random(f"{seed}/hostile")  # noqa: S311
    worse = (
        Duplicate(0.0, LONGEST * horizon, draw.uniform(0.0, 0.2)),
        Reorder(0.0, LONGEST * horizon, draw.uniform(0.0, 2.0)),
    )
    return Schedule(drawn.faults + worse)


def no_faults(seed: int, peers: int, horizon: float) -> Schedule:
    """Return an empty schedule."""
    del seed, peers, horizon
    return Schedule()


MIXES: dict[str, Callable[[int, int, float], Schedule]] = {
    "none": no_faults,
    "standard": standard_mix,
    "hostile": hostile_mix,
}
"""By name: draws the faults of a seed for this many peers and this horizon."""


def _draw(seed: int, peers: int, horizon: float, menu: dict[str, int]) -> Schedule:
    draw = random.Random(f"{seed}/faults")  # noqa: S311
    kinds = draw.choices(list(menu), list(menu.values()), k=draw.randint(1, 6))
    faults: list[Fault] = []
    for kind in kinds:
        begin = draw.uniform(0.0, horizon)
        end = begin + min(LONGEST * horizon, draw.expovariate(2.0 / horizon))
        fault = _DRAWERS[kind](draw, peers, begin, end)
        if not _loses_too_many(fault, faults, peers):
            faults.append(fault)
    return Schedule(tuple(sorted(faults, key=lambda fault: fault.at)))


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


Drawer = Callable[[random.Random, int, float, float], Fault]


def _draw_crash(draw: random.Random, peers: int, begin: float, end: float) -> Fault:
    after = None if draw.random() < 0.3 else end - begin
    return Crash(begin, draw.randrange(peers), after, keep_disk=draw.random() < 0.8, silent=draw.random() < 0.3)


def _draw_cut(draw: random.Random, peers: int, begin: float, end: float) -> Fault:
    sender, receiver = draw.sample(range(peers), 2)
    return Cut(begin, end, sender, receiver, one_way=draw.random() < 0.6)


def _draw_partition(draw: random.Random, peers: int, begin: float, end: float) -> Fault:
    apart = tuple(sorted(draw.sample(range(peers), draw.randint(1, peers // 2))))
    return Partition(begin, end, (apart,), silent=draw.random() < 0.5)


def _draw_lie(draw: random.Random, peers: int, begin: float, end: float) -> Fault:
    del end
    peer, *others = draw.sample(range(peers), peers)
    how = draw.choice(("replay", "nan", "poison", "future", "flip", "split", "mute", "equivocate"))
    against = tuple(sorted(others[: draw.randint(1, peers - 1)])) if how in ("split", "equivocate") else ()
    stages = ("", "Advert", "Enrollment", "Ready", "Commitments", "Acknowledged", "Proposal", "Vote")
    return Lie(begin, peer, how, against, draw.choice(stages) if how == "mute" else "")


def _anybody(draw: random.Random, peers: int) -> int | None:
    return None if draw.random() < 0.5 else draw.randrange(peers)


_DRAWERS: dict[str, Drawer] = {
    "Crash": _draw_crash,
    "Freeze": lambda draw, peers, begin, end: Freeze(begin, end, draw.randrange(peers)),
    "Slow": lambda draw, peers, begin, end: Slow(begin, end, draw.randrange(peers), draw.choice((2.0, 20.0))),
    "Cut": _draw_cut,
    "Partition": _draw_partition,
    "Loss": lambda draw, peers, begin, end: Loss(begin, end, draw.choice((0.02, 0.2, 0.5)), _anybody(draw, peers)),
    "Delay": lambda draw, peers, begin, end: Delay(begin, end, draw.expovariate(2.0), _anybody(draw, peers)),
    "Duplicate": lambda draw, peers, begin, end: Duplicate(begin, end, draw.uniform(0.0, 0.3), _anybody(draw, peers)),
    "Reorder": lambda draw, peers, begin, end: Reorder(begin, end, draw.expovariate(2.0), _anybody(draw, peers)),
    "ClockSkew": lambda draw, peers, begin, _: ClockSkew(
        begin, draw.randrange(peers), draw.uniform(0.9, 1.1), draw.choice((0.0, 0.0, draw.expovariate(0.1)))
    ),
    "Stop": lambda draw, peers, begin, _: Stop(begin, draw.randrange(peers)),
    "Lie": _draw_lie,
}
_STANDARD = {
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

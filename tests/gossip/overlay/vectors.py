"""Vectors and results of peers that average with their neighbors."""

import numpy as np

from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import Vector
from p2pfl.core.trace import RoundEnded
from tests.pump import OverlayPump

SIZE = 33


def initial_vectors(roster: tuple[PeerId, ...], size: int = SIZE) -> dict[PeerId, Vector]:
    draw = np.random.default_rng(7)
    return {peer: draw.standard_normal(size).astype(np.float32) for peer in roster}


def keep(peer: PeerId, round: Round, vector: Vector) -> Vector:
    return vector.copy()


def records(pump: OverlayPump, peer: PeerId) -> list[RoundEnded]:
    return [event for event in pump.nodes[peer].events if isinstance(event, RoundEnded)]

"""Pumps whose members upload changes, whole or compressed."""

from dataclasses import replace

import numpy as np

from p2pfl.core.ids import Round
from p2pfl.core.machine import Effect, SendBulk, Vector
from p2pfl.core.upload_log import Checkpoint
from p2pfl.core.wire import Chunk, Part
from p2pfl.crypto.masking.scales import INITIAL_STORED_RANGE, ranges_for
from tests.pump import GroupPump, Node

CLIP = 64.0
VALUES, ROUNDS, RATE = 1024, 9, np.float32(0.5)


class Changing(GroupPump):
    """Notes what each upload has in bytes."""

    masked = True
    change_clip = CLIP

    def __init__(self, members: int, parameters: int = 10, **charter: object) -> None:
        self.sent: dict[tuple[int, Round], int] = {}
        super().__init__(members, parameters, **charter)

    def carry_out(self, place: int, node: Node, effect: Effect) -> None:
        if isinstance(effect, SendBulk) and isinstance(effect.message, Chunk) and effect.message.part is Part.UPLOAD:
            key = place, effect.message.round
            self.sent[key] = self.sent.get(key, 0) + effect.payload.nbytes
        super().carry_out(place, node, effect)


def checkpoint(node: Node, round: int) -> Checkpoint:
    return next(each for each in node.records if isinstance(each, Checkpoint) and each.round == round + 1)


def outcomes(node: Node) -> list[str]:
    return [record.outcome for record in node.rounds]


class Compressed(Changing):
    """Each member steps towards an optimum of its own. The first values are a thousand times as large as the last."""

    change_clip = 0.5
    draws_parts = True

    def __init__(self, members: int = 4, bits: int = 8, parts: int = 1, rounds: int = ROUNDS, group: int = 0) -> None:
        draw = np.random.default_rng(7)
        sizes = np.repeat([1.0, 0.1, 0.01, 0.001], VALUES // 4)
        self.optima = (draw.normal(0, sizes, (members, VALUES)) + sizes).astype(np.float32)
        self.bits, self.parts, self.ranges = bits, parts, ranges_for(VALUES) if bits == 8 else 0
        super().__init__(members, VALUES + self.ranges, rounds=rounds, group_size=group or members)
        self.initial = np.concatenate(
            (np.zeros(VALUES, np.float32), np.full(self.ranges, INITIAL_STORED_RANGE, np.float32))
        )
        self.nodes = {place: Node(self.build(place, None)) for place in range(members)}

    def plan(self, place: int):
        return replace(super().plan(place), parts=self.parts, draws_parts=self.draws_parts, tail_length=self.ranges)

    def masks(self, place: int):
        clip = None if self.bits == 32 else self.change_clip
        return replace(super().masks(place), clip=64.0, ranges=self.ranges, change_clip=clip)

    def step(self, place: int, round: Round, vector: Vector) -> Vector:
        moved = vector.copy()
        moved[:VALUES] += RATE * (self.optima[place] - vector[:VALUES])
        return moved

    def finish(self) -> list[float]:
        """Run to the end; return how far each quarter of the model is from the members' common optimum, relatively."""
        self.run()
        assert len({node.adopted[max(node.adopted)].tobytes() for node in self.nodes.values()}) == 1
        found, best = self.nodes[0].adopted[max(self.nodes[0].adopted)][:VALUES], self.optima.mean(0)
        quarters = zip(np.split(found - best, 4), np.split(best, 4), strict=True)
        return [float(np.linalg.norm(off) / np.linalg.norm(to)) for off, to in quarters]

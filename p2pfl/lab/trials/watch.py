"""Notes what each member's rounds take in a replay, and ends that once enough is known."""

from collections import defaultdict
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.machine import Emit, SendBulk, TimerFired, Train, Trained
from p2pfl.core.trace import RoundEnded
from p2pfl.simulation.invariants import Check, Step
from p2pfl.simulation.simnet import Network

Numbers = NDArray[np.float64]


class Watch(Check):
    """Watches a network whose payloads stand for `scale` times their bytes.

    `knows_enough` is asked whenever all members have ended another round, with `ends`.

    Attributes:
        began, trained, ended: by round, when each member began its steps, had made them, and had ended the round.
        ends: for each round that all have ended, when the last one did.
        left_out: the members that another one has ended a round without.
    """

    network: Network

    def __init__(self, members: int, scale: float, knows_enough: Callable[[list[float]], bool]) -> None:
        self._scale = scale
        self._knows_enough = knows_enough
        self.began: dict[int, Numbers] = defaultdict(lambda: np.zeros(members))
        self.trained: dict[int, Numbers] = defaultdict(lambda: np.zeros(members))
        self.ended: dict[int, Numbers] = defaultdict(lambda: np.zeros(members))
        self.ends: list[float] = []
        self.left_out: set[str] = set()
        self.is_done = False
        self.traffic: dict[int, Numbers] = defaultdict(lambda: np.zeros((2, members)))
        """By round, the bytes that each member has sent, and those that it has received."""
        self._counted = np.zeros((2, members))
        """The bytes of messages without a payload that are in `traffic`."""
        self._last_step_at = 0.0
        self._stretched = 0.0
        """The network's seconds that real peers would not have spent."""

    def step(self, step: Step) -> None:
        """See `Check`."""
        place = step.peer.place
        # Between groups, an early message is dropped and asked for again. The slow clocks lengthen that short wait.
        if type(step.input) is TimerFired:
            self._stretched += self._idle_seconds() * (1 - 1 / self._scale)
        self._last_step_at = self.network.now
        if type(step.input) is Trained:
            self.trained[step.input.round][place] = self._now
        for effect in step.effects:
            if type(effect) is Train:
                self.began[effect.round][place] = self._now
            elif type(effect) is SendBulk:
                self._count_payload(place, effect)
            elif type(effect) is Emit and isinstance(effect.event, RoundEnded) and not self.is_done:
                self.left_out.update(effect.event.absent)
                self._end_round(place, effect.event.round)

    @property
    def _now(self) -> float:
        return self.network.now - self._stretched

    def _idle_seconds(self) -> float:
        """Return for how long no member has worked or sent anything. Either can end in a step that checks miss."""
        peers = self.network.peers
        directions = [direction for peer in peers for direction in peer.outgoing.values()]
        if any(direction.busy for direction in directions):
            return 0.0
        worked = max(max(peer.worker_free_at, peer.core_free_at, peer.disk_free_at) for peer in peers)
        arrived = max((direction.control_at for direction in directions), default=0.0)
        return max(0.0, self.network.now - max(worked, arrived, self._last_step_at))

    def _count_payload(self, place: int, effect: SendBulk) -> None:
        sent, received = self.traffic[effect.message.round]
        for other in effect.peers:
            sent[place] += self._scale * effect.payload.nbytes
            received[self.network.peers[place].outgoing[other].receiver.place] += self._scale * effect.payload.nbytes

    def _end_round(self, place: int, round: int) -> None:
        self.ended[round][place] = self._now
        outgoing = self.network.peers[place].outgoing.values()
        sent = sum(direction.message_bytes for direction in outgoing)
        received = sum(direction.link.directions[direction.receiver_side].message_bytes for direction in outgoing)
        self.traffic[round][:, place] += (sent, received) - self._counted[:, place]
        self._counted[:, place] = (sent, received)
        if self.ended[round].all():
            self.ends += [self._now] * (round + 1 - len(self.ends))
            self.is_done = self._knows_enough(self.ends)
            if self.is_done:
                self.network.halt()

"""The pauses of the fault matrix: honest members stand still at one stage of a round, in groups and in stars.

The networks have the terms of new jobs, with their default timeouts. The invariant `NoRoundLost` judges each run.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from p2pfl.core.machine import Effect, Input
from p2pfl.simulation.chance import stream
from p2pfl.simulation.faults import Freeze, Schedule, Stall
from p2pfl.simulation.generations import NEWEST
from p2pfl.simulation.invariants import InvariantViolated
from p2pfl.simulation.matrix.cases import STAGES
from p2pfl.simulation.matrix.director import DueFault, stage_of
from p2pfl.simulation.matrix.judge import PATIENCE
from p2pfl.simulation.mixes import PAUSE_SECONDS
from p2pfl.simulation.network.host import Host
from p2pfl.simulation.simnet import Network
from p2pfl.simulation.standard import Case, standard_network

PAUSE_STAGES = (*(stage for stage in STAGES if stage != "ReturnedShares"), "Challenge", "Products", "Adopted")
"""The stages that a round without faults has."""
PAUSE_NETWORKS: tuple[dict[str, Any], ...] = (
    {"peers": 3},
    {"peers": 4, "topology": "ring"},
    {"peers": 4},
    {"peers": 3, "noise": 1.0, "clip_norm": 1.0},
    {"peers": 6, "topology": "exponential"},
    {"peers": 6, "group": 3},
    {"peers": 3, "masked": False},
)
"""Fields of `Case`."""


@dataclass(frozen=True, slots=True)
class Pause:
    """Members pause just before a stage.

    Attributes:
        stage: one of `PAUSE_STAGES`.
        seconds: for how long.
        members: how many pause: the first that reach the stage.
        round: in which round.
        fault: `Freeze` stops the process, and `Stall` only its computations and its disk.
    """

    stage: str
    seconds: float
    members: int = 1
    round: int = 0
    fault: type[Freeze | Stall] = Freeze


class PauseDirector:
    """Begins a pause; a `p2pfl.simulation.simnet.Director`. `paused` has the places that it has hit."""

    def __init__(self, pause: Pause) -> None:
        self.pause = pause
        self.paused: set[int] = set()
        self._until: float | None = None

    def step(self, network: Network, peer: Host, input: Input, effects: Sequence[Effect]) -> list[DueFault]:
        """See `Director`."""
        del input
        pause = self.pause
        if peer.place in self.paused or len(self.paused) == pause.members:
            return []
        for index, effect in enumerate(effects):
            if stage_of(effect, peer.place) == (pause.stage, pause.round):
                self.paused.add(peer.place)
                self._until = (
                    self._until or network.now + pause.seconds
                )  # Pauses in a row would add up to a longer one.
                return [DueFault(index, pause.fault(network.now, max(network.now, self._until), peer.place))]
        return []


def draw_pause(seed: int, release: str = NEWEST) -> tuple[Case, Pause]:
    """Return the case of a seed. Successive seeds go through all stages of each network; the rest is random."""
    draw = stream(seed, "matrix/pauses")
    turn, stage = divmod(seed, len(PAUSE_STAGES))
    case = Case(seed, "pauses", Schedule(), rounds=2, release=release, **PAUSE_NETWORKS[turn % len(PAUSE_NETWORKS)])
    return case, Pause(
        PAUSE_STAGES[stage],
        seconds=draw.choice(PAUSE_SECONDS),
        members=draw.choice((1, 1, 2, 2, case.peers)),
        round=draw.randrange(case.rounds),
        fault=draw.choice((Freeze, Freeze, Stall)),
    )


def run_pause(seed: int, release: str = NEWEST) -> str:
    """Run the case of a seed. Return what went wrong, with the command that repeats it, or an empty string."""
    case, pause = draw_pause(seed, release)
    try:
        standard_network(case, director=PauseDirector(pause)).run(PATIENCE)
    except InvariantViolated as violated:
        options = f"--pauses --first {seed} --seeds 1 --release {release}"
        return f"{violated.reason}: python -m p2pfl.simulation.matrix {options}"
    return ""

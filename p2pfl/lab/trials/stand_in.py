"""A member that runs the real protocol on a short vector, and whose local steps only take time."""

import random
from dataclasses import replace

import numpy as np

from p2pfl.core.charter import Charter
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import Machine, Vector
from p2pfl.core.vector_layout import VectorLayout
from p2pfl.crypto.suite import suite
from p2pfl.gossip.exact_sum.party import Party
from p2pfl.gossip.group.grouping import Stars
from p2pfl.gossip.group.machine import GroupMachine
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.group.star_machine import StarMachine
from p2pfl.gossip.halving import half_words_of
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.sharing.history import Evaluation, History
from p2pfl.gossip.sharing.machine import EvaluatingMachine, Sharing
from p2pfl.gossip.sharing.named_sum import Summing, Values
from p2pfl.lab.trials.stars import ChosenStars
from p2pfl.simulation.keyring import SimulatedKeyring
from p2pfl.simulation.network.spec import PeerSpec

_UPDATE = 1e-3
"""The size of an update's values. Equal updates in all rounds always suit sums in 16 bits."""


class _Evaluator:
    """Shares a count and a real number, which take one sum each, as a script's metrics do."""

    def measure(self, rounds: int, average: Vector, average_digest: bytes, *, is_last: bool) -> Values:
        del rounds, average, average_digest, is_last
        return {"examples": np.ones(1, np.int64), "loss": np.ones(1)}

    def compute(self, totals: Values) -> dict[str, float]:
        return {"loss": float(totals["loss"][0])}

    def store(self, evaluation: Evaluation) -> Evaluation:
        return evaluation


def stand_in(
    charter: Charter, place: int, layout: VectorLayout, training_seconds: float, stars: tuple[Stars, ...]
) -> PeerSpec:
    """Return the member at a place of the roster. Any `stars` replace the charter's draws, one for each round."""
    roster = charter.roster()
    update = np.random.default_rng(place).normal(0, _UPDATE, layout.size).astype(np.float32)
    if bound := charter.training.clip_norm:
        update *= min(1.0, bound / 2 / float(np.linalg.norm(update)))

    def train(peer: PeerId, round: Round, vector: Vector, seconds: float, mixed: bool) -> tuple[Vector, float, int]:
        del peer, round, seconds, mixed
        return vector + update, 1.0, 1

    machine, neighbors = _machine(charter, place, layout, stars)
    return PeerSpec(roster[place], charter.names()[place], lambda _: machine, train, neighbors, training_seconds)


def _machine(
    charter: Charter, place: int, layout: VectorLayout, stars: tuple[Stars, ...]
) -> tuple[Machine, tuple[PeerId, ...]]:
    """Return the machine that `p2pfl.node.jobs.training.setup` gives a real peer, and the members it has links to."""
    roster = charter.roster()
    me = roster[place]
    averaging = charter.averaging
    initial = np.zeros(layout.size, np.float32)
    if averaging.is_graph:
        from p2pfl.gossip.overlay.machine import PeerMachine  # noqa: PLC0415 - groups need no networkx
        from p2pfl.gossip.overlay.plan import Plan  # noqa: PLC0415

        gossip = replace(Plan.for_peer(charter, me), parameters=layout.size)
        if averaging.masks == "off":
            return PeerMachine(gossip, initial), tuple(gossip.weights)

    plan = replace(GroupPlan.for_peer(charter, me), parameters=layout.size, max_step=charter.training.clip_norm)
    if stars:
        plan = ChosenStars(**vars(plan), chosen=stars)
    neighbors = tuple(roster[other] for other in plan.neighbors)
    keyring = SimulatedKeyring(b"stand-in", place, len(roster))
    entropy = random.Random(place).randbytes  # noqa: S311 - it must be repeatable, and hides nothing
    masks = None
    if averaging.masks == "on":
        masks = MaskTerms(
            suite("aes"), 32, averaging.clip, entropy, audit=averaging.audit == "full",
            halves=half_words_of(charter, layout),
        )  # fmt: skip
    if charter.shared is not None and charter.shared_metrics:
        party = Party(charter.hash(), me, dict(zip(roster, charter.names(), strict=True)))
        history = History(charter.training.monitor, charter.training.mode)
        sharing = Sharing(Summing(party, suite("aes"), entropy), charter.shared.every, history, _Evaluator())
        return EvaluatingMachine(sharing, plan, keyring, initial, None, masks), neighbors
    if plan.is_group(plan.rounds):
        return GroupMachine(plan, keyring, initial, None, masks), neighbors
    return StarMachine(plan, gossip, keyring, initial, None, masks), neighbors

"""Builds the standard simulated network, on which the protocol is tested against crashes, delays and liars.

Its peers run the real protocol machines, but have no real model: "training" moves a peer's vector toward a fixed point
of its own. A `Case` holds all settings that a run depends on. From it follow each peer's *plan*, which says with whom
it averages (`case_plans.py`), and the *invariants* that watch the run (`case_checks.py`).

Peers average either in random groups, or with their neighbors on a fixed graph. On a graph they need a second plan, for
the *settling*: the plain gossip after training by which their models come to agree.
"""

import math
import random
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import Machine, Vector
from p2pfl.core.moved import Moved
from p2pfl.core.upload_log import Checkpoint, resume
from p2pfl.crypto.charter.beacon import beacon_of
from p2pfl.crypto.suite import suite
from p2pfl.gossip.contribution import noise_of
from p2pfl.gossip.group.machine import GroupMachine
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.group.star_machine import StarMachine
from p2pfl.gossip.halving import half_words_of
from p2pfl.gossip.overlay.plan import Plan
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.simulation.case import CHANGE_CLIP, CLIP, LOCAL_STEPS, Case
from p2pfl.simulation.case_checks import invariants_of
from p2pfl.simulation.case_plans import charter_of, plans_of
from p2pfl.simulation.chance import stream
from p2pfl.simulation.faults import Lie
from p2pfl.simulation.halved import layout_of, rate_in
from p2pfl.simulation.invariants import Check
from p2pfl.simulation.lies import salts
from p2pfl.simulation.simnet import Director, Disk, Network, PeerSpec, SimulatedKeyring

__all__ = ["Case", "standard_network"]

STEP_SECONDS = 0.05
"""The virtual time of one local step."""
SLOWEST = 32.0
"""In the mix `unequal`, a member's steps take up to so many times as long: twice `deadlines.round` in all."""
STRICT_EVERY = 4
"""In every fourth seed, each message is encoded and decoded on its way. That takes a third more time."""
SECRET = b"p2pfl/simulation"
"""The seed of the peers' simulated signatures."""


def standard_network(
    case: Case,
    *,
    strict: bool | None = None,
    log: bool = False,
    director: Director | None = None,
    checks: Sequence[Check] = (),
) -> Network:
    """Return the network of a case, ready to run.

    Args:
        case: what to run.
        strict: whether messages are encoded and decoded; by default for some seeds.
        log: whether to keep everything that happens, for a trace.
        director: starts further faults.
        checks: further invariants.

    Raises:
        InvalidConfig: there is no such topology, or it needs masks.
    """
    plans, settling_plans, weights = plans_of(case)
    salt_lies = [lie for lie in case.schedule().faults if isinstance(lie, Lie) and lie.how == "salts"]
    if salt_lies:  # This lie is told while the charter is signed, so it acts before the run.
        plans = tuple(replace(plan, beacon=_beacon_with(salt_lies[0], case)) for plan in plans)
    parameters = case.words
    initial = np.zeros(parameters, np.float32)
    initial.flags.writeable = False
    specs = []
    for plan in plans:
        settling = settling_plans[plan.me] if settling_plans else None
        specs.append(_spec(plan, settling, weights[plan.me], initial, case))
    return Network(
        specs,
        case.schedule(),
        case.seed,
        charter=plans[0].charter,
        checks=[*invariants_of(case, plans[0], initial), *checks],
        strict=case.seed % STRICT_EVERY == 0 if strict is None else strict,
        log=log,
        quorum=1 if case.only_pauses else max(plans[0].min_survivors, plans[0].new_quorum().needed),
        director=director,
    )


def _beacon_with(lie: Lie, case: Case) -> bytes:
    """Return the beacon, the seed of all groups, after a liar has tried to influence it.

    The beacon is a hash of one random salt from each member, which the *charter*, their signed agreement, holds. The
    liar signs last. It searches for a salt that puts it into its victim's group more often, and asks the others to sign
    the charter again with that salt. If they refuse, as they should, the first draft stays in force.
    """
    draw = stream(case.seed, "salts")
    charter = charter_of(case)
    roster = charter.roster()
    victim = lie.against[0] if lie.against else (lie.peer + 1) % len(roster)
    honest_signers = [salts.Signer() for _ in range(len(roster) - 1)]
    draft = salts.with_salts(charter, draw)
    signed_charter = salts.charter_after_attack(draft, roster[lie.peer], roster[victim], honest_signers, draw)
    return beacon_of(signed_charter)


def _spec(plan: GroupPlan, settling: Plan | None, weight: int, initial: Vector, case: Case) -> PeerSpec:
    """Return one peer for the network. `settling` is None in groups."""
    masks = _mask_terms(case, plan.me) if case.masked else None
    keyring = SimulatedKeyring(SECRET, plan.me, len(plan.roster))

    def build(disk: Disk) -> Machine:
        """Return the peer's machine at its start, or after a crash from what its disk holds."""
        last = disk.checkpoint or Checkpoint(Round(0), initial, None)
        resumed = resume(last, disk.records) if disk.checkpoint or disk.records else None
        if settling is not None:
            return StarMachine(plan, settling, keyring, initial, resumed, masks, weight)
        return GroupMachine(plan, keyring, initial, resumed, masks, weight)

    peer = plan.roster[plan.me]
    others = tuple(plan.roster[place] for place in plan.neighbors)
    # Each peer and each parameter has another optimum, so that a wrong summand or a misplaced chunk shows: peer 3 has
    # values from 3 to 4. They wrap around at `CLIP`, the largest value that a masked sum holds.
    optimum = (plan.me % CLIP + np.arange(plan.parameters) / plan.parameters).astype(np.float32)
    moved = Moved.PARAMETERS

    def train(peer: PeerId, round: Round, vector: Vector, seconds: float, mixed: bool) -> tuple[Vector, float, int]:
        nonlocal moved
        trained, loss, steps = _train(optimum, case, peer, round, vector, seconds, mixed)
        moved = Moved.NOTHING if np.array_equal(trained, vector) else Moved.PARAMETERS
        return trained, loss, steps

    step_seconds = STEP_SECONDS
    if case.mix == "unequal":
        step_seconds *= stream(case.seed, f"speed/{plan.me}").uniform(1.0, SLOWEST)
    return PeerSpec(peer, plan.names[plan.me], build, train, others, step_seconds, keyring.sign, moved=lambda: moved)


def _mask_terms(case: Case, place: int) -> MaskTerms:
    """Return how a peer masks its vectors: whole models have 32 bits a value, and changes of the model have 16."""
    entropy = random.Random(f"{case.seed}/entropy/{place}")  # noqa: S311 - a simulation must be repeatable
    sums_changes = case.bits == 16
    change_clip = CHANGE_CLIP if sums_changes else None
    noise = noise_of(charter_of(case)) if case.noise else None
    halves = half_words_of(charter_of(case), layout_of(case.words)) if case.halved else None
    return MaskTerms(suite("aes"), 32, CLIP, entropy.randbytes, change_clip, noise=noise, halves=halves)


def _train(
    optimum: Vector, case: Case, peer: PeerId, round: Round, vector: Vector, seconds: float, mixed: bool
) -> tuple[Vector, float, int]:
    """Make gradient steps towards the peer's own optimum: as many as fit into `seconds`, but at least one.

    Each step covers a tenth of the remaining distance. Together they move the vector by at most the case's `clip_norm`.

    Returns:
        The new vector, the loss before the steps, and the number of steps.
    """
    del peer, mixed
    steps = LOCAL_STEPS if math.isinf(seconds) else min(LOCAL_STEPS, max(1, int(seconds / STEP_SECONDS)))
    distance = optimum - vector
    squared = float(distance @ distance)
    share = min(1 - 0.9**steps, (case.clip_norm or math.inf) / (math.sqrt(squared) + 1e-9))
    if case.halved:
        share *= rate_in(case.seed, round)
    return vector + distance * np.float32(share), squared, steps

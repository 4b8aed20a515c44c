"""Builds the standard simulated network, on which the protocol is tested against crashes, delays and liars.

Its peers run the real protocol machines, but have no real model: "training" moves a peer's vector toward a fixed point
of its own. *Invariants* watch every step of a run, and fail it if the protocol breaks a promise.

A `Case` holds all settings that a run depends on, and `standard_network` builds its network. The soak test, the fault
matrix and `p2pfl replay` run such cases. A case that went wrong is saved as a file, to be run again.
"""

import json
import math
import random
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from functools import lru_cache, partial
from typing import Any, Literal, NamedTuple, get_args

import numpy as np

from p2pfl.core.charter import Charter, Member
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.guards import guards_of
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import Machine, Vector
from p2pfl.core.terms import PROTECTION, AveragingTerms, Deadlines, ModelTerms, TaskTerms, TrainingTerms
from p2pfl.core.upload_log import Checkpoint, resume
from p2pfl.crypto.charter.beacon import beacon_of
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.crypto.suite import suite
from p2pfl.gossip.contribution import weight_for
from p2pfl.gossip.group.machine import GroupMachine
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.group.star_machine import StarMachine
from p2pfl.gossip.norm_bound import NormBound
from p2pfl.gossip.overlay.plan import Plan
from p2pfl.gossip.round.chunks import bounds
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.simulation.averages import AveragesComputed
from p2pfl.simulation.chance import stream
from p2pfl.simulation.distance import NearHonestMean
from p2pfl.simulation.faults import Lie, Schedule, decode_schedule, encode_schedule
from p2pfl.simulation.fixed_point import FixedPoint
from p2pfl.simulation.invariants import (
    AgreementProven,
    Bounds,
    Check,
    DoneWithLastAverage,
    HonestUnharmed,
    LeastSizes,
    OffersAnswered,
    SpentOnce,
)
from p2pfl.simulation.lies import salts
from p2pfl.simulation.medians import MeansComputed, MediansComputed
from p2pfl.simulation.mixes import MIXES
from p2pfl.simulation.promise import Promise
from p2pfl.simulation.simnet import Director, Disk, Network, PeerSpec, SimulatedKeyring

HORIZON = 6.0
"""Virtual seconds within which faults begin: somewhat longer than the network runs without faults."""
LOCAL_STEPS = 10
STEP_SECONDS = 0.05
STRICT_EVERY = 4
"""In every fourth seed, each message is encoded and decoded on its way. That takes a third more time."""
SECRET = b"p2pfl/simulation"
CLIP = 64.0
"""The largest absolute value in masked sums: above every value that the standard network trains to."""
CHANGE_CLIP = 2.0
"""The same for changes in 16-bit words: below the largest changes of the first rounds, so that some are clipped."""


@dataclass(frozen=True, slots=True)
class Case:
    """All settings that a run of the standard network depends on. Masks and protection are those of new charters.

    Attributes:
        seed: the seed of everything that is random.
        mix: how the faults are drawn: a key of `mixes.MIXES`.
        faults: the faults; None: those that the mix draws.
        peers: the number of peers.
        group: the wanted number of members in a group.
        topology: `groups`, or an overlay on which each peer averages with its neighbors in stars. Stars need masks.
        rounds: the number of rounds with local training.
        words: the number of parameters.
        masked: whether masks hide the updates.
        bits: 16 to sum the changes from the last average as integers of 16 bits; 32 to sum whole models.
        clip_norm: the largest L2 norm of an update; 0 for no limit.
        protection: which protections against dishonest members are in force; see `AveragingTerms`.
        weighted: whether members have the weights 1/n, 2/n, ..., 1 in averages, as if by their numbers of samples.
        median: whether members take the median over the groups' averages.
        measured: whether members prove that no update is longer than `clip_norm`.
        combined: whether a large consortium takes the mean of its groups' averages where all need the same average.
        together: whether all members need the same average in each round, as with `training.patience`.
        says: a note for people on what went wrong when the case was saved. It has no effect on the run.
    """

    seed: int
    mix: str = "standard"
    faults: Schedule | None = None
    peers: int = 8
    group: int = 4
    rounds: int = 3
    words: int = 64
    masked: bool = True
    topology: str = "groups"
    weighted: bool = False
    bits: int = 32
    median: bool = False
    clip_norm: float = 0.0
    protection: int = PROTECTION
    measured: bool = False
    combined: bool = True
    together: bool = False
    says: str = ""

    def schedule(self) -> Schedule:
        """Return the faults of the run."""
        return self.faults if self.faults is not None else MIXES[self.mix](self.seed, self.peers, HORIZON)


class Plans(NamedTuple):
    """What the peers derive from a case's charter, each by place.

    Attributes:
        rounds: the plans of the rounds in groups or stars.
        settling: the plans of the gossip that follows the training on an overlay; none in groups.
        weights: in averages, in units of 1 / WEIGHT_ONE.
    """

    rounds: tuple[GroupPlan, ...]
    settling: tuple[Plan, ...]
    weights: tuple[int, ...]


def charter_of(case: Case) -> Charter:
    """Return the charter of a simulated consortium, without salts and signatures."""
    masks: Literal["on", "off"] = "on" if case.masked else "off"
    topology: Any = case.topology
    protection: Any = case.protection if case.protection > 1 else None
    digits = len(str(case.peers - 1))  # Leading zeros make the names sort by place.
    members = tuple(
        Member(name=f"m{place:0{digits}}", peer_id=f"peer-{place}", addresses=("/memory",))
        for place in range(case.peers)
    )
    charter = Charter(
        name="simulated",
        task=TaskTerms(source="digits", sha256="0" * 64),
        model=ModelTerms(file="m.safetensors", sha256="0" * 64, parameters=case.words),
        training=TrainingTerms(
            rounds=case.rounds, local_steps=LOCAL_STEPS, window=2.0, clip_norm=case.clip_norm,
            patience=case.rounds if case.together else None,
        ),
        averaging=AveragingTerms(
            topology=topology,
            masks=masks,
            group_size=case.group,
            settle_rounds=10 if topology == "groups" else 100,
            weights="samples" if case.weighted else "equal",
            samples_max=case.peers if case.weighted else None,
            protection=protection,
        ),
        deadlines=Deadlines(start=10.0, round=8.0, heartbeat=2.0, silence=6.0),
        members=members,
    )  # fmt: skip
    return charter.grown() if case.combined else charter  # `grown` adds the settings for large consortia.


@lru_cache(maxsize=8)
def _plans(case: Case) -> Plans:
    charter = charter_of(case)
    settling = () if case.topology == "groups" else tuple(Plan.for_peer(charter, peer) for peer in charter.roster())
    weights = tuple(weight_for(charter.averaging, place + 1) for place in range(case.peers))
    plans = (GroupPlan.for_peer(charter, peer) for peer in charter.roster())
    limit = NormBound.of(charter, case.clip_norm, case.words)
    changed = (
        replace(plan, max_step=case.clip_norm, has_median=case.median, are_measured=case.measured, norm_bound=limit)
        for plan in plans
    )
    return Plans(tuple(changed), settling, weights)


def plans_of(case: Case) -> Plans:
    """Return the peers' plans and weights.

    Raises:
        InvalidConfig: there is no such topology, or it needs masks.
    """
    known = get_args(AveragingTerms.model_fields["topology"].annotation)
    if case.topology not in known:
        raise InvalidConfig(f"no topology is named {case.topology}; there are {', '.join(known)}")
    if case.topology != "groups" and not case.masked:
        raise InvalidConfig(f"the topology {case.topology} averages in stars, which need masks; drop --no-masks")
    # Plans do not depend on these fields. With fixed values, all seeds share one entry of the cache.
    return _plans(replace(case, seed=0, mix="none", faults=None, bits=32, says=""))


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
    plans, settling, weights = plans_of(case)
    salt_lies = [lie for lie in case.schedule().faults if isinstance(lie, Lie) and lie.how == "salts"]
    if salt_lies:  # This lie is told while the charter is signed, so it acts before the run.
        plans = tuple(replace(plan, beacon=_beacon_with(salt_lies[0], case)) for plan in plans)
    initial = np.zeros(case.words, np.float32)
    initial.flags.writeable = False
    specs = [_spec(plan, settling[plan.me] if settling else None, weights[plan.me], initial, case) for plan in plans]
    return Network(
        specs,
        case.schedule(),
        case.seed,
        charter=plans[0].charter,
        checks=[*_invariants(case, plans[0], initial), *checks],
        strict=case.seed % STRICT_EVERY == 0 if strict is None else strict,
        log=log,
        quorum=plans[0].min_survivors,
        director=director,
    )


def _invariants(case: Case, plan: GroupPlan, initial: Vector) -> list[Check]:
    """Return what every run is checked for, given any peer's plan."""
    promise = _promise(case, plan, initial)
    checks = [
        SpentOnce(),
        OffersAnswered(),
        Bounds(),
        _check_of_averages(case, plan, promise),
        HonestUnharmed(plan.roster, case.schedule().liars),
        LeastSizes(plan.min_survivors, has_median=case.median or plan.combines),
        NearHonestMean(promise),
    ]
    if case.topology == "groups":
        checks += [AgreementProven(), DoneWithLastAverage(case.rounds)]
    return checks


def _check_of_averages(case: Case, plan: GroupPlan, promise: Promise) -> AveragesComputed:
    """Return the invariant that each average that a peer adopts is what the uploads of its round give."""
    # On an overlay, gossip follows the training, and its averages are not checked here.
    checked_rounds = math.inf if case.topology == "groups" else case.rounds
    # At the highest protection, the rounds after training take medians in place of means.
    first_median_round = case.rounds if guards_of(case.protection).checks_all else math.inf
    model_encoding = FixedPoint(CLIP)
    change_encoding = FixedPoint(CHANGE_CLIP, 16)
    # The three classes take the same arguments. They differ in how they expect the groups' averages to be combined.
    arguments = (
        promise.initial, bounds, model_encoding, checked_rounds, change_encoding, promise.radius, first_median_round,
    )  # fmt: skip
    check: AveragesComputed
    if case.median:
        check = MediansComputed(*arguments)
        check.groups = len(plan.groups(Round(0)))
        check.training = case.rounds
    elif plan.combines:
        check = MeansComputed(*arguments)
        check.rounds = promise.means
        check.is_masked = case.masked
    else:
        check = AveragesComputed(*arguments)
    return check


def _beacon_with(lie: Lie, case: Case) -> bytes:
    """Return the beacon, the seed of all groups, after a liar has tried to influence it.

    The beacon is a hash of one random salt from each member. The liar signs the charter last, and tries other salts to
    be in its victim's group more often. That only works if the honest members sign the charter again.
    """
    draw = stream(case.seed, "salts")
    charter = charter_of(case)
    roster = charter.roster()
    victim = lie.against[0] if lie.against else (lie.peer + 1) % len(roster)
    honest_signers = [salts.Signer() for _ in range(len(roster) - 1)]
    draft = salts.with_salts(charter, draw)
    return beacon_of(salts.in_force(draft, roster[lie.peer], roster[victim], honest_signers, draw))


def _promise(case: Case, plan: GroupPlan, initial: Vector) -> Promise:
    """Return the settings from which invariants derive how far an average may be from that of the honest peers."""
    return Promise(
        initial,
        members=case.peers,
        rounds=case.rounds,
        clip=CLIP if case.masked else math.inf,
        change_clip=CHANGE_CLIP,
        least_sum=plan.min_survivors,
        least_weight=plan.min_weight / WEIGHT_ONE,
        clip_norm=case.clip_norm,
        protection=case.protection,
        has_median=case.median,
        are_measured=case.measured,
        means=frozenset(round for round in range(case.rounds) if plan.takes_mean(Round(round))),
    )


def _spec(plan: GroupPlan, settling: Plan | None, weight: int, initial: Vector, case: Case) -> PeerSpec:
    """Return one peer for the network. `settling` is its plan for gossip on an overlay; None in groups."""
    entropy = random.Random(f"{case.seed}/entropy/{plan.me}")  # noqa: S311 - a simulation must be repeatable
    change_clip = CHANGE_CLIP if case.bits == 16 else None
    masks = MaskTerms(suite("aes"), 32, CLIP, entropy.randbytes, change_clip) if case.masked else None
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
    # Each peer and each parameter has another optimum, so that a wrong summand or a misplaced chunk shows.
    optimum = (plan.me % CLIP + np.arange(plan.parameters) / plan.parameters).astype(np.float32)
    train = partial(_train, optimum, case.clip_norm or math.inf)
    return PeerSpec(peer, plan.names[plan.me], build, train, others, STEP_SECONDS, keyring.sign)


def _train(
    optimum: Vector, max_norm: float, peer: PeerId, round: Round, vector: Vector, seconds: float, mixed: bool
) -> tuple[Vector, float, int]:
    """Make gradient steps towards the peer's own optimum: as many as fit into `seconds`, but at least one.

    Each step covers a tenth of the remaining distance. Together they move the vector by at most `max_norm`.

    Returns:
        The new vector, the loss before the steps, and the number of steps.
    """
    del peer, round, mixed
    steps = LOCAL_STEPS if math.isinf(seconds) else min(LOCAL_STEPS, max(1, int(seconds / STEP_SECONDS)))
    distance = optimum - vector
    squared = float(distance @ distance)
    share = min(1 - 0.9**steps, max_norm / (math.sqrt(squared) + 1e-9))
    return vector + distance * np.float32(share), squared, steps


# Files


def encode_case(case: Case) -> str:
    """Return the text of a case's file."""
    values = asdict(case) | {"faults": None if case.faults is None else encode_schedule(case.faults)}
    return json.dumps({"case": 1} | values, indent=1) + "\n"


def decode_case(text: str) -> Case:
    """Read the text of a case's file.

    Raises:
        InvalidConfig: it is not a case.
    """
    try:
        values: dict[str, Any] = json.loads(text)
        if values.pop("case") != 1:
            raise InvalidConfig("this version reads cases of version 1 only")
        faults = values.pop("faults")
        # Cases that were saved before these settings existed ran without them.
        values = {"masked": False, "protection": 1, "combined": False} | values
        return Case(**values, faults=None if faults is None else decode_schedule(faults))
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise InvalidConfig(f"not a case of the simulated network: {error!r}") from error

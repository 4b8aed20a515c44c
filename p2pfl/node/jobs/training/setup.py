"""Builds a `Peer` from a member's folder: loads and checks the charter, keys, data, trainer and transport.

Groups and secure aggregation get a `GroupPlan`, and plain gossip on a fixed graph gets a `Plan`.
"""

import os
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Protocol

from safetensors.torch import load_file

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ids import PeerId
from p2pfl.core.machine import Machine, Vector
from p2pfl.core.terms import ABSENT, LOW_PROTECTION
from p2pfl.core.text import quoted
from p2pfl.core.trace import Event, PeerStarted
from p2pfl.core.upload_log import Resume
from p2pfl.core.vector_layout import VectorLayout
from p2pfl.crypto.charter.signing import charter_faults
from p2pfl.crypto.keyring import Keyring, Signer
from p2pfl.crypto.suite import suite
from p2pfl.gossip.contribution import noise_of
from p2pfl.gossip.group.machine import GroupMachine
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.group.star_machine import StarMachine
from p2pfl.gossip.halving import half_words_of
from p2pfl.gossip.last_average import LastAverage
from p2pfl.gossip.norm_bound import bound_for
from p2pfl.gossip.overlay.machine import PeerMachine
from p2pfl.gossip.overlay.plan import Plan
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.sharing.machine import EvaluatingMachine, Sharing
from p2pfl.learning.constants import tensors_of
from p2pfl.learning.task import Data, Task
from p2pfl.learning.trainers.step_size import honest_step
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.learning.vector import flatten, load_model
from p2pfl.learning.vector import layout as layout_of
from p2pfl.node.charter.membership import own_membership
from p2pfl.node.disk.charter_file import code_files, load_charter
from p2pfl.node.disk.federation import Federation, open_federation
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.person_file import required_unit
from p2pfl.node.disk.run_files import FIRST_LAYERS_FILE, START_FILE
from p2pfl.node.disk.seed_file import seed_for
from p2pfl.node.disk.warnings_file import add_warning
from p2pfl.node.jobs.training.kept_split import for_training
from p2pfl.node.jobs.training.member_data import data_of, member_weight, noisy_count, trainer_of
from p2pfl.node.jobs.training.script.task import link_of, with_script
from p2pfl.node.jobs.training.shared_statistics import SharedStatistics
from p2pfl.node.monitoring.advice import protection_step
from p2pfl.node.network.site import Site
from p2pfl.node.network.transport import PeerTransport

GATHER_SECONDS = 10.0
"""How long the peers wait for absent members before round 0, if the charter continues an earlier training. A guess: the
running peers have just agreed on the starting model, and a member that comes later catches up."""

RING_BITS = 32
"""Size of the integers that masked sums are computed with."""
_VALUE_BYTES = 4  # float32


class TrainingMachine(Machine, Protocol):
    """The protocol of a training."""

    @property
    def last_average(self) -> LastAverage | None:
        """The last average that this peer adopted; None before the first."""


class InitialVector:
    """The initial model, handed out once and then released: it takes as much memory as any model."""

    def __init__(self, vector: Vector) -> None:
        self._vector: Vector | None = vector
        self.size = len(vector)

    def take(self) -> Vector:
        """Return the vector, and forget it.

        Raises:
            RuntimeError: the vector was taken before.
        """
        vector = self._vector
        self._vector = None
        if vector is None:
            raise RuntimeError("the initial model was taken before")
        return vector


@dataclass(frozen=True)
class Peer:
    """A peer that has passed every check and can run.

    Attributes:
        home: the member's folder.
        federation: the charter, its task and its initial model.
        transport: the network; not listening yet.
        signer: the member's keys.
        trainer: makes the local steps.
        initial: the vector before round 0, as the protocol averages it.
        started: the first event of its trace.
        plan: what the protocol needs to know of the charter.
        weight: the weight of this member's updates, in units of 1 / WEIGHT_ONE.
        data: this member's examples.
        seed: this member's random seed for the training.
        count: the number of its training examples or persons plus noise, if the charter hides the true one; else None.
        notes: for the user, one line on each unusual thing in how this member's files were read.
        is_served: whether it runs in a process of `p2pfl serve`, which does all that is not training.
        sharing: how it shares metrics, once its run has opened their files; None if it shares none.
    """

    home: Home
    federation: Federation
    transport: PeerTransport
    signer: Signer
    trainer: Trainer
    initial: InitialVector
    started: PeerStarted
    plan: Plan | GroupPlan
    weight: int
    data: Data
    seed: int = field(repr=False)
    notes: tuple[str, ...] = ()
    is_served: bool = False
    count: int | None = None
    sharing: Sharing | None = None

    @classmethod
    def prepare(
        cls,
        home: Home,
        transport: PeerTransport | None = None,
        signer: Signer | None = None,
        *,
        trains: bool = True,
        watch: Callable[[Event], None] = lambda _: None,
    ) -> Peer:
        """Check a member's folder, and load everything that its peer needs.

        Args:
            home: the member's folder.
            transport: given by `p2pfl serve`, which owns the network. By default the peer makes its own.
            signer: given by `p2pfl serve`, which owns the keys. By default they are read from the folder.
            trains: whether the peer is going to train. If a user's script makes its steps, it then waits here until
                that script has connected, and sums its statistics with the other members.
            watch: is told whom that sum waits for.

        Raises:
            InvalidConfig: something in the folder is missing or wrong.
        """
        charter = load_charter(home.charter_path)
        if code_files(charter) and not charter_faults(charter):  # Opening runs code, so this key must have signed.
            signer = signer or home.signer(charter.security.suite)
            own_membership(home, charter, signer.identity)
        federation = open_federation(home.charter_path)
        charter = federation.charter
        if trains and charter.averaging.has_low_protection:
            raise InvalidConfig(f"{home.charter_path}: {LOW_PROTECTION}; {protection_step(quoted(home.path))}")
        # Pin the run's folder, so that it stays the same even if the charter's file is replaced.
        home = replace(home, run=home.run_path)
        signer = signer or home.signer(charter.security.suite)
        identity = signer.identity
        member = own_membership(home, charter, identity)

        def network() -> PeerTransport:
            return transport or _own_transport(home, charter, signer, _VALUE_BYTES * charter.model.parameters)

        statistics = SharedStatistics(home, charter, signer, network, watch)
        member_task = federation.of_member(home.data).task.task
        unit = required_unit(home, charter)
        task = with_script(member_task, charter, home.run_path, trains=trains, summer=statistics.totals, unit=unit)
        federation = federation.with_task(task)
        # If the table has changed since this run began, its rows stay in their former training or held-out part.
        data = for_training(data_of(home, charter, task), home.run_path, charter, home.data)

        seed = seed_for(home.run_path, home.config.seed)
        link = link_of(task)
        count, is_count_new = noisy_count(home, charter, data, None if link is None else link.hello.noisy_count)
        trainer = trainer_of(home, charter, task, data, seed, count, is_count_new=is_count_new)
        if link is not None and link.account is not None:
            link.account.is_count_new = is_count_new
        weight = member_weight(charter, data.count() if count is None else count)
        initial = _initial_vector(home, federation, trainer)
        plan = plan_for(charter, identity.peer_id, task, trainer.layout)

        started = PeerStarted(
            member=member.name,
            peer=identity.peer_id,
            charter=charter.hash().hex(),
            neighbors=_neighbor_names(plan),
            parameters=trainer.size,
            examples=data.count(),
        )
        is_served = transport is not None
        deadlines = charter.deadlines
        if is_served and link_of(task) is not None and deadlines.training is None:
            # The first script must not fail for lack of others. `driving.py` counts `start` from the second one.
            alone = max(deadlines.start, deadlines.absent or ABSENT)
            plan = replace(plan, deadlines=deadlines.model_copy(update={"start": alone}))
        transport = transport or _own_transport(home, charter, signer, model_bytes=_VALUE_BYTES * initial.size)
        return cls(
            home=home,
            federation=federation,
            transport=transport,
            signer=signer,
            trainer=trainer,
            initial=initial,
            started=started,
            plan=plan,
            weight=weight,
            data=data,
            seed=seed,
            notes=data.notes,
            is_served=is_served,
            count=count,
        )

    @property
    def has_persons(self) -> bool:
        """Whether DP-SGD samples persons at this member."""
        link = link_of(self.federation.task.task)
        return self.data.persons is not None if link is None else link.hello.unit == "person"

    def machine(self, initial: Vector, resume: Resume | None) -> TrainingMachine:
        """Return the peer's protocol, at round 0 or where `resume` says.

        There are three: `GroupMachine` averages in changing groups, `StarMachine` with masks among the neighbors in a
        fixed graph, and `PeerMachine` among such neighbors without masks. `EvaluatingMachine` extends the first.
        """
        if not isinstance(self.plan, GroupPlan):
            return PeerMachine(self.plan, initial, resume, self.weight)
        keyring = Keyring(self.signer, self.federation.charter)
        if self.sharing is not None:
            return EvaluatingMachine(self.sharing, self.plan, keyring, initial, resume, self.masks(), self.weight)
        if self.plan.is_group(self.plan.rounds):
            return GroupMachine(self.plan, keyring, initial, resume, self.masks(), self.weight)
        # After the training, the peers bring their models together by plain gossip, which needs a plan of its own.
        settling = Plan.for_peer(self.federation.charter, PeerId(self.started.peer))
        settling = replace(settling, parameters=len(initial))
        return StarMachine(self.plan, settling, keyring, initial, resume, self.masks(), self.weight)

    def masks(self) -> MaskTerms | None:
        """Return how the charter masks updates; None if it does not."""
        charter = self.federation.charter
        averaging = charter.averaging
        if averaging.masks == "off":
            return None
        cipher_suite = suite(charter.security.suite, clock=time.perf_counter)
        audit = averaging.audit == "full"
        layout = self.trainer.layout
        return MaskTerms(
            cipher_suite, RING_BITS, averaging.clip, os.urandom, averaging.max_change, audit, noise_of(charter),
            ranges=layout.ranges, halves=half_words_of(charter, layout),
        )  # fmt: skip

    def chartered_addresses(self) -> dict[PeerId, tuple[str, ...]]:
        """Return the addresses of all other members that the charter gives."""
        return {
            PeerId(member.peer_id): member.addresses
            for member in self.federation.charter.members
            if member.peer_id != self.started.peer
        }


def _initial_vector(home: Home, federation: Federation, trainer: Trainer) -> InitialVector:
    """Load the starting model into the trainer, and return it as the vector that peers average."""
    continued_model = home.run_path / START_FILE  # exists only if the charter continues an earlier training
    load_model(continued_model if continued_model.exists() else federation.model_path, trainer.model)
    if (home.run_path / FIRST_LAYERS_FILE).exists():
        _load_personal_layers(home, trainer)
    return InitialVector(trainer.begin(flatten(trainer.model)))


def _load_personal_layers(home: Home, trainer: Trainer) -> None:
    carried = load_file(home.run_path / FIRST_LAYERS_FILE)
    tensors = tensors_of(trainer.model)
    for name in sorted(carried.keys() & layout_of(trainer.model).names):
        if carried[name].shape == tensors[name].shape:
            tensors[name].detach().copy_(carried[name])
        else:
            add_warning(home.run_path, f"the personal tensor {name} has a new shape, and so begins untrained")


def _own_transport(home: Home, charter: Charter, signer: Signer, model_bytes: int) -> PeerTransport:
    from p2pfl.node.libp2p.circuits import Needs  # noqa: PLC0415 - a job's process needs no libp2p
    from p2pfl.node.libp2p.forwarding import ForwardingTerms  # noqa: PLC0415
    from p2pfl.node.libp2p.host import Libp2pTransport  # noqa: PLC0415

    site = Site.of(home.config, home.path)
    needs = Needs(model_bytes, charter.deadlines.round)
    forwarding = ForwardingTerms.of(charter, home.config)
    return Libp2pTransport.under(
        charter, signer.identity.seed(), site, relay=home.config.relay, needs=needs, forwarding=forwarding
    )


def plan_for(charter: Charter, me: PeerId, task: Task, layout: VectorLayout) -> Plan | GroupPlan:
    """Return a peer's plan with all that depends on its task, and on the layout of the averaged vector."""
    step = honest_step(task, charter)
    plan = _plan_of(charter, me, layout, max_step=step if layout.is_clipped else 0.0)
    plan = replace(plan, norm_bound=bound_for(charter, step, layout))
    if isinstance(plan, GroupPlan):
        plan = replace(plan, start_timeout=charter.start_timeout)
    return plan if charter.continues is None else replace(plan, gather=GATHER_SECONDS)


def _plan_of(charter: Charter, me: PeerId, layout: VectorLayout, max_step: float) -> Plan | GroupPlan:
    """Return what a peer's protocol needs to know of the charter.

    Args:
        charter: the charter.
        me: this peer's id.
        layout: that of the averaged vector.
        max_step: the largest L2 norm by which a round's local steps move it; 0 for no limit.

    Raises:
        InvalidConfig: the topology does not exist for this many members, or nothing limits the norm of an update that
            members have to prove.
    """
    if not charter.averaging.is_graph or charter.averaging.masks == "on":
        plan = replace(
            GroupPlan.for_peer(charter, me), parameters=layout.size, tail_length=layout.tail_length, max_step=max_step
        )
        if plan.are_measured and not max_step:
            raise InvalidConfig(
                "averaging.defense is norm-check, and the task's `measure` writes statistics into the model, which no "
                "norm limits; remove `measure` from the task, or defense from the charter"
            )
        return plan
    return replace(Plan.for_peer(charter, me), parameters=layout.size, max_step=max_step)


def _neighbor_names(plan: Plan | GroupPlan) -> tuple[str, ...]:
    """Return the names of the members that a peer waits for at its start."""
    if isinstance(plan, GroupPlan):
        return tuple(plan.names[place] for place in plan.adjacent)
    return tuple(plan.names[peer] for peer in plan.weights)

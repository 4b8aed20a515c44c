"""A script's job over thin and unsteady links: the real protocol machines in virtual time, under a new job's terms.

Each local round of each member adds to a parameter of its own, so a model shows whose rounds are in it. To save CPU
time, the model has `WORDS` parameters. Links, CPUs and the protocol's lowest rates are slowed by the same factor, so
every transfer and timeout takes as long as with the whole model.
"""

import random
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from string import ascii_lowercase
from typing import Any
from unittest.mock import patch

import numpy as np

from p2pfl.core.charter import Charter
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import Machine, Vector
from p2pfl.core.settings import merged
from p2pfl.core.trace import PeerFinished, RoundEnded
from p2pfl.core.upload_log import Checkpoint, resume
from p2pfl.crypto.suite import suite
from p2pfl.gossip.contribution import weight_for
from p2pfl.gossip.group.machine import GroupMachine
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.group.star_machine import StarMachine
from p2pfl.gossip.overlay.machine import PeerMachine
from p2pfl.gossip.overlay.plan import Plan
from p2pfl.gossip.round import traffic
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.node.charter.defaults import new_draft, with_defaults
from p2pfl.simulation.faults import Fault, Schedule
from p2pfl.simulation.invariants import Check, InvariantViolated
from p2pfl.simulation.simnet import Conditions, Disk, Network, PeerSpec, SimulatedKeyring

WORDS = 4096
"""The parameters of the scaled model. With far fewer, the headers of chunks would count in the traffic."""
MBIT = 125e3
"""The bytes a second of one Mbit/s."""
FAST = (100, 100)
TICK = 0.1
"""The virtual seconds of a local step."""


@dataclass(frozen=True)
class Job:
    """All that a run depends on. Members are named a, b, c and so on, and sequences have an entry for each.

    Attributes:
        mbits: the Mbit/s up and down.
        parameters: of the model that the run stands for.
        seconds: of a local round; one number if they are the same for all.
        terms: the proposer's settings, such as `{"averaging": {"topology": "ring"}}`. None leaves out a default.
        samples: the sizes of the datasets, which count if the terms ask for weights.
        step: what a local round adds to its parameter. The less it is, the sooner a graph has settled.
    """

    mbits: Sequence[tuple[float, float]]
    parameters: float = 25e6
    rounds: int = 3
    seconds: float | Sequence[float] = 60.0
    faults: Sequence[Fault] = ()
    terms: Mapping[str, Any] = field(default_factory=dict)
    samples: Sequence[int] = ()
    step: float = 1.0
    seed: int = 0

    def charter(self) -> Charter:
        """Return the charter, with the defaults of `p2pfl propose`."""
        names = ascii_lowercase[: len(self.mbits)]
        values = {
            "name": f"links-{self.seed}",
            "task": {"source": "script", "sha256": "0" * 64},
            "model": {"file": "m.safetensors", "sha256": "0" * 64, "parameters": WORDS},
            "training": {"rounds": self.rounds},
            "members": [{"name": name, "peer_id": f"peer-{name}", "addresses": ["/memory"]} for name in names],
        }
        return with_defaults(new_draft(merged(values, self.terms), "the job"), self.terms)


class Run:
    """Runs a job until all members have ended, or for `patience` virtual seconds after the last fault.

    Attributes:
        failure: which of the `checks` failed, or who did not end; empty if nothing went wrong.
        rounds: by member and round, when and how it ended.
        ends: by member, how its job ended, if it has.
    """

    def __init__(
        self, job: Job, patience: float = 36_000.0, checks: Sequence[Check] = (), *, log: bool = False
    ) -> None:
        self.job = job
        self.charter = charter = job.charter()
        self.plan = GroupPlan.for_peer(charter, charter.roster()[0])
        self.failure = ""
        scale = job.parameters / WORDS
        rates = tuple((up * MBIT / scale, down * MBIT / scale) for up, down in job.mbits)
        conditions = Conditions(latency=0.025, spread=0.1, compute=1e9 / scale, start=0.0, rates=rates)
        with _lowest_rates_divided(scale):
            self.network = Network(
                [_peer(job, charter, peer) for peer in charter.roster()], Schedule(tuple(job.faults)), job.seed,
                charter=charter.hash(), conditions=conditions, checks=checks, log=log,
            )  # fmt: skip
            try:
                self.network.run(patience)
            except InvariantViolated as violated:
                self.failure = violated.reason
        events = [(host.place, at, event) for host in self.network.peers for at, event in host.events]
        self.rounds = {(who, event.round): (at, event) for who, at, event in events if isinstance(event, RoundEnded)}
        self.ends = {who: event for who, _, event in events if isinstance(event, PeerFinished)}

    def sums_with(self, member: int) -> int:
        """Return how many training rounds ended for a member with a sum that has its update."""
        ended = (event for (who, _), (_, event) in self.rounds.items() if who == member and not event.settling)
        return sum(event.outcome == "full" for event in ended)

    def models_sent(self, member: int) -> float:
        """Return all that a member has sent, in models."""
        return self.network.peers[member].sent_bytes / (4 * WORDS)

    def weights(self, member: int = 0) -> Vector:
        """Return [rounds, members]: how much each local round counts in a member's last model; 1 is as in FedAvg."""
        members = len(self.job.mbits)
        model = self.network.peers[member].last_model
        return model[: self.job.rounds * members].reshape(-1, members) * members / self.job.step

    def __str__(self) -> str:
        lines = [f"{self.network.now:.0f} s, {self.network.steps} inputs. {self.failure}"]
        for who, name in enumerate(self.plan.names):
            lines.append(f"{name} sent {self.models_sent(who):.2f} models; {self.ends.get(who)}")
            lines += [
                f"  {at:8.1f} round {round} {event.outcome} with {''.join(event.heard)} {event.absent or event.reason}"
                for (member, round), (at, event) in self.rounds.items()
                if member == who and (round <= self.job.rounds or event.absent)
            ]
        return "\n".join(lines)


@contextmanager
def _lowest_rates_divided(scale: float) -> Iterator[None]:
    """Divide the rates from which the protocol derives its timeouts, in every module that has imported them."""
    divided = {name: getattr(traffic, name) / scale for name in ("MIN_RATE", "MIN_WORK")}
    modules = [module for name, module in sys.modules.items() if name.startswith("p2pfl.gossip.")]
    with ExitStack() as patches:
        for module in modules:
            for name in divided.keys() & vars(module).keys():
                patches.enter_context(patch.object(module, name, divided[name]))
        yield


def _peer(job: Job, charter: Charter, peer: PeerId) -> PeerSpec:
    plan = replace(GroupPlan.for_peer(charter, peer), start_timeout=charter.start_timeout)
    members = len(plan.roster)
    initial = np.zeros(WORDS, np.float32)
    initial.flags.writeable = False
    keyring = SimulatedKeyring(b"links", plan.me, members)
    entropy = random.Random(f"{job.seed}/{plan.me}")  # noqa: S311 - a simulation must be repeatable
    is_masked = charter.averaging.masks == "on"
    masks = MaskTerms(suite("aes"), 32, charter.averaging.clip, entropy.randbytes) if is_masked else None
    weight = weight_for(charter.averaging, job.samples[plan.me] if job.samples else 1)
    steps = int(np.broadcast_to(job.seconds, members)[plan.me] / TICK)

    def build(disk: Disk) -> Machine:
        last = disk.checkpoint or Checkpoint(Round(0), initial, None)
        resumed = resume(last, disk.records) if disk.checkpoint or disk.records else None
        if plan.graph is None:
            return GroupMachine(plan, keyring, initial, resumed, masks, weight)
        if not is_masked:
            return PeerMachine(Plan.for_peer(charter, peer), initial, resumed, weight)
        return StarMachine(plan, Plan.for_peer(charter, peer), keyring, initial, resumed, masks, weight)

    def train(_peer: PeerId, round: Round, vector: Vector, _window: float, _mixed: bool) -> tuple[Vector, float, int]:
        # All other parameters move a little, too, so that no two chunks of a sum are equal.
        update = np.random.default_rng([plan.me, round]).random(WORDS, np.float32) / WORDS**0.5
        update[: job.rounds * members] = 0
        update[round * members + plan.me] = 1
        return vector + job.step * update, 1.0, steps

    others = tuple(plan.roster[place] for place in plan.neighbors)
    return PeerSpec(peer, plan.names[plan.me], build, train, others, TICK, keyring.sign)

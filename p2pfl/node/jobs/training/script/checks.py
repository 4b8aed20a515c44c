"""What a peer checks of its script: its code and `same=` against the other members', and each of its updates.

The member that has made a mistake is told in its script. A script that is ended for one leaves the peer running, and a
corrected one takes over the same round.
"""

from collections.abc import Callable, Collection
from typing import Protocol

import numpy as np
import trio

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ids import PeerId
from p2pfl.core.machine import Vector
from p2pfl.core.text import round_text
from p2pfl.core.trace import Event, RoundEnded
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.overlay.plan import Plan
from p2pfl.learning.constants import float_buffers
from p2pfl.learning.loading.members import is_personal
from p2pfl.learning.tensors.raw_tensor import read_raw_tensors
from p2pfl.learning.tensors.tensor_names import some
from p2pfl.learning.trainers.rounds import LocalResult
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.node.disk.federation import Federation
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.mistakes_file import Mistake, add_mistake
from p2pfl.node.disk.run_files import REFUSED_FILE, START_FILE
from p2pfl.node.disk.store import KEY_MODE, write_atomic
from p2pfl.node.disk.warnings_file import add_warning, remove_warning
from p2pfl.node.jobs.training.script.link import ScriptLink
from p2pfl.node.jobs.training.script.messages import Hello, Refusal, Train, TrainAnswer
from p2pfl.node.jobs.training.script.same_code import SameCode
from p2pfl.node.jobs.training.script.same_values import SameValues
from p2pfl.node.jobs.training.script.update_fault import Summed, update_fault
from p2pfl.node.jobs.training.update_watch import UpdateWatch
from p2pfl.node.network.transport import PeerTransport

CLIPPED = Mistake(
    "update-clipped",
    "in {round} this member's update was {factor:.3g} times as long as training.clip_norm = {limit:g}, and was scaled "
    "down",
    "{advice}",
)
_CLIPPED_BY_MISTAKE = (
    "check the learning rate, the number of steps and the scale of the inputs, or agree on a larger one"
)
_CLIPPED_FOR_NOISE = "with differential privacy a small factor is usual; for a large one, lower the learning rate"
NOISY_BUFFERS = (
    "training has not changed {names} in {round}, but privacy.noise will, which ruins a mask, a table or a frozen "
    "batch norm; if they are constant, propose a new job with --like a trial, or with their names as its key constant"
)


class Peer(Protocol):
    """What the checks read of `p2pfl.node.jobs.training.setup.Peer`, which is built on this package."""

    @property
    def home(self) -> Home: ...
    @property
    def federation(self) -> Federation: ...
    @property
    def transport(self) -> PeerTransport: ...
    @property
    def trainer(self) -> Trainer: ...
    @property
    def plan(self) -> Plan | GroupPlan: ...
    @property
    def weight(self) -> int: ...


class ScriptChecks:
    """The `Checks` of a running peer. These and `note_update` run in the thread that trains; the rest in trio's.

    Args:
        peer: the peer.
        link: its connection to the script.
        neighbors: the members that it has links with.
        record: writes a line into the trace.
    """

    _updates: UpdateWatch
    _was_clipped: bool

    def __init__(
        self, peer: Peer, link: ScriptLink, neighbors: Collection[PeerId], record: Callable[[str], None]
    ) -> None:
        self._peer = peer
        self._link = link
        self._record = record
        self._charter = charter = peer.federation.charter
        summed = [name for name, _ in peer.trainer.model.named_parameters() if not is_personal(charter, name)]
        continued = peer.home.run_path / START_FILE
        initial = read_raw_tensors(continued if continued.exists() else peer.federation.model_path)
        self._summed = Summed(summed, initial, charter.averaging.clip)
        self._noisy_buffers = [] if charter.budget is None else float_buffers(peer.trainer.model)
        self._same = SameValues(charter, peer.transport, neighbors)
        self._code = SameCode(charter, peer.transport, neighbors, self._warn)
        self._warnings_of_same: list[str] = []
        self._more_steps: int | None = None
        self._ended: RoundEnded | None = None
        self._meet(link.hello)

    def serve(self, nursery: trio.Nursery, end: Callable[[InvalidConfig], None]) -> None:
        """Answer the other members, and check the script, from now on. `end` ends the peer."""

        def on_news() -> None:
            fault = self._same.fault()
            if fault is None:
                self._warn_of_same()
            elif self._link.has_trained:  # Only an end keeps a finished update out of the average.
                self._link.refuse_if_waiting(fault)
                end(InvalidConfig(f"p2pfl.join: {fault}"))

        self._same.serve(on_news)
        self._code.serve(nursery)
        self._link.checks = self

    def before_round(self) -> Refusal | None:
        """Compare a new script with the other members'."""
        if self._link.hello is self._hello and self._has_compared:
            return None
        return trio.from_thread.run(self._compare)

    def after_round(self, request: Train, answer: TrainAnswer) -> Refusal | None:
        """Check an update before the trainer gets it."""
        training = self._charter.training
        has_agreed_steps = answer.steps is not None and answer.steps <= training.local_steps and not training.window
        self._more_steps = 1 if has_agreed_steps else answer.steps or answer.most_steps  # The others make at least one.
        if fault := update_fault(request, answer, self._charter, self._summed):
            if self._charter.series is not None:  # Nobody attends a series, and its parameters cannot be corrected.
                fault = f"{fault.partition(';')[0]}; in a series, that ends the job"
                write_atomic(self._peer.home.run_path / REFUSED_FILE, fault.encode(), KEY_MODE)
            trio.from_thread.run_sync(self._record, fault)
            return Refusal(f"p2pfl.join: {fault}", of_update=True)
        self._warn_of_noisy_buffers(request, answer)
        return None if self._link.has_trained else trio.from_thread.run_sync(self._accept_first_update)

    def note_update(self, round: int, start: Vector, update: LocalResult) -> None:
        """Note what the trainer has made of the script's answer."""
        if update.steps:
            self._updates.note_update(round, start, update.vector, self._more_steps, update.start)
        if update.clipped and not self._was_clipped:
            self._was_clipped = True
            limit = self._charter.training.clip_norm
            advice = _CLIPPED_BY_MISTAKE if self._charter.privacy is None else _CLIPPED_FOR_NOISE
            clipped = CLIPPED.format(round=round_text(round), factor=update.norm / limit, limit=limit, advice=advice)
            if self._charter.privacy is None:
                add_mistake(self._peer.home.run_path, clipped)
            self._link.warn(clipped.text)
        if (
            update.note and self._charter.training.loss_patience is None
        ):  # With that, the script prints all notes at its end.
            self._link.warn(update.note)

    def note_event(self, event: Event) -> None:
        """Note an event of the machine. That of a round's end precedes its average."""
        if isinstance(event, RoundEnded):
            self._ended = event

    def note_average(self, round: int, average: Vector) -> None:
        """Compare this member's update with an average that contains it."""
        ended = self._ended
        if ended is None or ended.round != round or not ended.heard:
            return
        if self._charter.is_private_script and 2 * round >= self._charter.rounds:
            return  # Near the end, others may have spent their budgets on repeated rounds, and so make no steps.
        share = self._own_share(ended)
        if 0 < share < 1 and (warning := self._updates.warning_for(round, average, share, len(ended.heard))):
            self._warn(warning)

    def _warn_of_noisy_buffers(self, request: Train, answer: TrainAnswer) -> None:
        """Look once for constants that the charter does not name, as when it got its noise after it was drafted."""
        names, self._noisy_buffers = self._noisy_buffers, []
        unchanged = [
            name
            for name in names
            if name in answer.tensors
            and np.array_equal(request.tensors[name].numbers(), answer.tensors[name].numbers())
        ]
        if unchanged:
            warning = NOISY_BUFFERS.format(names=some(unchanged), round=round_text(request.round))
            trio.from_thread.run_sync(self._warn, warning)

    def _own_share(self, ended: RoundEnded) -> float:
        plan = self._peer.plan
        if isinstance(plan, Plan):
            heard = [PeerId(member.peer_id) for member in self._charter.members if member.name in ended.heard]
            return 1 - sum(plan.weights.get(peer, 0) for peer in heard)
        return self._peer.weight / WEIGHT_ONE / ended.weight if ended.weight else 0

    def _meet(self, hello: Hello) -> None:
        """Begin anew for another script, which may have other mistakes."""
        self._hello = hello
        self._has_compared = False
        self._was_clipped = False
        self._updates = UpdateWatch(self._peer.trainer.layout)
        self._same.give(hello.same, hello.described)
        self._code.give(hello.code, hello.script)

    async def _compare(self) -> Refusal | None:
        if self._link.hello is not self._hello:
            self._meet(self._link.hello)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._same.ask_all)
            nursery.start_soon(self._code.compare)
        self._has_compared = True
        return self._refusal_of_same()

    def _accept_first_update(self) -> Refusal | None:
        """Decide in trio's thread, so that no vote arrives between the count and `has_trained`."""
        refusal = self._refusal_of_same()
        self._link.has_trained = refusal is None
        return refusal

    def _refusal_of_same(self) -> Refusal | None:
        fault = self._same.fault()
        if fault is None:
            self._warn_of_same()
            return None
        self._same.give({})  # An ended script must not outvote a corrected one at another member.
        self._record(fault)
        return Refusal(f"p2pfl.join: {fault}")

    def _warn_of_same(self) -> None:
        """Give the new warnings, and take back those that a corrected or late script has settled."""
        before, self._warnings_of_same = self._warnings_of_same, self._same.warnings()
        for line in before:
            if line not in self._warnings_of_same:
                remove_warning(self._peer.home.run_path, line)
        for line in self._warnings_of_same:
            if line not in before:
                self._warn(line)

    def _warn(self, warning: str) -> None:
        self._record(warning)
        add_warning(self._peer.home.run_path, warning)
        self._link.warn(warning)

"""Runs the machines of real peers on a network with virtual time, without sockets, threads, a clock or entropy.

A *machine* is the protocol logic of one peer, without any I/O. It takes an *input*, such as a message or a timer that
has fired, and returns *effects*, such as "send this" or "write this to disk". `Network` hands the machines their inputs
and carries out their effects. It also injects *faults*: processes crash, freeze or lie, and links fail.
`p2pfl.simulation.links` carries the messages, and `p2pfl.simulation.events` keeps the time. The network knows no
protocol; its caller provides the machines. A peer's *place* is its index in `Network.peers`.

A peer's *incarnation* counts its crashes. Each event carries the one that it was made for, and is ignored if the peer
has crashed since. An event for a frozen peer goes to its `backlog`, and runs when the peer goes on.

Everything that is random is drawn from streams that are determined by the seed, so equal seeds give equal runs, bit for
bit.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from p2pfl.core.errors import P2pflError, RoundFailed
from p2pfl.core.ids import Seconds
from p2pfl.core.machine import (
    AcceptBulk,
    Adopt,
    BulkOffered,
    CancelTimer,
    Compute,
    Computed,
    Disconnect,
    DropLink,
    Effect,
    Emit,
    Finish,
    Forsake,
    Input,
    Persist,
    Persisted,
    RefuseBulk,
    Seek,
    Send,
    SendBulk,
    SetTimer,
    Started,
    StopRequested,
    TimerFired,
    Train,
    Trained,
    WorkFailed,
)
from p2pfl.core.upload_log import Checkpoint, Record
from p2pfl.simulation.events import EventQueue
from p2pfl.simulation.faults import (
    ClockSkew,
    Crash,
    Cut,
    Delay,
    Duplicate,
    FailWork,
    Fault,
    Freeze,
    Lie,
    Loss,
    Partition,
    Reorder,
    Schedule,
    Slow,
    Stop,
)
from p2pfl.simulation.hosts import Conditions, Disk, Host, PeerSpec, SimulatedKeyring, Timer, Trainer, stream
from p2pfl.simulation.invariants import Check, InvariantViolated, Step
from p2pfl.simulation.liars import LyingMachine
from p2pfl.simulation.links import Links
from p2pfl.simulation.log import FaultEntry, LogEntry, StepEntry

__all__ = ["Conditions", "Director", "Disk", "Host", "Network", "PeerSpec", "SimulatedKeyring", "Trainer"]

MAX_STEPS = 2_000_000
"""Inputs after which a run counts as endless. The standard network takes some thousands."""


class Director(Protocol):
    """Starts faults depending on what peers do, not at a fixed time."""

    def step(
        self, network: "Network", peer: Host, input: Input, effects: Sequence[Effect]
    ) -> Sequence[tuple[int, Fault]]:
        """Look at an input and the machine's effects, before these are carried out.

        Returns:
            faults, each with the number of effects that are carried out before it begins, in ascending order. A fault
            whose time `at` is later begins at that time.
        """


class Network:
    """A simulated network. `run` runs it.

    Args:
        peers: the peers. Their order must be that of the roster if there are liars, or checks that look at signers.
        faults: what goes wrong.
        seed: of everything that is random.
        charter: the hash of the members' terms, with which peers greet each other on a new link.
        conditions: what network, disks and processors are like.
        checks: invariants, checked at every *step*: one input to one machine, with its effects.
        strict: whether each message is encoded and decoded on its way.
        log: whether to keep everything that happens, for a trace.
        quorum: the number of peers that can still do something together. If fewer are left when all others have ended,
            they need not finish.
        director: starts further faults.

    Attributes:
        steps: how many inputs the machines have taken.
        peers: the peers.
        log: each step, fault and lost message; None without a log.
    """

    def __init__(
        self,
        peers: Sequence[PeerSpec],
        faults: Schedule = Schedule(),  # noqa: B008 - frozen
        seed: int = 0,
        *,
        charter: bytes = bytes(32),
        conditions: Conditions = Conditions(),  # noqa: B008 - frozen
        checks: Sequence[Check] = (),
        strict: bool = False,
        log: bool = False,
        quorum: int = 1,
        director: Director | None = None,
    ) -> None:
        self.steps = 0
        self.faults = faults
        self.seed = seed
        self.quorum = quorum
        self.log: list[LogEntry] | None = [] if log else None
        self._director = director
        self._conditions = conditions
        self._checks = tuple(checks)
        self._events = EventQueue()
        self._active: list[Fault] = []
        """Faults that last for a while and have begun."""
        self.peers = [Host(place, spec, seed) for place, spec in enumerate(peers)]
        self._links = Links(
            self.peers, self._events, conditions, seed,
            charter=charter, strict=strict, feed=self._feed, deliver=self._deliver, log=self.log,
        )  # fmt: skip
        self._unfinished = 0
        """How many honest peers have neither finished nor crashed for good."""
        self._halted = False
        self._handlers = self._effect_handlers()
        for peer in self.peers:
            peer.lying = peer.place in faults.liars
            self._events.add(peer.draw.uniform(0.0, conditions.start), self._start, peer)
        for fault in faults.faults:
            self._events.add(fault.at, self._begin, fault)
        self._count_unfinished()

    @property
    def now(self) -> float:
        """The virtual time, in seconds since the network began."""
        return self._events.now

    def _effect_handlers(self) -> dict[type[Effect], Callable[[Host, Any], object]]:
        return {
            Send: self._links.send,
            SendBulk: self._links.send_bulk,
            AcceptBulk: _ignore,  # `Links` looks at the answer to an offer itself.
            RefuseBulk: _ignore,
            SetTimer: lambda peer, effect: self._set_timer(peer, effect.key, float(effect.at)),
            CancelTimer: lambda peer, effect: peer.timers.pop(effect.key, None),
            Disconnect: self._links.disconnect,
            DropLink: self._links.drop,
            Train: self._train,
            Compute: self._compute,
            Persist: self._persist,
            Emit: lambda peer, effect: peer.events.append((self.now, effect.event)),
            Adopt: self._adopt,
            Finish: self._finish,
            Seek: _ignore,  # Links to the neighbors of `PeerSpec` are kept up all the time.
            Forsake: _ignore,
        }

    def run(self, patience: float) -> None:
        """Run until every honest peer that is up has finished, or `halt` was called.

        Args:
            patience: virtual seconds after the end of the last fault within which that must happen.

        Raises:
            InvariantViolated: it did not happen, or a check failed.
        """
        limit = self.faults.healed_at + patience
        while self._unfinished and not self._halted:
            next_time = self._events.next_time
            if next_time is None:
                raise InvariantViolated(f"nothing will ever happen, and {self._unfinished_names()} not finished")
            if next_time > limit:
                if self._unfinished < self.quorum:
                    return
                raise InvariantViolated(f"{self._unfinished_names()} not finished {patience:g} s after the last fault")
            if self.steps > MAX_STEPS:
                raise InvariantViolated(f"{self._unfinished_names()} not finished after {self.steps} inputs")
            self._events.run_next()

    def halt(self) -> None:
        """End `run` after the current event, even if peers have not finished."""
        self._halted = True

    def _count_unfinished(self) -> None:
        self._unfinished = sum(not (peer.finished or peer.gone or peer.lying) for peer in self.peers)

    def _unfinished_names(self) -> str:
        names = [peer.name for peer in self.peers if not (peer.finished or peer.gone or peer.lying)]
        return f"{', '.join(names)} {'has' if len(names) == 1 else 'have'}"

    # Machines

    def _start(self, peer: Host) -> None:
        """Start a peer's process from its disk. Each `Lie` of the peer wraps its machine, to falsify the effects."""
        machine = peer.spec.build(peer.disk)
        for number, fault in enumerate(self.faults.faults):
            if isinstance(fault, Lie) and fault.peer == peer.place:
                against = frozenset(self.peers[place].peer for place in fault.against)
                draw = stream(self.seed, f"lie/{peer.place}/{peer.incarnation}/{number}")
                sign = peer.spec.sign
                machine = LyingMachine(machine, fault, peer.place, against, sign, lambda: self.now, draw)
        peer.begin_incarnation(machine, self.now)
        self._feed(peer, Started())
        self._links.start(peer)

    def _feed(self, peer: Host, input: Input, earliest: float = -math.inf) -> Sequence[Effect]:
        """Hand an input to a peer's machine, carry out the effects, and return them.

        Args:
            peer: the peer. One that is down or has finished does nothing.
            input: the input.
            earliest: a lower limit for the time that the machine is told. A timer passes its due time, so that rounding
                in the peer's skewed clock cannot make it seem to fire early.

        Raises:
            InvariantViolated: the machine raised an error, or a check failed.
        """
        machine = peer.machine
        if machine is None or peer.finished:
            return ()
        try:
            effects = machine.handle(input, Seconds(peer.clock(self.now, earliest)))
        except Exception as error:
            what = f"{type(error).__name__}: {error}"
            raise InvariantViolated(f"{peer.name} raised at {type(input).__name__}: {what}") from error
        self.steps += 1
        if self.log is not None:
            self.log.append(StepEntry(self.now, peer.place, input, effects))
        faults = () if self._director is None else self._director.step(self, peer, input, effects)
        # To save time, a step without effects is not checked, unless it leaves the offer of a payload unanswered.
        if effects or type(input) is BulkOffered:
            self._check(peer, input, effects)
        if faults:
            self._carry_out_with_faults(peer, effects, faults)
        else:
            self._carry_out(peer, peer.incarnation, effects)
        return effects

    def _carry_out(self, peer: Host, incarnation: int, effects: Sequence[Effect]) -> None:
        """Carry out a peer's effects, unless it has crashed since `incarnation`; later if it is frozen."""
        if peer.incarnation != incarnation:
            return
        if peer.frozen and effects:
            peer.backlog.append((self._carry_out, (peer, incarnation, effects)))
        else:
            for effect in effects:
                self._handlers[type(effect)](peer, effect)

    def _carry_out_with_faults(
        self, peer: Host, effects: Sequence[Effect], faults: Sequence[tuple[int, Fault]]
    ) -> None:
        """Carry out a step's effects, and begin the director's faults between them; see `Director.step`."""
        incarnation = peer.incarnation
        done = 0
        for effects_before, fault in faults:
            self._carry_out(peer, incarnation, effects[done:effects_before])
            done = effects_before
            if fault.at > self.now:
                self._events.add(fault.at, self._begin, fault)
            else:
                self._begin(fault)
        # A fault may have frozen the peer, which delays its other effects, or crashed it, which drops them.
        if peer.frozen and done < len(effects):
            peer.backlog.append((self._carry_out, (peer, incarnation, effects[done:])))
        else:
            self._carry_out(peer, incarnation, effects[done:])

    def _check(self, peer: Host, input: Input, effects: Sequence[Effect]) -> None:
        """Show a step to the checks of the invariants."""
        if isinstance(peer.machine, LyingMachine):  # Checks also need what the liar would have done if it were honest.
            effects = [*peer.machine.truth, *effects]
        step = Step(peer, input, effects)
        for check in self._checks:
            if check.watches_liars or not peer.lying:
                check.step(step)

    def _deliver(self, peer: Host, incarnation: int, input: Input) -> None:
        """Hand an input to the machine of a peer, unless it has crashed since `incarnation`; later if it is frozen."""
        if peer.incarnation != incarnation:
            return
        if peer.frozen:
            peer.backlog.append((self._deliver, (peer, incarnation, input)))
        else:
            self._feed(peer, input)

    def _finish(self, peer: Host, effect: Finish) -> None:
        peer.finished = True
        peer.error = effect.error
        peer.timers.clear()
        self._count_unfinished()
        self._links.finish(peer)

    def _adopt(self, peer: Host, effect: Adopt) -> None:
        peer.adopted.append((effect.round, peer.spec.model(effect.vector, effect.mixed)))

    # Timers

    def _set_timer(self, peer: Host, key: str, due: float) -> None:
        """Set a timer for the time `due` on the peer's own clock.

        Events cannot be taken out of the queue. So a timer remembers the number of its latest event, and `_fire`
        ignores the others.
        """
        number = self._events.next_number
        peer.timers[key] = Timer(due, number)
        self._events.add(peer.virtual(due), self._fire, peer, key, number)

    def _fire(self, peer: Host, key: str, number: int) -> None:
        if key not in peer.timers or peer.frozen:  # It was canceled, or `_thaw` will schedule it again.
            return
        due, latest_number = peer.timers[key]
        if latest_number == number:  # Else the timer was set again, and a later event fires it.
            del peer.timers[key]
            self._feed(peer, TimerFired(key), earliest=due)

    def _reset_timers(self, peer: Host) -> None:
        """Schedule all timers of a peer again, after its clock has changed or its process was frozen."""
        for key, (due, _) in sorted(peer.timers.items(), key=lambda item: item[1]):
            self._set_timer(peer, key, due)

    # Work and disk

    def _train(self, peer: Host, effect: Train) -> None:
        """Train at once, and deliver the result when the peer's one worker would have finished."""
        begins = max(self.now, peer.worker_free_at)
        answer: Input
        steps = 1
        try:
            if peer.fails:
                raise RoundFailed("local training failed, as a fault of the simulation says")
            vector, loss, steps = peer.spec.train(
                peer.peer, effect.round, effect.vector, effect.seconds / peer.slowness, effect.mixed
            )
            answer = Trained(effect.round, vector, loss, steps)
        except P2pflError as error:
            answer = WorkFailed(error)
            peer.fails = False
        peer.worker_free_at = begins + steps * peer.spec.step_seconds * peer.slowness
        self._events.add(peer.worker_free_at, self._deliver, peer, peer.incarnation, answer)

    def _compute(self, peer: Host, effect: Compute) -> None:
        answer: Input
        try:
            answer = Computed(effect.key, effect.work())
        except P2pflError as error:
            answer = WorkFailed(error)
        seconds = effect.size / self._conditions.compute * peer.slowness
        self._events.add(self.now + seconds, self._deliver, peer, peer.incarnation, answer)

    def _persist(self, peer: Host, effect: Persist) -> None:
        """Begin to write a record. It is on the disk after the earlier writes and a random time for the fsync."""
        begins = max(self.now, peer.disk_free_at)
        seconds = peer.draw.lognormvariate(math.log(self._conditions.fsync), self._conditions.spread)
        peer.disk_free_at = begins + seconds
        peer.writing.append(effect.record)
        self._events.add(peer.disk_free_at, self._end_write, peer, peer.incarnation, effect)

    def _end_write(self, peer: Host, incarnation: int, effect: Persist) -> None:
        if peer.incarnation == incarnation:
            record = peer.writing.popleft()
            self._write(peer, record)
            # Like a real peer, the machine gets the stored model of a checkpoint back, and can drop its own copy.
            checkpoint = peer.disk.checkpoint if isinstance(record, Checkpoint) else None
            base = checkpoint.base if checkpoint else None
            self._deliver(peer, incarnation, Persisted(effect.key, base))

    def _write(self, peer: Host, record: Record) -> None:
        peer.disk.write(record)
        for check in self._checks:
            check.durable(peer, record)

    # Faults

    def _begin(self, fault: Fault) -> None:
        if self.log is not None:
            self.log.append(FaultEntry(self.now, fault, begins=True))
        match fault:
            case Crash():
                self._crash(fault)
            case Freeze(peer=place):
                self.peers[place].frozen = self.peers[place].running  # A peer that is down cannot freeze.
                self._events.add(fault.until, self._thaw, self.peers[place], self.peers[place].incarnation)
            case ClockSkew(peer=place, rate=rate, jump=jump):
                self.peers[place].skew(self.now, rate, jump)
                self._reset_timers(self.peers[place])
            case FailWork(peer=place):
                self.peers[place].fails = True
            case Stop(peer=place):
                self._deliver(self.peers[place], self.peers[place].incarnation, StopRequested())
            case Slow() | Cut() | Partition() | Loss() | Delay() | Duplicate() | Reorder():
                self._active.append(fault)
                self._apply_active()
                self._links.break_by(fault)
                self._events.add(fault.until, self._heal, fault)

    def heal(self, fault: Fault) -> None:
        """End a fault before its time, right after the current event."""
        self._events.add(self.now, self._heal, fault)

    def _heal(self, fault: Fault) -> None:
        if fault not in self._active:
            return
        if self.log is not None:
            self.log.append(FaultEntry(self.now, fault, begins=False))
        self._active.remove(fault)
        self._apply_active()

    def _apply_active(self) -> None:
        """Let peers and links behave as the active faults say."""
        for peer in self.peers:
            factors = [each.factor for each in self._active if isinstance(each, Slow) and each.peer == peer.place]
            peer.slowness = math.prod(factors)
        self._links.apply(self._active)

    def _crash(self, fault: Crash) -> None:
        peer = self.peers[fault.peer]
        if not peer.running:
            return
        writing = peer.end_incarnation()
        # Records are written one after the other, so a crash leaves the first few of them on the disk.
        kept = peer.draw.randint(0, len(writing)) if fault.kept is None else fault.kept
        for record in writing[:kept]:
            self._write(peer, record)
        self._links.crash(peer, silent=fault.silent)
        peer.gone = fault.restart_after is None
        self._count_unfinished()
        if fault.restart_after is not None:
            self._events.add(self.now + fault.restart_after, self._restart, peer, fault.keep_disk)

    def _restart(self, peer: Host, keep_disk: bool) -> None:
        if not keep_disk:
            peer.disk = Disk()
            for check in self._checks:
                check.disk_lost(peer)
        self._start(peer)

    def restart(self, place: int) -> None:
        """Start a peer again that had crashed for good, right after the current event."""
        self._events.add(self.now, self._revive, self.peers[place])

    def _revive(self, peer: Host) -> None:
        if peer.gone:
            peer.gone = False
            self._count_unfinished()
            self._start(peer)

    def _thaw(self, peer: Host, incarnation: int) -> None:
        """End a freeze: schedule the peer's timers and its backlog again."""
        if peer.incarnation != incarnation or not peer.frozen:
            return
        peer.frozen = False
        # A real process that goes on may see its late timers before the waiting messages, or after them.
        timers_first = peer.draw.random() < 0.5
        if timers_first:
            self._reset_timers(peer)
        for call, arguments in peer.backlog:
            self._events.add(self.now, call, *arguments)
        peer.backlog.clear()
        if not timers_first:
            self._reset_timers(peer)


def _ignore(peer: Host, effect: object) -> None:
    """Carry out an effect that needs nothing here."""

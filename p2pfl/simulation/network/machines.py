"""Runs the steps of a simulated network: hands a peer's machine an input, and has the effects carried out.

A *machine* is the protocol logic of one peer, without any I/O. It takes an *input*, such as a message or a timer that
has fired, and returns *effects*, such as "send this" or "write this to disk". One input with its effects is a *step*.

A peer's *incarnation* counts its crashes. Whatever was meant for an earlier incarnation is ignored. What is meant for a
frozen peer goes to its `backlog`, and runs when the peer goes on.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

from p2pfl.core.ids import Seconds
from p2pfl.core.machine import (
    BulkOffered,
    Effect,
    Input,
)
from p2pfl.simulation.events import EventQueue
from p2pfl.simulation.faults import (
    Fault,
)
from p2pfl.simulation.invariants import Check, InvariantViolated, Step
from p2pfl.simulation.liars import LyingMachine
from p2pfl.simulation.log import LogEntry, StepEntry
from p2pfl.simulation.network.host import Host

Direct = Callable[[Host, Input, Sequence[Effect]], Sequence[tuple[int, Fault]]]
"""Looks at a step before its effects are carried out, and returns faults to begin. Each comes with the number of
effects that are carried out before it, in ascending order."""


class Machines:
    """The one way to the machines of all peers.

    Args:
        events: the network's events.
        checks: the invariants, which see every step.
        log: gets an entry for each step; None for no log.
        direct: chooses faults by what peers do; None if all faults have fixed times.
        begin_fault: begins such a fault.

    Attributes:
        handlers: by the type of an effect, what carries it out for a peer. The network fills them in.
        steps: how many inputs the machines have taken.
    """

    def __init__(
        self,
        events: EventQueue,
        checks: Sequence[Check],
        log: list[LogEntry] | None,
        direct: Direct | None,
        begin_fault: Callable[[Fault], None],
    ) -> None:
        self.handlers: dict[type[Effect], Callable[[Host, Any], object]] = {}
        self.steps = 0
        self.checks = tuple(checks)
        self._events = events
        self._log = log
        self._direct = direct
        self._begin_fault = begin_fault

    def feed(self, peer: Host, input: Input, earliest: float = -math.inf) -> Sequence[Effect]:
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
            effects = machine.handle(input, Seconds(peer.clock.read(self._events.now, earliest)))
        except Exception as error:
            what = f"{type(error).__name__}: {error}"
            raise InvariantViolated(f"{peer.name} raised at {type(input).__name__}: {what}") from error
        self.steps += 1
        if self._log is not None:
            self._log.append(StepEntry(self._events.now, peer.place, input, effects))
        faults = () if self._direct is None else self._direct(peer, input, effects)
        # To save time, a step without effects is not checked, unless it leaves the offer of a payload unanswered.
        if effects or type(input) is BulkOffered:
            self._check(peer, input, effects)
        if faults:
            self._carry_out_with_faults(peer, effects, faults)
        else:
            self._carry_out(peer, peer.incarnation, effects)
        return effects

    def deliver(self, peer: Host, incarnation: int, input: Input) -> None:
        """Hand an input to the machine of a peer, unless it has crashed since `incarnation`; later if it is frozen."""
        if peer.incarnation != incarnation:
            return
        if peer.frozen:
            peer.backlog.append((self.deliver, (peer, incarnation, input)))
        else:
            self.feed(peer, input)

    def _check(self, peer: Host, input: Input, effects: Sequence[Effect]) -> None:
        """Show a step to the checks of the invariants."""
        if isinstance(peer.machine, LyingMachine):  # Checks also need what the liar would have done if it were honest.
            effects = [*peer.machine.truth, *effects]
        step = Step(peer, input, effects)
        for check in self.checks:
            if check.watches_liars or not peer.lying:
                check.step(step)

    def _carry_out(self, peer: Host, incarnation: int, effects: Sequence[Effect]) -> None:
        """Carry out a peer's effects, unless it has crashed since `incarnation`; later if it is frozen."""
        if peer.incarnation != incarnation:
            return
        if peer.frozen and effects:
            peer.backlog.append((self._carry_out, (peer, incarnation, effects)))
        else:
            for effect in effects:
                self.handlers[type(effect)](peer, effect)

    def _carry_out_with_faults(
        self, peer: Host, effects: Sequence[Effect], faults: Sequence[tuple[int, Fault]]
    ) -> None:
        """Carry out a step's effects, and begin faults between them; see `Direct`."""
        incarnation = peer.incarnation
        done = 0
        for effects_before, fault in faults:
            self._carry_out(peer, incarnation, effects[done:effects_before])
            done = effects_before
            if fault.at > self._events.now:
                self._events.add(fault.at, self._begin_fault, fault)
            else:
                self._begin_fault(fault)
        # A fault may have frozen the peer, which delays its other effects, or crashed it, which drops them.
        if peer.frozen and done < len(effects):
            peer.backlog.append((self._carry_out, (peer, incarnation, effects[done:])))
        else:
            self._carry_out(peer, incarnation, effects[done:])

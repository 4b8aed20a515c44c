"""One member's part in a study that computes on secret shares, as a machine without I/O.

A *study* is a statistical analysis of all members' rows. Here it is a circuit, which an `Engine` evaluates together
with the other members. The engine keeps a *chain*, a hash of all that the members must have seen alike. The machine has
two stages:

1. Computing. `_attempt` is a *script*: a generator that yields what to send, receive and store. A `ScriptMachine` runs
   it, and runs it anew whenever a member has restarted. The script evaluates the circuit, writes the answer to disk,
   and only then compares its chain with the other members'.
2. Agreed. Once all chains are equal, the script machine gets no more inputs, because another attempt would give a
   cheating member a second answer. This member repeats `AGREED` to all, until they have said so too or `LINGER` is
   over.

A member that hears `AGREED` while it computes takes its stored answer with that chain, even one from before a crash.
`gossip/exact_sum/machine.py` ends in the same way. docs/design/shares.md is the specification.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

from p2pfl.core import machine as m
from p2pfl.core.errors import RoundFailed, Unreachable
from p2pfl.core.ids import PeerId, Round, Seconds
from p2pfl.core.upload_log import Answered
from p2pfl.core.wire import JobMessage
from p2pfl.crypto.draws import Entropy
from p2pfl.crypto.suite import Suite
from p2pfl.gossip.exact_sum.machine import LINGER, MAX_STARTS, TICK
from p2pfl.gossip.exact_sum.party import Party, Tell
from p2pfl.mpc.runtime.machine import INCARNATION_BYTES, ScriptMachine
from p2pfl.mpc.runtime.script import Keep, Script, Write
from p2pfl.mpc.runtime.shares_script import read_tag, run_circuit, tag_of
from p2pfl.mpc.shares.engine import Engine
from p2pfl.mpc.shares.gates import Circuit, roles_among
from p2pfl.mpc.study import StudyMember

AGREED = 2
"""The topic of a `JobMessage` whose sender has seen all members end with the chain in its body. The topics 0 and 1 are
the script machine's."""


class SharesMachine:
    """One member's part in a study on shares.

    Args:
        party: who takes part. The order of its members decides their roles in the computation; see `roles_among`.
        suite: the charter's cipher suite.
        study: returns a new circuit for each attempt. The circuit's result is this member's answer.
        entropy: returns so many secret random bytes.
        colluders: the largest number of members that must learn nothing even if they pool their shares.
        secret: this member's seed for random draws that a restart must repeat. It must be on the member's disk.
        earlier: the answers that earlier starts have written. Other members may have agreed on one of them.
        tell: is called with reports of progress.

    Attributes:
        agreed: the answer, once all members have shown the same chain.
    """

    def __init__(
        self,
        party: Party,
        suite: Suite,
        study: Callable[[StudyMember], Circuit[bytes]],
        entropy: Entropy,
        *,
        colluders: int,
        secret: bytes,
        earlier: Sequence[Answered] = (),
        tell: Tell = lambda *_: None,
    ) -> None:
        self.agreed: Answered | None = None
        self._party = party
        self._suite = suite
        self._study = study
        self._member = replace(party.member(suite, entropy, tell), secret=secret)
        self._roles = roles_among(self._member.place, self._member.members, colluders)
        self._others = {peer: name for peer, name in party.names.items() if peer != party.me}
        self._script_machine = ScriptMachine(
            party.charter,
            self._others,
            entropy(INCARNATION_BYTES),
            self._attempt,
            party.patience,
            tell,
            max_incarnations=MAX_STARTS,
        )
        self._answers = {each.chain: each for each in earlier}
        """The answers on this member's disk, by their chains."""
        self._agreeing: set[PeerId] = set()
        """The members that have said `AGREED`."""
        self._leave_at = float("inf")
        """When this member stops waiting for the others to say it."""
        self._is_finished = False

    def handle(self, input: m.Input, now: Seconds) -> list[m.Effect]:
        """See `p2pfl.core.machine.Machine`."""
        if self._is_finished:
            return [m.RefuseBulk("the study has ended")] if isinstance(input, m.BulkOffered) else []
        match input:
            case m.Received(peer, JobMessage(topic=topic, body=chain)) if topic == AGREED:
                effects = self._hear_agreed(peer, chain, now)
            case _ if self.agreed is None:
                effects = self._compute(input, now)
            case _:
                effects = self._linger(self.agreed, input, now)
        self._is_finished = any(isinstance(effect, m.Finish) for effect in effects)
        return effects

    # 1. Computing

    def _compute(self, input: m.Input, now: float) -> list[m.Effect]:
        effects = self._script_machine.handle(input, Seconds(now))
        if self._script_machine.result is not None:
            # `effects` is dropped. All others have their answers on disk by now, so `AGREED` is all that they need.
            return self._agree(self._script_machine.result, now)
        if isinstance(self._script_machine.error, Unreachable):
            # A job that ends with `Unreachable` may be started again. A study must not: a cheater would get another
            # try.
            error = RoundFailed(str(self._script_machine.error))
            return [m.Finish(error) if isinstance(effect, m.Finish) else effect for effect in effects]
        return effects

    def _attempt(self) -> Script[Answered]:
        """Run the study with new keys, and return its answer once all members have shown the same chain."""
        engine = Engine(self._roles, self._suite, self._party.charter, self._member.entropy, self._member.secret)
        content = yield from run_circuit(engine, self._study(self._member), list(self._party.names.values()))
        # A study of sums records their number as `round`. Here, the number of openings of shared values stands there.
        answer = Answered(Round(engine.openings), engine.chain, content)
        # The answer is written first. Then no member that crashes now needs anybody else's copy.
        yield Keep(answer)
        self._answers[answer.chain] = answer
        # Send this member's chain to all, then read theirs. `read_tag` raises if one differs.
        for name in self._others.values():
            yield Write(name, tag_of(engine))
        for name in self._others.values():
            yield from read_tag(engine, name)
        return answer

    # 2. Having agreed

    def _hear_agreed(self, peer: PeerId, chain: bytes, now: float) -> list[m.Effect]:
        self._agreeing.add(peer)
        if self.agreed is not None:
            return self._finish_if_all_agree()
        return self._agree(self._answers[chain], now) if chain in self._answers else []

    def _agree(self, answer: Answered, now: float) -> list[m.Effect]:
        self.agreed = answer
        self._leave_at = now + LINGER
        return [*self._say_agreed(answer, now), *self._finish_if_all_agree()]

    def _linger(self, answer: Answered, input: m.Input, now: float) -> list[m.Effect]:
        """Handle an input after the agreement: repeat `AGREED` now and then, until it is time to leave."""
        if isinstance(input, m.BulkOffered):
            return [m.RefuseBulk("the study has ended")]
        if isinstance(input, m.StopRequested) or now >= self._leave_at:
            return [m.Finish()]
        return self._say_agreed(answer, now) if isinstance(input, m.TimerFired | m.LinkUp) else []

    def _say_agreed(self, answer: Answered, now: float) -> list[m.Effect]:
        """Tell all others, and set the timer for saying it again."""
        message = JobMessage(self._party.charter, Round(0), AGREED, answer.chain)
        return [*(m.Send(peer, message) for peer in self._others), m.SetTimer("tick", Seconds(now + TICK))]

    def _finish_if_all_agree(self) -> list[m.Effect]:
        return [m.Finish()] if len(self._agreeing) == len(self._others) else []

"""The invariant on when members take their masks off. The fault matrix checks it at every step.

To unmask a sum, each member reveals secrets of its own, and returns its shares of the secrets of others. It may do so
only after a *certificate*: enough votes on the *survivors*, the members whose updates are in the sum.
"""

from p2pfl.core.machine import Send
from p2pfl.core.statements import Content, ReturnedShares, Reveal, SecondReturnedShares, SecondReveal
from p2pfl.core.wire import StatementMessage
from p2pfl.simulation.invariants import Check, InvariantViolated, PeerView, Step
from p2pfl.simulation.matrix.witness import Witness


class RevealedOnce(Check):
    """No member reveals secrets twice in a session, or before enough members have voted for the survivors.

    A member reveals its own secrets once, and returns one set of shares. This also holds across restarts, as long as
    the disk survives.
    """

    def __init__(self, witness: Witness) -> None:
        self._witness = witness
        self._contents: dict[tuple[int, bytes, type], Content] = {}
        """By place, session and kind of statement, what a member has revealed or returned."""

    def step(self, step: Step) -> None:
        """See `Check`."""
        for effect in step.effects:
            if not isinstance(effect, Send) or not isinstance(effect.message, StatementMessage):
                continue
            statement = effect.message.statement
            content = statement.content
            if statement.signer != step.peer.place or not isinstance(content, Reveal | ReturnedShares):
                continue
            self._verify(step.peer, content)

    def _verify(self, peer: PeerView, content: Reveal | ReturnedShares) -> None:
        if self._contents.setdefault((peer.place, content.session, type(content)), content) != content:
            raise InvariantViolated(f"{peer.name} unmasks twice in a session of round {content.round}")
        is_second = isinstance(content, SecondReveal | SecondReturnedShares)
        survivors = self._witness.certified_by_vote(content.session, is_second=is_second)
        if survivors is None:
            raise InvariantViolated(f"{peer.name} unmasks in round {content.round} before a certificate")
        if not isinstance(content, Reveal):
            return
        # A survivor reveals its own seed, and a pair's secret only for members that dropped out.
        dropped = len(self._witness.enrollments[content.session].members) - len(survivors)
        has_right_seed = bool(content.seed) == (peer.place in survivors)
        if not has_right_seed or len(content.pairs) not in (0, dropped):
            raise InvariantViolated(f"{peer.name} reveals both kinds, or of another sum, in {content.round}")

    def disk_lost(self, peer: PeerView) -> None:
        """See `Check`."""
        self._contents = {key: content for key, content in self._contents.items() if key[0] != peer.place}

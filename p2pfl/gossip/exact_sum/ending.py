"""Finds out whether all members of a study have reached the same answer. `machine.py` sends the messages.

A member writes its answer to the disk, and then sends `END` with its *tag*: the id of the attempt, which is one run of
the study, and the *chain*, a hash over all that it has seen. Once it has the same tag from all, it says `AGREED`.
"""

from collections.abc import Sequence

from p2pfl.core.ids import PeerId, Round
from p2pfl.core.upload_log import Answered
from p2pfl.gossip.exact_sum.attempt import Ended
from p2pfl.gossip.exact_sum.messages import chain_of


class Ending:
    """The answers of one member, and what the others have said of theirs.

    Args:
        earlier: the answers that this member's earlier starts have written.

    Attributes:
        tag: the tag with which this member has last ended.
        tags: by other member, the tag with which it has ended the present attempt.
        agreeing: the members that have said `AGREED`.
        agreed: the answer, once all members have shown the same chain.
    """

    def __init__(self, earlier: Sequence[Answered]) -> None:
        self._answers = {each.chain: each for each in earlier}
        self.tag = b""
        self.tags: dict[PeerId, bytes] = {}
        self.agreeing: set[PeerId] = set()
        self.agreed: Answered | None = None

    def add_answer(self, attempt_id: bytes, sum_count: int, ended: Ended) -> Answered:
        """Keep this member's answer, and return it as a record for the disk."""
        self.tag = attempt_id + ended.chain
        answer = Answered(Round(sum_count), ended.chain, ended.answer)
        self._answers[ended.chain] = answer
        return answer

    @property
    def last_answer(self) -> Answered:
        """The answer that `tag` stands for."""
        return self._answers[chain_of(self.tag)]

    def differing(self) -> PeerId | None:
        """Return a member that has ended with another tag than this one; None if there is none."""
        return next((peer for peer, tag in self.tags.items() if tag != self.tag), None)

    def take_agreed(self, peer: PeerId, chain: bytes) -> Answered | None:
        """Note that a member has said `AGREED`. Return the agreed answer if this member has it, from whatever start."""
        self.agreeing.add(peer)
        return self.agreed or self._answers.get(chain)

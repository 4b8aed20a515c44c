"""One run of a study under one set of keys. `machine.py` gives it each total, and gets masked words to send.

A study is a generator that asks for one sum over all members after another (`study.py`). Its values travel as
*words*, unsigned 64-bit integers (`words.py`). Each pair of members derives the same mask; one adds it to
its words and the other subtracts it, so all masks cancel in the total.

Masks follow from the pair's secret and from the *chain*, a hash over the keys and all questions and totals so far. So
no mask serves twice, and members that were told different totals have masks that do not cancel.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import numpy as np

from p2pfl.core.canonical import canonical
from p2pfl.core.ids import PeerId
from p2pfl.core.wire import digest
from p2pfl.crypto.masking.session_keys import pair_mask_key
from p2pfl.crypto.suite import Suite
from p2pfl.gossip.exact_sum.messages import ID_BYTES
from p2pfl.gossip.exact_sum.study import MAX_SUM_BYTES, Array, StudyMember, Sums
from p2pfl.gossip.exact_sum.words import add_words, from_words, to_words

DIRECT_BYTES = 256 * 1024
"""A member sends its whole vector to each other member if these copies together have at most so many bytes. That saves
one delay of the network, since no sums of pieces have to be sent back."""


@dataclass(frozen=True)
class Masked:
    """A member's masked part of a sum: one piece that all add up, or a piece for each member."""

    chain: bytes
    pieces: list[Array]


@dataclass(frozen=True)
class Ended:
    """The study has no more questions."""

    chain: bytes
    answer: bytes


class Attempt:
    """Runs a study from its first sum.

    Args:
        chain: the hash of the charter and of all members' keys.
        secrets: the secret that this member shares with each other one.
        study: the generator, not yet begun.

    Attributes:
        id: names the attempt in messages.
    """

    def __init__(
        self,
        chain: bytes,
        me: PeerId,
        secrets: Mapping[PeerId, bytes],
        suite: Suite,
        member: StudyMember,
        study: Sums[bytes],
    ) -> None:
        self.id = chain[:ID_BYTES]
        self._chain = chain
        self._me = me
        self._secrets = dict(secrets)
        self._suite = suite
        self._member = member
        self._study = study
        self._last_values = np.zeros(0)
        """This member's values in the last sum. The total has their shape and type."""

    def advance(self, total: Array | None) -> Masked | Ended:
        """Give the study the words of its last total, and mask its next values. This may run in a thread.

        `total` is None before the first sum.
        """
        total_digest = b"" if total is None else digest(total.data.cast("B"))
        try:
            if total is None:
                ask = next(self._study)
            else:
                ask = self._study.send(from_words(total, self._last_values, self._member.members))
            while not ask.values.size:  # A message cannot have an empty payload, and an empty sum needs none.
                ask = self._study.send(ask.values)
        except StopIteration as end:
            return Ended(self._suite.hash(canonical([self._chain, total_digest])), end.value)
        self._last_values = ask.values
        words = to_words(ask.values, self._member.entropy)
        self._chain = self._suite.hash(canonical([self._chain, total_digest, ask.label, *words.shape]))
        return Masked(self._chain, self._masked(self._pieces(words)))

    def _pieces(self, words: Array) -> list[Array]:
        """Return the words as one piece if they are few, and otherwise cut into a piece for each member."""
        is_small = words.nbytes * len(self._secrets) <= DIRECT_BYTES
        if is_small or len(words) < self._member.members:
            return [words]
        return np.array_split(words, self._member.members)

    def _masked(self, pieces: list[Array]) -> list[Array]:
        """Return the pieces with the masks of all pairs. Of two members, the one with the lower id adds their mask."""
        streams = {
            peer: self._suite.keystream(pair_mask_key(self._suite, secret, self._chain, self._me, peer))
            for peer, secret in self._secrets.items()
        }
        higher_peers = [peer for peer in streams if self._me < peer]
        lower_peers = [peer for peer in streams if self._me > peer]

        def masks(number: int, peers: list[PeerId]) -> Iterator[Array]:
            """Yield the mask of one piece for each of these peers, always in the same buffer."""
            mask = np.empty_like(pieces[number])
            for peer in peers:
                # Each piece has its own stretch of the pair's stream.
                streams[peer].expand_into(number * MAX_SUM_BYTES, mask.data.cast("B"))
                yield mask

        # Each piece is masked by itself, because it is added up by itself.
        return [
            add_words(piece, masks(number, higher_peers), masks(number, lower_peers))
            for number, piece in enumerate(pieces)
        ]

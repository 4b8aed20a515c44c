"""One run of a study under one set of keys: its questions, their masks, and the hash chain over all of them.

A sum's masks follow from the pairs' secrets and from the chain over the keys and all questions and totals so far. So no
mask serves twice, and members that were told different totals have masks that do not cancel.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import numpy as np

from p2pfl.core.canonical import canonical
from p2pfl.core.ids import PeerId
from p2pfl.core.study import MAX_SUM_BYTES, Array, StudyMember, Sums
from p2pfl.core.wire import digest
from p2pfl.crypto.exact_sums import add_words, from_words, to_words
from p2pfl.crypto.masking.session_keys import pair_mask_key
from p2pfl.crypto.suite import Suite

DIRECT_BYTES = 256 * 1024
"""If a member sends no more than this, it sends its whole vector to everybody, which saves one delay."""
ID_BYTES = 16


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
        self._asked = np.zeros(0)
        """This member's values in the last sum, after whose pattern the total is read."""

    def advance(self, total: Array | None) -> Masked | Ended:
        """Give the study the words of its last total, and mask its next part. This may run in a thread."""
        last = b"" if total is None else digest(total.data.cast("B"))
        try:
            if total is None:
                ask = next(self._study)
            else:
                ask = self._study.send(from_words(total, self._asked, self._member.members))
            while not ask.values.size:  # A message cannot have an empty payload, and an empty sum needs none.
                ask = self._study.send(ask.values)
        except StopIteration as end:
            return Ended(self._suite.hash(canonical([self._chain, last])), end.value)
        self._asked = ask.values
        words = to_words(ask.values, self._member.entropy)
        self._chain = self._suite.hash(canonical([self._chain, last, ask.label, *words.shape]))
        is_direct = words.nbytes * len(self._secrets) <= DIRECT_BYTES or len(words) < self._member.members
        pieces = [words] if is_direct else np.array_split(words, self._member.members)
        streams = {
            peer: self._suite.keystream(pair_mask_key(self._suite, secret, self._chain, self._me, peer))
            for peer, secret in self._secrets.items()
        }

        def masks(number: int, *, are_added: bool) -> Iterator[Array]:
            """Yield the masks of a piece that this member adds, or subtracts. Of two members, the lower id adds."""
            mask = np.empty_like(pieces[number])
            for peer, stream in streams.items():
                if (self._me < peer) == are_added:
                    stream.expand_into(number * MAX_SUM_BYTES, mask.data.cast("B"))
                    yield mask

        # Reals wrap around within each piece, because each piece is added up by itself.
        masked = [add_words(p, masks(n, are_added=True), masks(n, are_added=False)) for n, p in enumerate(pieces)]
        return Masked(self._chain, masked)

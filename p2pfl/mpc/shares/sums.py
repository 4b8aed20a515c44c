"""The three operations of a computation on secret shares that only add. `engine.py` calls them.

The members are numbered by their *place*, from 0. The first few are the *holders*: each has a share of every secret
value, and the shares add up to the value. An operation that needs messages is a *gate* (`gates.py`). These are:

    Pool         each member gives private integers, and the holders get shares of their sum
    SumRequest   each member gives private numbers, and all members learn their sum
    Open         the holders send their shares of a value to its *readers*, who add them up

Each method is a generator that fills one `Post` with the messages to send and to expect, and yields it. When the
method resumes, the arrays that `post.expect` returned have been filled with what has arrived.

All three hide their messages with masks that cancel (Bonawitz et al., CCS 2017). Each pair of members draws the same
mask from a common keystream. The one with the lower place adds it, and the other subtracts it.

The `chain` that `pool` and `ask` take is a hash of all that the members must have in common so far, such as the
charter, the public keys and the values that all have read. `engine.py` keeps it. It is equal at all members, unless
they were told different things.
"""

from collections.abc import Mapping

import numpy as np

from p2pfl.core.canonical import canonical
from p2pfl.crypto.draws import Array
from p2pfl.crypto.suite import Suite
from p2pfl.gossip.exact_sum.words import add_words, from_words, to_words
from p2pfl.mpc.shares.gates import Open, Pool, Roles
from p2pfl.mpc.shares.post import Exchanges, Post
from p2pfl.mpc.shares.streams import Pair, Stream
from p2pfl.mpc.study import SumRequest


class MaskedSums:
    """One member's side of the gates that add.

    Args:
        roles: this member's place, and the numbers of members and holders. `roles.holds` is true at a holder.
        suite: the cipher suite.
        pairs: by the place of each other member, the source of the keystreams that this member shares with it.
        secret: a key that only this member knows, and that stays the same if the job is tried again.
    """

    def __init__(self, roles: Roles, suite: Suite, pairs: Mapping[int, Pair], secret: bytes) -> None:
        self._roles = roles
        self._suite = suite
        self._pairs = pairs
        self._secret = secret
        self._sums = 0
        """How many `Pool` and `SumRequest` have drawn their masks."""
        other_holders = [peer for peer in pairs if roles.holds and peer < roles.holders]
        # Both members of a pair name the lower place as the `sender`, so that they get the same stream.
        self._opening_streams = {
            peer: pairs[peer].stream("open", sender=min(peer, roles.place)) for peer in other_holders
        }

    def pool(self, gate: Pool, chain: bytes) -> Exchanges[Array]:
        """Return this member's share of the sum of all members' words.

        Every member masks its words. One that is no holder sends them to the holder `place % holders`, and has zeros
        for its share. A holder's share is the sum of its own masked words and those that it receives.

        The masks are those of all pairs, not only of pairs with a holder. So even all holders together learn only the
        sum of the other members.
        """
        roles = self._roles
        masked = self._with_masks(gate.words, self._new_streams(chain))
        post = Post()
        if not roles.holds:
            post.send(roles.place % roles.holders, masked)
            yield post
            return np.zeros_like(masked)
        non_holders = range(roles.holders, roles.members)
        senders = [peer for peer in non_holders if peer % roles.holders == roles.place]
        parts = [post.expect(sender, masked.shape, masked.dtype) for sender in senders]
        yield post
        for part in parts:
            masked += part
        return masked

    def ask(self, gate: SumRequest, chain: bytes) -> Exchanges[Array]:
        """Return the total of all members' values. They are summed as long integers; see `to_words`."""
        if not gate.values.size:
            return gate.values
        place = self._roles.place
        streams = self._new_streams(chain)
        words = to_words(gate.values, lambda size: self._last_bits(gate.values, size))
        added = (stream.draw(words.shape, words.dtype) for peer, stream in streams.items() if place < peer)
        subtracted = (stream.draw(words.shape, words.dtype) for peer, stream in streams.items() if place > peer)
        masked = add_words(words, added, subtracted)
        post = Post()
        for peer in self._pairs:
            post.send(peer, masked)
        parts = [post.expect(peer, masked.shape, masked.dtype) for peer in self._pairs]
        yield post
        return from_words(add_words(masked, parts), gate.values, self._roles.members)

    def open(self, gate: Open) -> Exchanges[Array | None]:
        """Return the shared values if this member is one of their readers, and else None."""
        roles = self._roles
        readers = range(roles.members) if gate.readers is None else sorted(set(gate.readers))
        shape, dtype = gate.shares.shape, gate.shares.dtype
        post = Post()
        shares = []
        if roles.holds:
            # The holders mask their shares anew, because a reader may be the member that dealt the random triples for
            # multiplications. With those and the unmasked share of a product, it could work out the factors.
            own_share = self._with_masks(gate.shares, self._opening_streams, are_bits=gate.are_bits)
            shares.append(own_share)
            for reader in readers:
                if reader != roles.place:
                    post.send(reader, own_share)
        if roles.place in readers:
            shares += [post.expect(holder, shape, dtype) for holder in range(roles.holders) if holder != roles.place]
        yield post
        if roles.place not in readers:
            return None
        operation = np.bitwise_xor if gate.are_bits else np.add
        return np.asarray(operation.reduce(shares, dtype=dtype))

    def _new_streams(self, chain: bytes) -> dict[int, Stream]:
        """Return a keystream with each other member, for one sum.

        The streams depend on the chain. Suppose that a liar has told one member another value than the rest. Then that
        member has another chain, and its masks do not cancel. So the total is random, and does not show the liar what
        the member made of the false value.
        """
        self._sums += 1
        place = self._roles.place
        return {
            peer: pair.stream(f"sum {self._sums}", sender=min(place, peer), salt=chain)
            for peer, pair in self._pairs.items()
        }

    def _last_bits(self, reals: Array, size: int) -> bytes:
        """Return `size` random bytes, with which `to_words` fills the bits below the precision of this member's reals.

        A real travels as an integer with far more bits than a float64 has. If the lowest stayed 0, the total would show
        the size of the smallest member's real. The bytes depend on this member's secret, the sum's number and `reals`:

        * If the job is tried again, the same reals get the same bytes. Otherwise the total could round another way,
          and the job would give a second answer.
        * Other reals get other bytes. Otherwise the bytes would cancel in the difference of two attempts' totals.
        """
        suite = self._suite
        info = canonical(["p2pfl/shares/1", "last bits", self._sums])
        key = suite.hkdf(self._secret, suite.hash(reals.tobytes()), info, suite.key_bytes)
        return Stream(suite, key).draw((size,)).tobytes()

    def _with_masks(self, values: Array, streams: Mapping[int, Stream], *, are_bits: bool = False) -> Array:
        """Return a copy of `values` with a mask from each stream. `streams` is keyed by the other member's place."""
        masked = np.array(values)
        for peer, stream in streams.items():
            mask = stream.draw(masked.shape, masked.dtype)
            if are_bits:
                masked ^= mask
            elif self._roles.place < peer:
                masked += mask
            else:
                masked -= mask
        return masked

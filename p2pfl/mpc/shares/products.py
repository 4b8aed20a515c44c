"""Computes the gates that multiply secret values: `And`, `Scale` and `Transfer`. `engine.py` calls it in each round.

A *holder* is a member that holds shares of the secret values. Holders multiply by Beaver's method (Crypto 1991), which
takes one exchange of messages. For a product of two holders' factors, the letters in this file mean:

    a, b    random factors, one at each of the two holders
    c       a holder's share of the random product a b
    d, e    the real factors, hidden by a and by b; these are what the holders send to each other

From d, e and c each holder computes its share of the real product. A `Source` gives a, b and c. They come from
oblivious transfers between the two holders, or from a *dealer*: a third member that holds no shares.

Each method collects its messages in a `Post`, and `yield post` makes the exchange. Arrays from `post.expect`, and the
shares c, are filled only by that exchange, so they are read after the `yield`.
"""

from collections.abc import Mapping, Sequence

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.mpc.shares.bits import bytes_for, pack, unpack
from p2pfl.mpc.shares.gates import And, Gate, Roles, Scale, Transfer
from p2pfl.mpc.shares.post import Exchanges, Post, side_by_side
from p2pfl.mpc.shares.sources import Dealer, Source


class Products:
    """One member's side of the gates that multiply.

    Args:
        roles: this member's place, and who the holders are.
        sources: the randomness that this member shares with each other holder, by place; empty if it is no holder.
        dealer: gives the holders their randomness; None unless this member is the dealer.
    """

    def __init__(self, roles: Roles, sources: Mapping[int, Source], dealer: Dealer | None) -> None:
        self._roles = roles
        self._sources = sources
        self._dealer = dealer

    def refill(self, gates: Sequence[Gate]) -> Exchanges[None]:
        """Let each source prepare enough randomness for the gates of one round. If it has enough, nothing is sent."""
        place = self._roles.place
        yield from side_by_side(
            source.refill(chosen=_random_bits(gates, place, peer), offered=_random_bits(gates, peer, place))
            for peer, source in self._sources.items()
        )

    def and_(self, gate: And) -> Exchanges[Array]:
        """Return this member's share of x & y.

        The product is the xor of x_i y_j over all holders i and j. Each has its own term x_i y_i, and each pair shares
        its two mixed terms (Goldreich, Micali and Wigderson, STOC 1987).

        Take this holder as i, and a peer as j. Each sends the other its d = x ^ a and e = y ^ b. Their mixed terms are

                        computed here   by the peer   shared
            x_i y_j  =  x_i e_j       ^ d_i b_j     ^ a_i b_j
            x_j y_i  =  d_j b_i       ^ x_j e_i     ^ a_j b_i

        The two holders' c are shares of the last column: c_i ^ c_j = a_i b_j ^ a_j b_i.
        """
        x, y = gate
        post = Post()
        if self._dealer is not None:
            self._dealer.deal_ands(post, y.shape)
        pairs = []
        for peer, source in self._sources.items():
            a, b, c = source.ands(post, y.shape)
            post.send(peer, x ^ a)  # d
            post.send(peer, y ^ b)  # e
            their_d = post.expect(peer, x.shape)
            their_e = post.expect(peer, y.shape)
            pairs.append((their_d, their_e, b, c))
        yield post
        share: Array = x & y
        for their_d, their_e, b, c in pairs:
            share ^= (x & their_e) ^ (their_d & b) ^ c
        return share

    def scale(self, gate: Scale) -> Exchanges[Array]:
        """Return this member's share of f y, for flags f (0 or 1) and unsigned integers y.

        One holder, the *chooser*, has the flags. Another, the *offerer*, has y. The share of all other members is zero.

        With d = f ^ a, the flag is f = d + (1 - 2d) a. With e = y - b, then f y = f e + d b + (1 - 2d) a b.
        """
        self._verify_pair(gate)
        if self._roles.place == gate.chooser:
            return (yield from self._scale_as_chooser(gate))
        if self._roles.place == gate.offerer:
            return (yield from self._scale_as_offerer(gate))
        if self._dealer is not None:
            post = Post()
            self._dealer.deal_scales(post, gate.words.shape, gate.words.dtype, gate.chooser)
            yield post
        return np.zeros_like(gate.words)

    def _scale_as_chooser(self, gate: Scale) -> Exchanges[Array]:
        shape, dtype = gate.words.shape, gate.words.dtype
        post = Post()
        a, c = self._sources[gate.offerer].scales(post, shape, dtype, chooses=True)
        d = gate.flags ^ a
        post.send(gate.offerer, pack(d))
        e = post.expect(gate.offerer, shape, dtype)
        yield post
        return np.asarray(_for_each_word(gate.flags, e) * e + (1 - 2 * _for_each_word(d, c)) * c)

    def _scale_as_offerer(self, gate: Scale) -> Exchanges[Array]:
        count = len(gate.flags)
        post = Post()
        b, c = self._sources[gate.chooser].scales(post, gate.words.shape, gate.words.dtype, chooses=False)
        post.send(gate.chooser, gate.words - b)
        packed_d = post.expect(gate.chooser, (bytes_for(count),))
        yield post
        d = _for_each_word(unpack(packed_d, count), b)
        return np.asarray(d * b + (1 - 2 * d) * c)

    def transfer(self, gate: Transfer) -> Exchanges[Array | None]:
        """Make oblivious transfers of *pads*, which are random strings of bytes (Beaver, Crypto 1995).

        For each flag f of the chooser, the offerer gets two pads, and the chooser gets the one with the index f.

        The two pads are c and c ^ b, and the source has given the chooser the one with the random index a. The chooser
        sends d = f ^ a, and the offerer swaps its two pads where d is 1.

        Returns:
            uint8 [n, size] at the chooser, uint8 [2, n, size] at the offerer, and None at all other members.
        """
        self._verify_pair(gate)
        count = len(gate.flags)
        shape = (count, gate.size)
        post = Post()
        if self._roles.place == gate.chooser:
            a, pad = self._sources[gate.offerer].strings(post, shape, chooses=True)
            post.send(gate.offerer, pack(gate.flags ^ a))
            yield post
            return pad
        if self._roles.place == gate.offerer:
            b, c = self._sources[gate.chooser].strings(post, shape, chooses=False)
            packed_d = post.expect(gate.chooser, (bytes_for(count),))
            yield post
            # pads[0] = d b ^ c, and pads[1] = pads[0] ^ b. They can be large, so they are computed in place.
            pads = np.empty((2, *shape), np.uint8)
            np.multiply(unpack(packed_d, count)[:, None], b, out=pads[0])
            pads[0] ^= c
            np.bitwise_xor(pads[0], b, out=pads[1])
            return pads
        if self._dealer is not None:
            self._dealer.deal_strings(post, shape, gate.chooser)
            yield post
        return None

    def _verify_pair(self, gate: Scale | Transfer) -> None:
        holders = range(self._roles.holders)
        if gate.chooser == gate.offerer or gate.chooser not in holders or gate.offerer not in holders:
            raise ValueError(f"chooser and offerer must be two holders, not {gate.chooser} and {gate.offerer}")


def _random_bits(gates: Sequence[Gate], chooser: int, offerer: int) -> int:
    """Return how many random factors `a`, of one bit each, the chooser needs for its products with the offerer."""
    count = 0
    for gate in gates:
        if isinstance(gate, And):
            count += 8 * gate.x.size  # Each byte of x packs eight bits.
        elif isinstance(gate, Scale | Transfer) and (gate.chooser, gate.offerer) == (chooser, offerer):
            count += len(gate.flags)
    return count


def _for_each_word(flags: Array, words: Array) -> Array:
    """Return flags [n] in the type and shape of words [n, k]. numpy is slow at broadcasting over a short axis."""
    return np.repeat(flags.astype(words.dtype), words.shape[1]).reshape(words.shape)

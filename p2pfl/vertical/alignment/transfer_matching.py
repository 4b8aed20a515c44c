"""Lets one member find out which of its ids all others have too: a private set intersection by oblivious transfers.

That member, the *label holder*, runs `look_up`. Each of the others, its *partners*, runs `answer`. `matching.py` calls
both, and does the steps before and after. docs/design/matching.md is the specification.

Each partner has a *share* of each of its ids, a pseudorandom word. The XOR of all partners' shares of one id is 0. A
partner hides its shares in a *table*, in which a share can be read only with the *tag* of its id, a keyed hash. The
label holder gets the tags of its own ids only, and without showing them. So it can compute that XOR for each of its
ids, and the result is 0 only if all partners have the id.

An id is represented by its *digest*, a salted hash, and has a pseudorandom *code* C of 512 bits. The label holder puts
each id into a *bin* of a cuckoo hash table. That has three parts, the *thirds*, and an id has one possible bin in each.
The label holder and each partner then take three steps (`vertical/crypto/transfer_tags.py` shows why the tags agree):

1. They make 512 oblivious transfers. The label holder gets two keys from each. The partner gets one of the two, chosen
   by a bit of its secret s. The keys expand to matrices with a row for each bin: T and T', and G at the partner.
2. They go through the bins in *blocks*. For a bin with the id x and the rows t, t' and g, the label holder sends
   u = t ⊕ t' ⊕ C(x), and hashes t to get its tag. The partner computes q = g ⊕ (u ∧ s). For each of its ids y that may
   be in this bin, it hashes q ⊕ (C(y) ∧ s) to get a tag. That equals the label holder's tag if y is x.
3. The partner sends its table. It does not know in which third the label holder has put an id, so the table has three
   entries for each id.

The sizes of all messages follow from the numbers of ids. The functions are generators without I/O: they yield `Read`
and `Write` for messages, and `Work` or `computed` for long computations, and are sent the results.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from p2pfl.crypto.curves import POINT_BYTES
from p2pfl.crypto.draws import Array, drawn
from p2pfl.mpc.runtime.script import Read, Script, Work, Write, computed
from p2pfl.mpc.shares.streams import Stream
from p2pfl.mpc.shares.transfers.base import BaseChooser, answer_to
from p2pfl.vertical.crypto import cuckoo
from p2pfl.vertical.crypto.cuckoo import EMPTY, THIRDS
from p2pfl.vertical.crypto.tag_table import PARTS, cells_of, solved_table, table_cells, xor_of_cells
from p2pfl.vertical.crypto.transfer_tags import (
    CODE_BITS,
    DIGEST_WORDS,
    PAD_WORD,
    ROW_WORDS,
    TAG_WORDS,
    WORD,
    Coding,
    Matrix,
)
from p2pfl.vertical.side import Side, receive_array, send_array

GROUPS = 4
"""The 512 transfers are made in so many groups, because the number of a transfer in its group must fit into a byte."""
BLOCK = 1 << 15
"""The most bins in a block, whose rows take 2 MB. A multiple of `cuckoo.BINS_IN_A_STEP`; no result depends on it."""
BLOCKS_AHEAD = 8
"""The label holder waits if a partner has not read so many blocks, so that unsent rows do not fill its memory."""
BLOCK_IS_READ = b"\x01"
"""What a partner sends to acknowledge each block."""
PIECE = 1 << 13
"""Loops over many ids take so many at a time, which stay in the processor's cache."""
TABLE_PIECE = 1 << 20
"""The cells of a table that are read at a time."""


class LookedUp(NamedTuple):
    """What the label holder has for each of its ids: the XOR of all partners' shares, uint64 [ids], and the digest."""

    xor_of_shares: Array
    digests: Array


def look_up(side: Side, ids: Sequence[bytes], partners_ids: dict[str, int]) -> Script[LookedUp]:
    """Take the label holder's side. `partners_ids` has each partner's number of ids.

    Raises:
        RoundFailed: an id finds no bin.
        Malformed: a partner sends what is no point.
    """
    coding = Coding(side.suite, side.salt, cuckoo.third_size(len(ids)))
    digests = yield from _digests(coding, ids)
    id_in_bin = yield from computed(_placement, side, coding, digests)
    askers = {}
    for partner in side.partners:
        askers[partner] = yield from _offer_transfers(side, partner, coding, len(ids))

    blocks = [block for third in range(THIRDS) for block in _blocks(coding, third)]
    for done, block in enumerate(blocks):
        contents = yield from computed(_contents, side, coding, block, id_in_bin, digests)
        tasks = [partial(asker.rows_to_send, contents) for asker in askers.values()]
        messages = yield Work(tasks, "matching", done * len(tasks), len(blocks) * len(tasks))
        for partner, message in zip(askers, messages, strict=True):
            if done >= BLOCKS_AHEAD:
                yield Read(partner, len(BLOCK_IS_READ))
            yield Write(partner, message)

    xor_of_shares = np.zeros(len(ids), WORD)
    for partner in side.partners:
        unread_acknowledgements = min(BLOCKS_AHEAD, len(blocks))
        yield Read(partner, len(BLOCK_IS_READ) * unread_acknowledgements)
        table = yield from _receive_table(partner, table_cells(THIRDS * partners_ids[partner]))
        xor_of_shares ^= yield from computed(askers.pop(partner).shares_in, table)
    return LookedUp(xor_of_shares, digests)


def answer(side: Side, ids: Sequence[bytes], holder_ids: int, pair_keys: Sequence[bytes]) -> Script[Array]:
    """Take a partner's side, and return the digests of its ids.

    `holder_ids` is the label holder's number of ids. `pair_keys` has a key in common with each other partner; shares
    are derived from these keys, so that they cancel.

    Raises:
        RoundFailed: the table has no solution.
        Malformed: the label holder sends what is no point.
    """
    holder = side.terms.holder
    coding = Coding(side.suite, side.salt, cuckoo.third_size(holder_ids))
    digests = yield from _digests(coding, ids)
    secret, matrix = yield from _choose_transfers(side)
    entries = _Entries(coding, secret, matrix, digests, pair_keys)

    for third in range(THIRDS):
        blocks = _blocks(coding, third)
        ids_by_block = yield from computed(_ids_by_block, coding, digests, third)
        blocks_before = third * len(blocks)
        for done, (block, its_ids) in enumerate(zip(blocks, ids_by_block, strict=True), blocks_before):
            rows = yield from receive_array(holder, WORD, len(block), ROW_WORDS)
            yield Write(holder, BLOCK_IS_READ)
            yield Work([partial(entries.add, third, block, rows, its_ids)], "matching", done, THIRDS * len(blocks))

    # One table for all blocks: the sizes of several would show how many of our ids lie in each.
    table = yield from computed(solved_table, side.suite, entries.cells, entries.padded_shares, side.entropy)
    del entries  # A generator keeps its variables, and this one is large.
    yield send_array(holder, table, WORD)
    return digests


# Both sides


def _pieces(count: int, size: int) -> Iterator[slice]:
    return (slice(start, start + size) for start in range(0, count, size))


def _digests(coding: Coding, ids: Sequence[bytes]) -> Script[Array]:
    digests = np.empty((len(ids), DIGEST_WORDS), WORD)
    pieces = list(_pieces(len(ids), BLOCK))

    def fill(piece: slice) -> None:
        digests[piece] = coding.digests(ids[piece])

    for done, piece in enumerate(pieces):  # One after the other: in Python, threads would only wait for each other.
        yield Work([partial(fill, piece)], "hiding the ids", done, len(pieces))
    return digests


def _bins(coding: Coding, digests: Array, third: int) -> Array:
    """Return for each id its possible bin in one third, 0 to 2."""
    return np.concatenate([coding.bins(digests[piece], third) for piece in _pieces(len(digests), BLOCK)])


def _blocks(coding: Coding, third: int) -> list[range]:
    """Return the bins of one third, cut into blocks."""
    bins = range(third * coding.third_size, (third + 1) * coding.third_size)
    return [bins[piece] for piece in _pieces(len(bins), BLOCK)]


def _transfer_salts(side: Side, partner: str) -> list[bytes]:
    """Return the salt of each group of transfers with a partner."""
    return [side.suite.hash(b"p2pfl/match/1%b%c%b" % (side.salt, group, partner.encode())) for group in range(GROUPS)]


def _new_secrets(side: Side) -> Stream:
    return Stream(side.suite, side.entropy(side.suite.key_bytes))


# The label holder


class _Contents(NamedTuple):
    """What lies in a `block` of bins.

    Attributes:
        codes: for each bin, the code of its id. An empty bin gets the code of a random digest.
        filled: the places in the block of the bins that are not empty.
        ids, digests: for each of those, the index and the digest of its id.
    """

    block: range
    codes: Array
    filled: Array
    ids: Array
    digests: Array


class _Asker:
    """The label holder's matrices T and T' for one partner, and the tags of its ids so far."""

    def __init__(self, coding: Coding, first: Matrix, second: Matrix, ids: int) -> None:
        self._coding = coding
        self._first = first
        self._second = second
        self._tags = np.empty((ids, TAG_WORDS), WORD)

    def rows_to_send(self, contents: _Contents) -> bytes:
        """Return the rows u of a block, and keep the tags of its ids."""
        t = self._first.rows(contents.block)
        bins = contents.block.start + contents.filled
        self._tags[contents.ids] = self._coding.tags(bins, contents.digests, t.take(contents.filled, axis=0))
        u: Array = t ^ self._second.rows(contents.block) ^ contents.codes
        return u.tobytes()

    def shares_in(self, table: Array) -> Array:
        """Return the partner's share of each id, uint64 [ids]. It is random if the partner lacks the id."""
        shares = np.empty((len(self._tags), 1), WORD)
        for piece in _pieces(len(shares), PIECE):
            tags = self._tags[piece]
            # A tag selects some cells of the table. Their XOR is the share, hidden by one word of the tag, its pad.
            shares[piece] = tags[:, PAD_WORD] ^ xor_of_cells(table, cells_of(tags, len(table)))
        return shares[:, 0]


def _placement(side: Side, coding: Coding, digests: Array) -> Array:
    """Put each id into one of its three bins. Return for each bin the index of its id, or `EMPTY`."""
    choices = np.stack([_bins(coding, digests, third) for third in range(THIRDS)])
    random = np.random.default_rng(int.from_bytes(side.entropy(side.suite.key_bytes)))
    return cuckoo.placement(choices, THIRDS * coding.third_size, random)


def _offer_transfers(side: Side, partner: str, coding: Coding, ids: int) -> Script[_Asker]:
    """Make the oblivious transfers with a partner, and return the label holder's state for it, for so many `ids`.

    This uses the base transfers of `mpc/shares`, on an elliptic curve. The faster extended transfers would not do: a
    partner that cheats in those may get both keys, and with them the codes of our ids.

    The label holder offers two keys, and the partner chooses one. `BaseChooser` is still the label holder's side: it is
    named after its role in the extended transfers, where the roles are swapped.
    """
    salts = _transfer_salts(side, partner)
    own_sides = yield Work([partial(BaseChooser, side.suite, salt, _new_secrets(side)) for salt in salts])
    yield Write(partner, b"".join(own.point for own in own_sides))
    points_by_group = yield from receive_array(partner, f"V{POINT_BYTES}", GROUPS, CODE_BITS // GROUPS)
    tasks = [partial(own.key_pairs, points) for own, points in zip(own_sides, points_by_group.tolist(), strict=True)]
    pairs_by_group = yield Work(tasks)
    pairs = [pair for of_group in pairs_by_group for pair in of_group]
    first = Matrix(side.suite, [pair.zero for pair in pairs])
    second = Matrix(side.suite, [pair.one for pair in pairs])
    return _Asker(coding, first, second, ids)


def _contents(side: Side, coding: Coding, block: range, id_in_bin: Array, digests: Array) -> _Contents:
    id_at_place = id_in_bin[block.start : block.stop]
    filled = np.flatnonzero(id_at_place != EMPTY)
    ids = id_at_place[filled]
    their_digests = digests.take(ids, axis=0)
    digest_at_place = drawn(side.suite, side.entropy, (len(block), DIGEST_WORDS), WORD)  # stays random in empty bins
    digest_at_place[filled] = their_digests
    return _Contents(block, coding.codes(digest_at_place), filled, ids, their_digests)


def _receive_table(partner: str, cells: int) -> Script[Array]:
    """Wait for a table [cells, 1]. It is read in pieces, so that it is in memory only once."""
    table = np.empty((cells, 1), WORD)
    for piece in _pieces(cells, TABLE_PIECE):
        table[piece] = yield from receive_array(partner, WORD, *table[piece].shape)
    return table


# A partner


class _Entries:
    """What a partner will write into its table: one entry for each of its ids in each third.

    Attributes:
        cells: for each entry, the positions in the table that its tag selects.
        padded_shares: for each entry, what the XOR of those cells must be: the id's share, XOR the tag's pad.
    """

    def __init__(self, coding: Coding, secret: Array, matrix: Matrix, digests: Array, pair_keys: Sequence[bytes]):
        self._coding = coding
        self._secret = secret
        self._matrix = matrix
        self._digests = digests
        self._pair_keys = pair_keys
        self._count = 0
        self.cells = np.empty((THIRDS * len(digests), PARTS), np.uint32)
        self.padded_shares = np.empty((THIRDS * len(digests), 1), WORD)

    def add(self, third: int, block: range, u: Array, ids: Array) -> None:
        """Add the entries of the `ids`, by index, that have a bin in this block, whose rows are `u`."""
        coding = self._coding
        q = self._matrix.rows(block) ^ (u & self._secret)
        for piece in _pieces(len(ids), PIECE):
            digests = self._digests.take(ids[piece], axis=0)
            bins = coding.bins(digests, third)
            rows = q.take(bins - block.start, axis=0) ^ (coding.codes(digests) & self._secret)
            tags = coding.tags(bins, digests, rows)
            new = slice(self._count, self._count + len(tags))
            self.cells[new] = cells_of(tags, table_cells(len(self.cells)))
            self.padded_shares[new] = tags[:, PAD_WORD] ^ coding.shares(digests, third, self._pair_keys)
            self._count = new.stop


def _choose_transfers(side: Side) -> Script[tuple[Array, Matrix]]:
    """Make the oblivious transfers as a partner. Return its new secret s, uint64 [8], and its matrix G."""
    holder = side.terms.holder
    secret = np.frombuffer(side.entropy(CODE_BITS // 8), WORD)
    bits = np.unpackbits(secret.view(np.uint8), bitorder="little").reshape(GROUPS, -1)
    points = yield from receive_array(holder, f"V{POINT_BYTES}", GROUPS)
    groups = zip(points.tolist(), bits, _transfer_salts(side, side.name), strict=True)
    answers = yield Work(
        [partial(answer_to, point, its_bits, side.suite, salt, _new_secrets(side)) for point, its_bits, salt in groups]
    )
    yield Write(holder, b"".join(point for each in answers for point in each.points))
    return secret, Matrix(side.suite, [key for each in answers for key in each.keys])


def _ids_by_block(coding: Coding, digests: Array, third: int) -> list[Array]:
    """Return for each block of a third the indices of the ids that have a bin in it."""
    place_in_third = _bins(coding, digests, third) - third * coding.third_size
    block_of_id = (place_in_third // BLOCK).astype(np.uint16)  # numpy sorts these in linear time.
    ids_in_block = np.bincount(block_of_id, minlength=len(_blocks(coding, third)))
    return np.split(np.argsort(block_of_id, kind="stable"), np.cumsum(ids_in_block)[:-1])

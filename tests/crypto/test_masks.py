import hashlib
import tracemalloc
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from itertools import combinations
from typing import Any

import numpy as np
import pytest
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.core.errors import LocalError, RemoteError, RoundFailed
from p2pfl.core.ids import PeerId
from p2pfl.crypto.masking.layout import Layout
from p2pfl.crypto.masking.masked_vector import MaskedVector, add_chunks, unmask
from p2pfl.crypto.masking.masks import Mask, leftover_masks, own_masks
from p2pfl.crypto.masking.ring import Floats, Ring, decode_into
from p2pfl.crypto.masking.session_keys import pair_mask_key, self_mask_key
from p2pfl.crypto.masking.sum_header import HEADER_BYTES, WEIGHT_ONE, read_header
from p2pfl.crypto.suite import CipherSuite, available_providers, suite
from tests.crypto.rounding import error_bound

SID = bytes(range(32))
SUITES = ["aes", "sm4"]
PIECE = 65_536
"""Words of 32 bits that the pipeline works on at a time."""


def secret(*label: object) -> bytes:
    return hashlib.sha256(repr(label).encode()).digest()


def vector(member: int, size: int, clip: float = 1.0) -> Floats:
    """Numbers that look random, some of them beyond the clip."""
    numbers = np.arange(size, dtype=np.float64) * (member + 1) * 0.618034
    values: Floats = ((numbers % 2.002 - 1.001) * clip).astype(np.float32)
    return values


@dataclass
class Session:
    """The members of a masked sum with all their keys."""

    suite: CipherSuite
    ring: Ring
    layout: Layout

    @property
    def peers(self) -> list[PeerId]:
        return [PeerId(f"peer-{i}") for i in range(self.ring.members)]

    def self_mask(self, peer: PeerId) -> bytes:
        return self_mask_key(self.suite, secret("self", peer), SID)

    def pair(self, one: PeerId, other: PeerId) -> bytes:
        return pair_mask_key(self.suite, secret(*sorted((one, other))), SID, one, other)

    def masks(self, own: PeerId) -> tuple[Mask, ...]:
        return own_masks(own, self.self_mask(own), {p: self.pair(own, p) for p in self.peers if p != own})

    def leftovers(self, survivors: Sequence[PeerId]) -> tuple[Mask, ...]:
        dropped = [p for p in self.peers if p not in survivors]
        pairs = {(u, v): self.pair(u, v) for u in survivors for v in dropped}
        return leftover_masks({u: self.self_mask(u) for u in survivors}, dropped, pairs)

    def weight(self, member: int) -> int:
        return WEIGHT_ONE - 1000 * member

    def masked(self, member: int, values: Floats | None = None) -> MaskedVector:
        if values is None:
            values = vector(member, self.layout.values)
        masks = self.masks(self.peers[member])
        return MaskedVector(self.suite, self.ring, self.layout, values, self.weight(member), masks)


def session(name: str, bits: int, members: int, values: int, chunks: int | None = None) -> Session:
    ring = Ring(bits, members, 1.0)
    return Session(suite(name), ring, Layout(values, members if chunks is None else chunks, bits))


def whole(masked: MaskedVector, index: int, **how: Any) -> bytes:
    out = bytearray(masked.layout.chunk(index).size)
    masked.block_into(index, 0, memoryview(out), **how)
    return bytes(out)


# Against an independent and slow reference: integers straight from the formulas


def stream_bytes(name: str, key: bytes, position: int, length: int) -> bytes:
    """The keystream, block by block from the bare block cipher."""
    algorithm = algorithms.AES(key) if name == "aes" else algorithms.SM4(key)
    encryptor = Cipher(algorithm, modes.ECB()).encryptor()  # noqa: S305 - one block at a time is what the reference is for
    first, last = position // 16, -(-(position + length) // 16)
    blocks = b"".join(encryptor.update(block.to_bytes(16, "big")) for block in range(first, last))
    return blocks[position - 16 * first :][:length]


def reference_plain(ring: Ring, values: list[float], weight: int) -> list[int]:
    largest = ring.largest
    factor = float(ring.factor(weight))
    words = [round(float(np.float32(value * factor))) for value in values]
    return [max(-largest, min(largest, word)) for word in words]


def reference_masked(s: Session, member: int, index: int) -> bytes:
    """y_u of a chunk: q_u + self mask + masks with later members - masks with earlier members, word by word."""
    chunk = s.layout.chunk(index)
    own = s.peers[member]
    values = vector(member, s.layout.values)[chunk.first : chunk.first + chunk.count].tolist()
    words = [s.weight(member), 1, 0, 0, *reference_plain(s.ring, values, s.weight(member))]
    widths = [4, 4, 4, 4] + [s.ring.bits // 8] * chunk.count
    streams = [(s.self_mask(own), 1)]
    streams += [(s.pair(own, other), 1 if other > own else -1) for other in s.peers if other != own]
    for key, sign in streams:
        stream = stream_bytes(s.suite.name, key, chunk.position, chunk.size)
        at = 0
        for i, width in enumerate(widths):
            words[i] += sign * int.from_bytes(stream[at : at + width], "little")
            at += width
    return b"".join((w & (256**width - 1)).to_bytes(width, "little") for w, width in zip(words, widths, strict=True))


@pytest.mark.parametrize("name", SUITES)
@pytest.mark.parametrize("bits", [16, 32])
@pytest.mark.parametrize("values", [0, 1, 7, 15, 16, 17, 100, 1001])
def test_masked_words_are_those_of_the_formula(name: str, bits: int, values: int) -> None:
    s = session(name, bits, 4, values)
    for member in range(4):
        for index in range(4):
            assert whole(s.masked(member), index) == reference_masked(s, member, index)


def test_masked_words_are_those_of_the_formula_over_several_pieces() -> None:
    s = session("aes", 32, 3, PIECE + 17, chunks=1)
    assert whole(s.masked(1), 0) == reference_masked(s, 1, 0)
    s = session("aes", 16, 3, 2 * PIECE + 17, chunks=1)
    assert whole(s.masked(2), 0) == reference_masked(s, 2, 0)


# The sum


def verify_sum(s: Session, survivors: Sequence[int], **how: Any) -> None:
    """Assert the integer sum exactly, and the decoded one within its bound."""
    contributors = len(survivors)
    leftovers = s.leftovers([s.peers[i] for i in survivors])
    weights = sum(s.weight(i) for i in survivors)
    for index in range(s.layout.chunks):
        chunk = s.layout.chunk(index)
        part = slice(chunk.first, chunk.first + chunk.count)
        total = memoryview(bytearray(chunk.size))
        expected = np.zeros(chunk.count, np.int64)
        exact = np.zeros(chunk.count, np.float64)
        for i in survivors:
            add_chunks(s.ring, total, [memoryview(whole(s.masked(i), index))])
            values = vector(i, s.layout.values)[part]
            rounded = np.empty_like(values)
            s.ring.round_into(values, s.weight(i), rounded)
            expected += rounded.astype(np.int64)
            alpha = s.weight(i) / WEIGHT_ONE
            exact += np.clip(alpha * values.astype(np.float64), -s.ring.clip, s.ring.clip)
        unmask(s.suite, s.layout, index, total, leftovers, **how)
        assert np.array_equal(np.frombuffer(total, s.ring.signed, offset=HEADER_BYTES), expected)
        assert read_header(total, contributors, s.ring.members).weight == weights
        decoded = np.empty(chunk.count, np.float32)
        decode_into(s.ring, total, contributors, 1.0, decoded)
        assert np.abs(decoded - exact).max(initial=0) <= error_bound(s.ring, contributors) * (1 + 1e-12)


@pytest.mark.parametrize("name", SUITES)
@pytest.mark.parametrize("bits", [16, 32])
@pytest.mark.parametrize("values", [0, 1, 15, 16, 17, 65_535, 65_536, 65_537, 131_073])
def test_the_sum_is_exact(name: str, bits: int, values: int) -> None:
    for chunks in (1, 3):
        s = session(name, bits, 3, values, chunks)
        verify_sum(s, [0, 1, 2])
        verify_sum(s, [0, 2])


@pytest.mark.long_except("2-16", "2-32", "3-16", "3-32", "5-16", "5-32")
@pytest.mark.parametrize("bits", [16, 32])
@pytest.mark.parametrize("members", [2, 3, 5, 8])
def test_the_sum_is_exact_whoever_drops(bits: int, members: int) -> None:
    s = session("aes", bits, members, 101)
    for count in range(1, members + 1):
        for survivors in list(combinations(range(members), count))[:12]:
            verify_sum(s, survivors)


@pytest.mark.long
@settings(max_examples=60, deadline=None)
@given(st.data())
def test_the_sum_is_exact_for_any_session(data: st.DataObject) -> None:
    members = data.draw(st.integers(2, 12))
    s = session(
        data.draw(st.sampled_from(SUITES)),
        data.draw(st.sampled_from([16, 32])),
        members,
        data.draw(st.integers(0, 300)),
        data.draw(st.integers(1, 14)),
    )
    survivors = data.draw(st.sets(st.integers(0, members - 1), min_size=1))
    verify_sum(s, sorted(survivors), parts=data.draw(st.integers(1, 5)))


@settings(max_examples=60, deadline=None)
@given(st.sampled_from([16, 32]), st.integers(2, 40), st.lists(st.sampled_from([-1.0, 1.0, -9.0, 9.0]), min_size=1))
def test_the_sum_is_exact_when_everybody_is_at_the_clip(bits: int, members: int, values: list[float]) -> None:
    s = session("aes", bits, members, len(values), chunks=1)
    array = np.array(values, np.float32)
    total = memoryview(bytearray(s.layout.chunk(0).size))
    for i in range(members):
        masked = MaskedVector(s.suite, s.ring, s.layout, array, WEIGHT_ONE, s.masks(s.peers[i]))
        add_chunks(s.ring, total, [memoryview(whole(masked, 0))])
    unmask(s.suite, s.layout, 0, total, s.leftovers(s.peers))
    words = np.frombuffer(total, s.ring.signed, offset=HEADER_BYTES)
    assert words.tolist() == [int(np.sign(value)) * members * s.ring.largest for value in values]
    assert read_header(total, members, s.ring.members).weight == members * WEIGHT_ONE


@pytest.mark.parametrize("bits", [16, 32])
def test_a_mask_left_in_the_sum_shows_in_its_header(bits: int) -> None:
    s = session("aes", bits, 3, 10, chunks=1)
    total = memoryview(bytearray(s.layout.chunk(0).size))
    for i in range(3):
        add_chunks(s.ring, total, [memoryview(whole(s.masked(i), 0))])
    unmask(s.suite, s.layout, 0, total, s.leftovers(s.peers)[1:])
    with pytest.raises(RemoteError, match="a mask is left in it"):
        read_header(total, 3, s.ring.members)


# Blocks, parts and threads


@pytest.mark.parametrize("name", SUITES)
@pytest.mark.parametrize("bits", [16, 32])
@pytest.mark.parametrize("values", [0, 1, 17, 100_000, 140_001])
def test_any_block_can_be_computed_again(name: str, bits: int, values: int) -> None:
    s = session(name, bits, 3, values, chunks=2)
    masked = s.masked(1)
    for index in range(2):
        complete = whole(masked, index)
        size = len(complete)
        starts = {0, 16, 32, size // 2 // 16 * 16, size // 16 * 16}
        for start in (start for start in starts if start <= size):
            for end in {size} | {e for e in (start, start + 16, start + 4096) if e <= size}:
                out = bytearray(end - start)
                masked.block_into(index, start, memoryview(out))
                assert out == complete[start:end]


@pytest.mark.parametrize("bits", [16, 32])
def test_parts_and_threads_change_nothing(bits: int) -> None:
    s = session("aes", bits, 4, 300_001, chunks=1)
    masked = s.masked(0)
    complete = whole(masked, 0)
    with ThreadPoolExecutor(3) as pool:

        def run(tasks: Sequence[Callable[[], None]]) -> None:
            for future in [pool.submit(task) for task in reversed(tasks)]:
                future.result()

        for parts in (1, 2, 3, 7):
            assert whole(masked, 0, parts=parts) == complete
            assert whole(masked, 0, run=run, parts=parts) == complete
        verify_sum(s, [0, 2, 3], run=run, parts=3)


@pytest.mark.parametrize("parts", [1, 2, 100])
def test_more_parts_than_blocks_are_no_harm(parts: int) -> None:
    s = session("aes", 16, 2, 9, chunks=1)
    assert whole(s.masked(0), 0, parts=parts) == whole(s.masked(0), 0)


@pytest.mark.parametrize("name", SUITES)
def test_every_library_gives_the_same_words(name: str) -> None:
    words = set()
    for provider in available_providers():
        s = session(name, 32, 3, 70_000, chunks=1)
        s.suite = suite(name, [provider])
        words.add(whole(s.masked(0), 0))
    assert len(words) == 1


@pytest.mark.parametrize("place", [0, 70_000, 99_999])
def test_nan_is_refused_before_anything_is_masked(place: int) -> None:
    s = session("aes", 32, 2, 100_000, chunks=1)
    values = vector(0, 100_000)
    values[place] = np.nan
    with pytest.raises(RoundFailed, match="NaN or infinity"):
        s.masked(0, values)


def test_clipped_values_are_counted() -> None:
    values = np.zeros(100_000, np.float32)
    values[[3, 99_999]] = [1.5, -1.5]
    assert session("aes", 32, 2, 100_000).masked(0, values).clipped == 2
    assert session("aes", 32, 2, 0).masked(0).clipped == 0


def test_a_failure_in_a_part_is_raised() -> None:
    def fail(tasks: Sequence[Callable[[], None]]) -> None:
        tasks[0]()
        raise RoundFailed("the pool broke")

    with pytest.raises(RoundFailed, match="the pool broke"):
        whole(session("aes", 32, 2, 100).masked(0), 0, run=fail)


# What masked words look like


def chi_square(data: bytes) -> float:
    """Pearson's statistic of bytes against the uniform distribution: 255 degrees of freedom."""
    counts = np.bincount(np.frombuffer(data, np.uint8), minlength=256)
    expected = len(data) / 256
    return float(((counts - expected) ** 2 / expected).sum())


@pytest.mark.parametrize("name", SUITES)
@pytest.mark.parametrize("bits", [16, 32])
@pytest.mark.parametrize("content", ["zeros", "ones", "vector"])
def test_masked_words_are_uniform(name: str, bits: int, content: str) -> None:
    size = 1 << 19
    contents: dict[str, Floats] = {
        "zeros": np.zeros(size, np.float32),
        "ones": np.ones(size, np.float32),
        "vector": vector(1, size),
    }
    values = contents[content]
    s = session(name, bits, 3, size, chunks=1)
    data = whole(s.masked(1, values), 0)
    for places in (slice(None), *(slice(i, None, bits // 8) for i in range(bits // 8))):
        # Mean 255, deviation 22.6: one in 10^8 lies outside by chance, and the keys are fixed.
        assert 150 < chi_square(data[places]) < 400
    plain = values.astype(s.ring.signed).tobytes()
    assert chi_square(plain) > 10_000


def test_equal_values_in_another_session_chunk_or_member_look_unrelated() -> None:
    s = session("aes", 32, 3, 4000, chunks=2)
    zeros = np.zeros(4000, np.float32)
    blocks = {whole(s.masked(m, zeros), i)[o:][:16] for m in range(3) for i in range(2) for o in range(0, 8000, 16)}
    assert len(blocks) == 3 * 2 * 500
    assert len({self_mask_key(s.suite, SID, sid) for sid in (SID, secret("other"))}) == 2
    # The same hash and cipher under another name.
    sm4 = suite("sm4")
    assert self_mask_key(sm4, SID, SID) != self_mask_key(replace(sm4, name="gm"), SID, SID)
    assert len({pair_mask_key(s.suite, SID, sid, s.peers[0], s.peers[1]) for sid in (SID, secret("other"))}) == 2


# Generated here: they pin today's words, so that a change to the scheme is seen. No standard has them.
PINNED = {
    ("aes", 32): "aa05eba74257d1e7714ad6a17787e489c8f71d0039f1e16e34f673fbc2d7f4a4",
    ("aes", 16): "fc4daf49dc93538d3457958c3c911752731e7b068076edeec1cb212c9a054d59",
    ("sm4", 32): "0af238fa90fffecd1aed248527da4c04278c6354ab5391d8959813926a02e215",
    ("sm4", 16): "1f830b872186ecb73c552b01b6a6f5330037d285486a2ab447cf812804c03992",
}


@pytest.mark.parametrize(("name", "bits"), PINNED.keys())
def test_masked_words_stay_the_same(name: str, bits: int) -> None:
    s = session(name, bits, 4, 1000)
    data = b"".join(whole(s.masked(2), index) for index in range(4))
    assert hashlib.sha256(data).hexdigest() == PINNED[name, bits]


def test_little_memory_is_needed_beside_the_output() -> None:
    s = session("aes", 32, 11, 1_000_000, chunks=1)
    values = vector(0, 1_000_000)
    out = bytearray(s.layout.chunk(0).size)
    s.masked(0, values).block_into(0, 0, memoryview(out)[:16])  # what is allocated once
    tracemalloc.start()
    try:
        masked = s.masked(0, values)
        masked.block_into(0, 0, memoryview(out))
        masking = tracemalloc.get_traced_memory()[1]
        tracemalloc.reset_peak()
        unmask(s.suite, s.layout, 0, memoryview(out), masked.masks)
        unmasking = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert masking < 1_000_000
    assert unmasking < 1_000_000


# What is refused


@pytest.mark.parametrize(
    ("offset", "length"), [(-16, 16), (8, 8), (0, 8), (0, 24), (0, 64), (48, 16), (64, 0), (1, 15), (16, 8)]
)
def test_blocks_that_are_none(offset: int, length: int) -> None:
    masked = session("aes", 32, 2, 10, chunks=1).masked(0)
    assert masked.layout.chunk(0).size == 56
    with pytest.raises(LocalError, match="has no block from byte"):
        masked.block_into(0, offset, memoryview(bytearray(length)))


@pytest.mark.parametrize(
    "out", [memoryview(bytes(32)), memoryview(bytearray(64))[::2], memoryview(bytearray(32)).cast("I")]
)
def test_outputs_that_cannot_be_written_to(out: memoryview) -> None:
    with pytest.raises(LocalError, match="writable bytes"):
        session("aes", 32, 2, 10, chunks=1).masked(0).block_into(0, 0, out)


def test_parts_of_a_masked_vector_that_do_not_fit() -> None:
    s = session("aes", 32, 3, 10)
    good = s.masked(0)
    parts: dict[str, Any] = {
        "ring": Ring(16, 3, 1.0),
        "layout": Layout(11, 3, 32),
        "values": np.zeros(10),
        "weight": 0,
        "masks": (),
    }
    with pytest.raises(LocalError, match="a ring for 2 members needs 1 to as many masks, got 3"):
        MaskedVector(s.suite, Ring(32, 2, 1.0), s.layout, good.values, WEIGHT_ONE, good.masks)
    for name, wrong in parts.items():
        values = {n: getattr(good, n) for n in ("suite", "ring", "layout", "values", "weight", "masks")}
        with pytest.raises(LocalError):
            MaskedVector(**{**values, name: wrong})


def test_wrong_calls_are_refused() -> None:
    s = session("aes", 32, 3, 10, chunks=1)
    ant, bee, cat = s.peers
    calls: list[Callable[[], object]] = [
        lambda: self_mask_key(s.suite, SID[:-1], SID),
        lambda: self_mask_key(s.suite, SID, b""),
        lambda: own_masks(ant, SID, {ant: secret(1)}),
        lambda: own_masks(ant, SID, {bee: SID}),
        lambda: own_masks(ant, SID, {bee: secret(1), cat: secret(1)}),
        lambda: leftover_masks({ant: SID, bee: secret(1)}, [bee], {(ant, bee): secret(2), (bee, bee): secret(3)}),
        lambda: leftover_masks({ant: SID}, [bee], {}),
        lambda: leftover_masks({ant: SID}, [], {(ant, bee): secret(1)}),
        lambda: leftover_masks({ant: SID}, [bee], {(bee, ant): secret(1)}),
        lambda: leftover_masks({ant: SID, bee: SID}, [], {}),
        lambda: unmask(s.suite, s.layout, 0, memoryview(bytearray(52)), []),
        lambda: add_chunks(s.ring, memoryview(bytearray(56)), [memoryview(bytes(52))]),
        lambda: add_chunks(s.ring, memoryview(bytearray(12)), [memoryview(bytes(12))]),
        lambda: add_chunks(s.ring, memoryview(bytearray(18)), [memoryview(bytes(18))]),
        lambda: whole(s.masked(0), 0, parts=0),
    ]
    for call in calls:
        with pytest.raises(LocalError):
            call()


def test_nothing_shows_a_secret() -> None:
    s = session("aes", 32, 3, 4, chunks=1)
    masked = s.masked(0, np.array([0.123456, 0.5, 0.25, 0.75], np.float32))
    shown = [repr(masked), str(masked), repr(masked.masks), f"{masked.masks[0]}"]
    bad = np.array([0.123456, np.nan, 0, 0], np.float32)
    key = masked.masks[0].key
    calls: list[Callable[[], object]] = [
        lambda: self_mask_key(s.suite, key[:-1], SID),
        lambda: own_masks(s.peers[0], key, {s.peers[1]: key}),
        lambda: s.masked(0, bad),
        lambda: MaskedVector(s.suite, s.ring, s.layout, bad[1:], WEIGHT_ONE, masked.masks),
    ]
    for call in calls:
        with pytest.raises((LocalError, RoundFailed)) as raised:
            call()
        shown += [str(raised.value), repr(raised.value)]
    for text in shown:
        for mask in masked.masks:
            assert repr(mask.key)[2:20] not in text
            assert mask.key.hex() not in text
        assert "0.1234" not in text
        assert "65536," not in text

"""Chooses the fastest provider for AEAD and for keystreams, by measuring for a few milliseconds.

All providers give the same bytes, so the choice affects only speed. The caller provides the clock.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, partial

from p2pfl.crypto.providers import NONCE_BYTES, TAG_BYTES, Aead, Buffer, Cipher, Provider

Clock = Callable[[], float]
"""A function like `time.perf_counter`, which returns seconds."""
Trial = Callable[[], object]
"""One call of a library on test data, which is timed."""

PIECE_BYTES = 1 << 16
"""The bytes that one trial processes. At 4 KiB the overhead of a call would decide."""
AES_PIECE_BYTES = 1 << 19
"""The size of such a piece for AES, which is so fast that the overhead still decides at 64 KiB."""
MIN_TRIALS = 2
MAX_TRIALS = 6
BUDGET_SECONDS = 0.004
"""Measuring stops after this time, once each library has had `MIN_TRIALS`. Measured: one choice takes 3.5 ms for SM4,
with 0.6 ms for one trial of all libraries. A machine that is ten times slower needs 12 ms."""
COMPILED_TIME_FACTOR = 0.8
"""The measured time of an AES keystream is multiplied by this if our compiled masking loop can call the library.

That loop adds the keystream while it is still in the processor's cache, a gain that a trial does not see. Measured on a
Xeon with two equally fast libraries: masking took 49 ms instead of 59. SM4 is so slow that the gain does not matter."""


class BySize:
    """An `Aead` that uses one library for short messages, where the overhead of a call decides, and one for long."""

    def __init__(self, short: Aead, make_long: Callable[[], Aead]) -> None:
        self._short = short
        self._make_long = make_long

    @cached_property
    def _long(self) -> Aead:
        return self._make_long()  # most keys never see a long message

    def seal_into(self, nonce: bytes, plaintext: Buffer, associated: bytes, out: memoryview) -> None:
        """See `Aead.seal_into`."""
        (self._long if len(out) > PIECE_BYTES else self._short).seal_into(nonce, plaintext, associated, out)

    def open_into(self, nonce: bytes, ciphertext: Buffer, associated: bytes, out: memoryview) -> None:
        """See `Aead.open_into`."""
        (self._long if len(out) > PIECE_BYTES else self._short).open_into(nonce, ciphertext, associated, out)


def fastest_aead(providers: Sequence[Provider], cipher: Cipher, clock: Clock) -> Provider:
    """Return the provider that encrypts long messages fastest; the first one if several are equal."""
    size = _trial_bytes(cipher)
    piece = bytes(size)
    out = memoryview(bytearray(size + TAG_BYTES))

    def trial(provider: Provider) -> Trial:
        # The key and nonce are constant because only zeros are encrypted, and the result is thrown away.
        aead = provider.aead(cipher, bytes(cipher.key_bytes))
        return partial(aead.seal_into, bytes(NONCE_BYTES), piece, b"", out)

    return _fastest(providers, trial, clock)


def fastest_keystream(providers: Sequence[Provider], cipher: Cipher, clock: Clock) -> Provider:
    """Return the provider whose keystreams mask a vector fastest; the first one if several are equal."""
    out = memoryview(bytearray(_trial_bytes(cipher)))

    def trial(provider: Provider) -> Trial:
        return partial(provider.keystream(cipher, bytes(cipher.key_bytes)).expand_into, 0, out)

    def time_factor(provider: Provider) -> float:
        if cipher is Cipher.AES_256 and compiled_algorithm(provider, cipher):
            return COMPILED_TIME_FACTOR
        return 1.0

    return _fastest(providers, trial, clock, time_factor)


def compiled_algorithm(provider: Provider, cipher: Cipher) -> int | None:
    """Return the library's id of a cipher, which the compiled masking loop (`p2pfl.crypto.loops.Loops.mask`) needs.

    Return None if that loop cannot call this library for the cipher.
    """
    algorithms: Mapping[Cipher, int] = getattr(provider, "algorithms", {})
    return algorithms.get(cipher)


def _trial_bytes(cipher: Cipher) -> int:
    return AES_PIECE_BYTES if cipher is Cipher.AES_256 else PIECE_BYTES


def _fastest(
    providers: Sequence[Provider],
    trial: Callable[[Provider], Trial],
    clock: Clock,
    time_factor: Callable[[Provider], float] = lambda _: 1.0,
) -> Provider:
    """Return the provider with the shortest trial. They take turns, so that other load affects all of them."""
    if len(providers) == 1:
        return providers[0]
    trials = [trial(provider) for provider in providers]
    shortest = [float("inf")] * len(trials)
    begin = clock()
    for number in range(MAX_TRIALS):
        if number >= MIN_TRIALS and clock() - begin >= BUDGET_SECONDS:
            break
        for index, run in enumerate(trials):
            start = clock()
            run()
            shortest[index] = min(shortest[index], (clock() - start) * time_factor(providers[index]))
    return providers[shortest.index(min(shortest))]

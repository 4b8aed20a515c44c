"""Which of several libraries serves: the one that is faster by a clock that the tests move."""

from collections.abc import Callable
from itertools import permutations

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from p2pfl.crypto.providers import Cipher, Provider
from p2pfl.crypto.providers.choice import BUDGET_SECONDS, MAX_TRIALS, PIECE_BYTES, fastest_aead, fastest_keystream
from p2pfl.crypto.suite import suite
from tests.crypto.stand_ins import Clock, Paced

Choose = Callable[[list[Provider], Cipher, Callable[[], float]], Provider]
every_primitive = pytest.mark.parametrize("choose", [fastest_aead, fastest_keystream])
every_cipher = pytest.mark.parametrize("cipher", Cipher)


@every_primitive
@every_cipher
def test_the_fastest_is_chosen_wherever_it_stands(choose: Choose, cipher: Cipher) -> None:
    for order in permutations((0.0001, 0.0002, 0.0003)):
        clock = Clock()
        providers = [Paced(clock, str(seconds), seconds) for seconds in order]
        assert choose(providers, cipher, clock).name == "0.0001"
        assert {provider.calls for provider in providers} == {MAX_TRIALS}


@every_primitive
def test_of_equals_the_first_is_chosen(choose: Choose) -> None:
    clock = Clock()
    first, second = Paced(clock, "first", 0.001), Paced(clock, "second", 0.001)
    assert choose([first, second], Cipher.AES_256, clock) is first


@every_primitive
def test_a_library_is_judged_by_its_best_trial(choose: Choose) -> None:
    """Something else had the core in the others."""
    clock = Clock()
    disturbed, steady = Paced(clock, "disturbed", 0.0005, 0.0001, 0.0005), Paced(clock, "steady", 0.0002)
    assert choose([disturbed, steady], Cipher.SM4, clock) is disturbed


@pytest.mark.parametrize(
    ("cipher", "seconds", "chosen"),
    [(Cipher.AES_256, 0.00011, "compiled"), (Cipher.AES_256, 0.00015, "other"), (Cipher.SM4, 0.00011, "other")],
)
def test_a_slightly_faster_keystream_does_not_displace_the_compiled_loop(cipher, seconds, chosen) -> None:
    clock = Clock()
    compiled, other = Paced(clock, "compiled", seconds), Paced(clock, "other", 0.0001)
    compiled.algorithms = {cipher: 9}
    assert fastest_keystream([other, compiled], cipher, clock).name == chosen


@every_primitive
def test_one_alone_is_not_tried(choose: Choose) -> None:
    clock = Clock()
    only = Paced(clock, "only", 1.0)
    assert choose([only], Cipher.SM4, clock) is only
    assert only.calls == 0


@every_primitive
@pytest.mark.parametrize("seconds", [0.00001, 0.0001, 0.001, 0.005])
def test_the_cost_is_bounded(choose: Choose, seconds: float) -> None:
    """The budget and a round, or two rounds where one takes more than the budget."""
    clock = Clock()
    providers = [Paced(clock, name, seconds) for name in ("one", "other")]
    choose(providers, Cipher.SM4, clock)
    a_round = 2 * seconds
    assert clock.seconds <= max(BUDGET_SECONDS + a_round, 2 * a_round) + 1e-9


@pytest.mark.parametrize(("size", "calls"), [(100, 0), (PIECE_BYTES, 1), (1 << 20, 1)])
def test_only_long_messages_go_to_the_library_that_is_fastest_for_them(size: int, calls: int) -> None:
    clock, key, nonce, plain = Clock(), bytes(range(32)), bytes(12), b"x" * size
    fast = Paced(clock, "libgcrypt", 0.0001)
    aead = suite("aes", [Paced(clock, "openssl", 0.0002), fast], clock).aead(key)
    fast.calls, sealed, opened = 0, memoryview(bytearray(size + 16)), memoryview(bytearray(size))
    aead.seal_into(nonce, plain, b"header", sealed)
    aead.open_into(nonce, sealed, b"header", opened)
    assert (fast.calls, sealed, opened) == (calls, AESGCM(key).encrypt(nonce, plain, b"header"), plain)

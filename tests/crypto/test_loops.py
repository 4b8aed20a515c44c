"""The compiled loops give what numpy gives, and refuse arrays that do not fit."""

import os
import platform
import subprocess
import sysconfig
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from p2pfl.crypto import loops
from p2pfl.crypto.masking.checksums import checksums, words_of
from p2pfl.crypto.masking.gaussian import Gaussian
from p2pfl.crypto.masking.layout import Layout
from p2pfl.crypto.masking.masked_vector import MaskedVector, add_chunks, unmask
from p2pfl.crypto.masking.masks import Mask
from p2pfl.crypto.masking.ring import Ring, decode_into
from p2pfl.crypto.masking.sum_header import HEADER_BYTES, WEIGHT_ONE
from p2pfl.crypto.suite import suite

needs_loops = pytest.mark.skipif(loops.compiled() is None, reason="not built: python setup.py build_ext --inplace")
COUNTS = [0, 1, 63, 1_283, 1_601, 4_097, 500_003]


def both(work: Callable[[], Any]) -> tuple[Any, Any]:
    compiled = work()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loops, "_COMPILED", None)
        return compiled, work()


def chunk_of(count: int, bits: int = 32, seed: int = 0) -> Any:
    """Random bytes at an odd address."""
    return np.random.default_rng(seed).integers(0, 256, 1 + HEADER_BYTES + count * bits // 8, np.uint8)[1:]


def test_an_installation_on_linux_has_the_loops() -> None:
    """Their build is optional, so an error in it would only make rounds slower and skip the tests below."""
    is_installed = any(Path(__file__).parents[2].glob("*.egg-info"))
    if not is_installed or platform.system() != "Linux" or "avx2" not in Path("/proc/cpuinfo").read_text():
        pytest.skip("needs this folder installed, on Linux with AVX2")
    compiler = os.environ.get("CC", sysconfig.get_config_var("CC"))
    probe = f"echo '#include <Python.h>' | {compiler} -E -I'{sysconfig.get_path('include')}' -"
    if subprocess.run(["/bin/sh", "-c", probe], capture_output=True, check=False).returncode:
        pytest.skip("needs a C compiler and Python's headers")
    assert loops.compiled() is not None, "see what `python setup.py build_ext --inplace` says"


@needs_loops
@pytest.mark.parametrize("count", COUNTS)
@pytest.mark.parametrize("members", [1, 2, 3, 4, 9, loops.MASKS + 1])
@pytest.mark.parametrize("kind", ["any", "ties", "strided"])
@pytest.mark.parametrize("bits", [8, 16, 32])
def test_masked_words_and_residuals_are_equal(count: int, members: int, kind: str, bits: int) -> None:
    random, ring = np.random.default_rng(count), Ring(bits, members, 8.0)
    values = (random.uniform(-3, 3, count) * 10.0 ** random.integers(-45, 39, count)).astype(np.float32)
    if kind == "ties":
        ring, values = Ring(bits, members, ring.largest), np.arange(count, dtype=np.float32) - count // 2 + 0.5
    masks = tuple(Mask(bytes([number]) * 32, (-1) ** number) for number in range(members))

    def masked() -> tuple[object, ...]:
        given, out = values[::-1] if kind == "strided" else values, chunk_of(count, bits)
        hidden = MaskedVector(suite("aes"), ring, Layout(count, 1, bits), given, WEIGHT_ONE, masks)
        hidden.block_into(0, 0, out.data)
        ring.leave_residual(residual := given.copy(), WEIGHT_ONE)
        sources = [partial(hidden.block_into, 0), words_of(out)]
        read, stored = checksums(hidden.suite, hidden.layout, 0, bytes(32), sources)
        assert read == stored
        return hidden.clipped, out.tobytes(), residual.tobytes(), read

    compiled, plain = both(masked)
    assert compiled == plain


@needs_loops
@pytest.mark.parametrize("count", COUNTS)
@pytest.mark.parametrize("bits", [8, 16, 32])
def test_sums_and_their_checksums_are_equal(count: int, bits: int) -> None:
    def summed() -> list[bytes]:
        total = chunk_of(count, bits)
        add_chunks(Ring(bits, 8, 1.0), total.data, [chunk_of(count, bits, seed).data for seed in range(1, 8)], -1)
        return [total.tobytes(), *checksums(suite("aes"), Layout(count, 1, bits), 0, bytes(32), [words_of(total)])]

    compiled, plain = both(summed)
    assert compiled == plain


@needs_loops
@pytest.mark.parametrize("count", COUNTS)
@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize("bits", [8, 16, 32])
@pytest.mark.parametrize("given", [(), ("base",), ("units",), ("base", "units")])
def test_decoded_values_are_equal(count: int, in_place: bool, bits: int, given: tuple[str, ...]) -> None:
    random = np.random.default_rng(count)
    more = {name: random.random(count, np.float32) for name in given}

    def decoded() -> tuple[bytes, float]:
        own = np.linspace(-1, 1, count, dtype=np.float32)
        out = own if in_place else np.empty_like(own)
        distance = decode_into(Ring(bits, 5, 8.0), chunk_of(count, bits).data, 3, 2.7, out, own, cuts_off=True, **more)
        return out.tobytes(), distance

    compiled, plain = both(decoded)
    assert compiled == (plain[0], pytest.approx(plain[1], rel=1e-12))


@needs_loops
@pytest.mark.parametrize("count", COUNTS)
@pytest.mark.parametrize("name", ["aes", "sm4"])
def test_unmasked_words_are_equal_where_the_counter_passes_32_bits(count: int, name: str) -> None:
    size = suite(name).key_bytes
    masks = [Mask(b"a" * size, 1), Mask(b"b" * size, -1, header_key=b"c" * size)]
    layout = Layout(count << 33, 1 << 33, 32)
    index = (16 << 32) // layout.chunk(1).position

    def unmasked() -> Any:
        total = chunk_of(count)
        unmask(suite(name), layout, index, total.data, masks, parts=3)
        return total.tobytes()

    compiled, plain = both(unmasked)
    assert compiled == plain


@needs_loops
@pytest.mark.parametrize(("algorithm", "key"), [(9, bytes(5)), (12345, bytes(32))])
def test_a_failure_of_libgcrypt_leaves_no_value_without_its_mask(algorithm: int, key: bytes) -> None:
    if suite("aes").keystream_provider.name != "libgcrypt":
        pytest.skip("needs libgcrypt")
    out, compiled = np.zeros(4, np.uint32), loops.compiled()
    assert compiled is not None
    with pytest.raises(RuntimeError, match="libgcrypt failed"):
        compiled.mask(4, out, algorithm, key, b"\1", bytes(16), np.ones(4, np.float32), 1.0, 9.0)
    assert not out.any()


@needs_loops
@pytest.mark.parametrize("count", COUNTS)
@pytest.mark.parametrize("scale", [1e-30, 1.0, 1e30])
def test_distances_are_equal(count: int, scale: float) -> None:
    left, right = (scale * np.random.default_rng(count).normal(size=(2, count))).astype(np.float32)
    compiled = loops.compiled()
    assert compiled is not None
    np.testing.assert_allclose(compiled.distance(left, right), np.square(left - right, dtype=float).sum(), rtol=1e-12)


def test_loops_of_an_earlier_version_are_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loops, "import_module", lambda _: SimpleNamespace(add=print, encode=print))
    assert loops._load() is None


@pytest.mark.parametrize("value", [-0.0, 1e-45, -3.0, np.inf, -np.inf, np.nan, -np.nan])
@pytest.mark.parametrize("place", [0, 50, 100])
def test_the_magnitude_finds_one_value_anywhere(value: float, place: int) -> None:
    values = np.zeros(101, np.float32)
    values[place] = value
    np.testing.assert_array_equal(both(partial(loops.magnitude, values)), np.float32(abs(value)))


@needs_loops
@pytest.mark.parametrize("deviation", [1.0, 23.7, 2.0**24])
def test_noise_is_equal(deviation: float) -> None:
    np.testing.assert_array_equal(*both(lambda: Gaussian(suite("aes"), bytes(32), bytes(32), deviation).take(70_001)))


@needs_loops
@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("encode", (bytes(60), 1.0, 1.0)),
        ("encode", (bytes(64), 1.0, 2.0**31)),
        ("distance", (bytes(60),)),
        ("add", ((1, bytes(64)), (1, bytes(68)))),
        ("multiply", (bytes(16), bytes(8), 1)),
        ("multiply", (bytes(16), bytes(8), 2)),
        ("multiply", (bytes(16), bytes(4), 0)),
        ("mask", (9, b"", b"", bytes(16))),
        ("mask", (9, bytes(65), bytes(2), bytes(16))),
        ("mask", (9, bytes(32 * 17), bytes(17), bytes(16))),
        ("mask", (9, bytes(32), bytes(1), bytes(15))),
        ("mask", (9, bytes(32), bytes(1), bytes(16), b"", 1.0, 1.0)),
        ("mask", (9, bytes(32), bytes(1), bytes(16), bytes(64), 1.0, 2.0**31)),
        ("decode", (bytes(60), bytes(64), 1, 1.0)),
        ("decode", (bytes(64), bytes(60), 1, 1.0)),
        ("decode", (bytes(64), bytes(64), -1, 1.0)),
        ("decode", (bytes(64), bytes(64), 1, 1.0, b"")),
        ("decode", (bytes(64), bytes(64), 1, 1.0, None, bytes(60))),
        *(
            ("draw", (*map(bytes, lengths), 128, 1))
            for lengths in [
                (56, 16, 64, 8, 2),
                (64, 14, 64, 8, 2),
                (64, 16, 56, 8, 2),
                (64, 16, 64, 0, 0),
                (64, 16, 64, 16, 2),
            ]
        ),
    ],
)
@pytest.mark.parametrize("size", [4, 3, 0, -4])
def test_arguments_that_do_not_fit_are_refused(name: str, arguments: tuple[object, ...], size: int) -> None:
    out = bytearray(range(64))
    with pytest.raises(ValueError, match="do not fit"):
        getattr(loops.compiled(), name)(*(() if name in ("add", "distance", "draw") else (size,)), out, *arguments)
    assert out == bytes(range(64))
    out.clear()  # fails if the buffer was not released

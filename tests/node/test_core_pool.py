"""Large computations are spread over threads, with bits that do not depend on their number."""

import os
import threading
from contextlib import contextmanager

import numpy as np
import pytest
import torch

from p2pfl.core import cores
from p2pfl.core.arrays import copy_all
from p2pfl.crypto.loops import magnitude
from p2pfl.crypto.masking import ring
from p2pfl.crypto.masking.half_words import HalfWords
from p2pfl.crypto.masking.layout import Layout
from p2pfl.crypto.masking.masked_vector import MaskedVector
from p2pfl.crypto.masking.masks import leftover_masks, own_masks
from p2pfl.crypto.masking.sum_header import HEADER_BYTES, WEIGHT_ONE
from p2pfl.crypto.suite import suite
from p2pfl.gossip.round.chunks import digest
from p2pfl.gossip.round.secure_sum import MaskTerms, masked_chunk, sum_chunk
from p2pfl.learning import cpu_limit
from p2pfl.learning.algorithms import spectral
from p2pfl.learning.algorithms.engine import RoundContext
from p2pfl.learning.space import Block, Space
from p2pfl.node import core_pool
from p2pfl.node.core_pool import using_cores

CORES = 3
VALUES = np.random.default_rng(0).normal(size=100_003).astype(np.float32)


@contextmanager
def spread(monkeypatch):
    """Use several cores for any size. Yield how many tasks could run at a time, for each computation."""
    widths = []
    run = core_pool.CorePool.run
    monkeypatch.setattr(cores, "MIN_PART", 64)
    monkeypatch.setattr(core_pool.CorePool, "run", lambda *given: widths.append(given[2]) or run(*given))
    with using_cores(CORES):
        yield widths


def test_tasks_run_side_by_side_and_beside_the_callers_own_work():
    with using_cores(CORES):
        cores.run_all([threading.Barrier(CORES, timeout=30).wait] * CORES)
        meet = threading.Barrier(CORES + 1, timeout=30).wait
        cores.run_all([meet] * CORES, meanwhile=meet)


@pytest.mark.parametrize("meanwhile", [None, lambda: None])
def test_the_error_of_a_task_reaches_the_caller(meanwhile):
    with using_cores(CORES), pytest.raises(ZeroDivisionError):
        cores.run_all([lambda: None, lambda: 1 / 0, lambda: None], meanwhile=meanwhile)


@pytest.mark.parametrize(("limit", "expected"), [("150000 100000", 2), ("max 100000", 8)])
def test_a_containers_limit_counts(tmp_path, monkeypatch, limit, expected):
    (tmp_path / "cpu.max").write_text(limit)
    monkeypatch.setattr(cpu_limit, "CPU_LIMIT_FILE", tmp_path / "cpu.max")
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(8), raising=False)
    assert cpu_limit.usable_cores() == expected


def masked_and_summed(bits):
    terms = MaskTerms(suite("aes"), bits, 8.0, os.urandom)
    layout = Layout(len(VALUES), 1, bits)
    keys = {"a": b"a" * 32, "b": b"b" * 32}
    chunks = []
    for own, other in ("ab", "ba"):
        masks = own_masks(own, keys[own], {other: b"p" * 32})
        chunks.append(masked_chunk(MaskedVector(terms.suite, terms.ring(2), layout, VALUES, WEIGHT_ONE, masks), 0))
    digests = [digest(chunk) for chunk in chunks]
    return digests, sum_chunk(terms, terms.ring(2), layout, 0, chunks, leftover_masks(keys, (), {})).tobytes()


@pytest.mark.parametrize("bits", [32, 16])
def test_masks_hashes_and_sums_keep_their_bits(monkeypatch, bits):
    expected = masked_and_summed(bits)
    with spread(monkeypatch) as widths:
        assert masked_and_summed(bits) == expected
    scans_masks_and_hashes, sum_and_unmasking = 2 * 3, 2
    assert widths.count(CORES) == scans_masks_and_hashes + sum_and_unmasking


def test_decoding_keeps_its_bits(monkeypatch):
    def decoded():
        out = np.empty_like(VALUES)
        total = bytes(HEADER_BYTES) + (1e6 * VALUES).astype("<i4").tobytes()
        return ring.decode_into(ring.Ring(32, 3, 8.0), total, 3, 3.0, out, VALUES, VALUES), out.tobytes()

    _, in_one_part = decoded()
    monkeypatch.setattr(ring, "_PART", 1 << 14)
    distance, _ = decoded()
    with spread(monkeypatch) as widths:
        assert decoded() == (distance, in_one_part)
    assert widths == [CORES]


def in_halves():
    halves = HalfWords(len(VALUES), ((3, 70_004), (70_004, 90_000)), 8.0)
    model = VALUES + np.float32(0.01) * VALUES[::-1]
    ranges = halves.ranges_after(model, VALUES, WEIGHT_ONE, 1)
    words = halves.encode(model, VALUES, ranges, WEIGHT_ONE, 2, seed=b"seed")
    out = np.empty_like(VALUES)
    terms = {"members": 2, "contributors": 1, "total_weight": WEIGHT_ONE}
    distance = halves.decode_into(out, words, 0, VALUES, ranges, own=model, **terms)
    return ranges, halves.suits(model, VALUES, ranges, WEIGHT_ONE, 2), words.tobytes(), out.tobytes(), distance


def test_a_sum_in_16_bits_keeps_its_bits(monkeypatch):
    expected = in_halves()
    with spread(monkeypatch) as widths:
        assert in_halves() == expected
    assert widths == [CORES] * len(("ranges", "encoding", "decoding", "whether it suits"))


def test_a_scan_finds_nan_in_any_part(monkeypatch):
    with spread(monkeypatch):
        assert magnitude(VALUES) == np.abs(VALUES).max()
        assert np.isnan(magnitude(np.append(VALUES, np.float32("nan"))))


def test_a_copy_divides_arrays_of_any_size(monkeypatch):
    sources = np.split(VALUES, [0, 1, 70_000, 70_000, 70_005])
    targets = [np.zeros_like(each) for each in sources]
    with spread(monkeypatch) as widths:
        copy_all(list(zip(targets, sources, strict=True)))
    assert widths == [CORES]
    assert np.array_equal(np.concatenate(targets), VALUES)


@pytest.mark.parametrize(("rows", "width"), [([80] * 8, CORES), ([800, 80, 80], 1)], ids=["equal", "one huge"])
def test_spectral_keeps_its_bits_and_takes_at_most_one_more_model(monkeypatch, rows, width):
    space = Space(1, tuple(Block(f"w{at}", (each, 100), stored=(each, 100)) for at, each in enumerate(rows)))
    old, new = torch.randn(2, space.size, generator=torch.Generator().manual_seed(0))
    state = {"x": new, "start": old, "previous": old, "next": torch.ones(1), "in_step": torch.ones(1)}
    waited = []
    context = RoundContext(1, 10, [3], {each.name for each in space.blocks}, meanwhile=lambda: waited.append(True))
    monkeypatch.setattr(torch, "get_num_threads", lambda: 1)
    monkeypatch.setattr(spectral, "_copy_of", torch.clone)
    expected = spectral.Spectral(0.5)._started(state, context, space)["start"]
    with spread(monkeypatch) as widths:
        assert torch.equal(spectral.Spectral(0.5)._started(state, context, space)["start"], expected)
    assert not torch.equal(expected, new)
    assert (widths, waited) == ([width], [True, True])

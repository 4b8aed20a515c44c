"""The operations on shares between the label holder and a partner, against the same in the clear."""

import numpy as np
import pytest
from scipy.special import expit
from scipy.stats import chisquare

from p2pfl.core.errors import RoundFailed
from p2pfl.mpc.runtime.script import Write
from p2pfl.mpc.shares import engine
from p2pfl.mpc.shares.bits import numbers
from p2pfl.mpc.shares.gates import Send, together
from p2pfl.vertical.rehearsal import run_scripts
from p2pfl.vertical.shares import curves
from p2pfl.vertical.shares.choice import choose, choose_shares
from p2pfl.vertical.shares.comparisons import _carries_of_digits, absolute, both, is_negative
from p2pfl.vertical.shares.curves import LOSS_UNIT, PROBABILITY_UNIT, SLOPE_UNIT, log_loss, sigmoid
from p2pfl.vertical.shares.duplicates import Duplicates
from p2pfl.vertical.shares.openings import open_numbers, open_words
from p2pfl.vertical.shares.party import HOLDER, PARTNER
from p2pfl.vertical.shares.quotients import stair
from p2pfl.vertical.shares.session import start_session
from p2pfl.vertical.shares.sums import hinted_matrix, one_hot
from p2pfl.vertical.shares.tournament import best
from p2pfl.vertical.shares.words import by_bits, low_bits, reshare, scale, select, shift, times, widen
from tests.vertical.pair import (
    NAMES,
    error_deviation,
    joined,
    pair_scripts,
    run_pair,
    run_pair_in_clear,
    sides,
    split,
    split_flags,
    watch_openings,
)

FRACTION = 16


def own(party, owner, values):
    return values if party.place == owner else np.zeros_like(values)


def without_gates(function):
    def circuit(party):
        yield from ()
        return function(party)

    return circuit


def seen_by_receivers(scripts):
    """Run scripts, and return all bytes that each has written."""
    written = dict.fromkeys(scripts, b"")

    def watched(name):
        result = None
        while True:
            try:
                step = scripts[name].send(result)
            except StopIteration as end:
                return end.value
            if isinstance(step, Write):
                written[name] += step.data
            result = yield step

    run_scripts({name: watched(name) for name in scripts})
    return written


@pytest.mark.parametrize(
    "suite", ["aes", pytest.param("sm4", marks=pytest.mark.long), pytest.param("gm", marks=pytest.mark.long)]
)
def test_all_operations_are_right_with_real_transfers(suite):
    random = np.random.default_rng(1)
    values = random.integers(-1000, 1000, (300, 2))
    flags = random.integers(0, 2, 300).astype(np.uint8)
    factors = random.integers(-64, 64, 300)
    table = random.integers(0, 2**16, (300, 8, 3)).astype(np.uint16)
    index = random.integers(0, 8, 300)
    matrix = random.integers(0, 2, (5, 300))
    x, shared_flags, bits = split(values, np.uint32), split_flags(flags), split_flags(low_bits(factors, 7))
    margins = split(np.where(flags, 60, -60) << FRACTION, np.uint32)

    def product(party):
        hinted = yield from hinted_matrix(party, PARTNER, own(party, PARTNER, matrix), matrix.shape)
        return (yield from hinted.times(x[party.place] << 10))

    def circuit(party):
        share = x[party.place]
        return together(
            times(party, HOLDER, own(party, HOLDER, flags), share),
            times(party, PARTNER, own(party, PARTNER, flags), share),
            select(party, shared_flags[party.place], share),
            scale(party, PARTNER, own(party, PARTNER, factors + 64), share, 7),
            by_bits(party, bits[party.place], share),
            widen(party, share, np.uint64),
            absolute(party, share, 12),
            reshare(share),
            sigmoid(party, margins[party.place], FRACTION, np.ones(300)),
            product(party),
            choose(party, own(party, HOLDER, table), own(party, PARTNER, index)),
        )

    *exact, curve, sums, chosen = zip(*run_pair(circuit, suite), strict=True)
    flagged = flags[:, None] * values
    scaled = [(factors[:, None] + 64) * values, factors[:, None] * values]
    for shares, expected in zip(exact, [flagged] * 3 + scaled + [values, abs(values), values], strict=True):
        assert (joined(shares) == expected).all()
    assert abs(joined(curve)[:, 0] - PROBABILITY_UNIT * flags.astype(int)).max() <= 1
    assert abs(joined(sums) - (matrix @ values << 10)).max() < 6 * error_deviation(300)
    assert chosen[HOLDER] is None
    assert (chosen[PARTNER] == table[np.arange(300), index]).all()


@pytest.mark.parametrize(("small", "large"), [(np.uint8, np.uint32), (np.uint16, np.uint64), (np.uint32, np.uint64)])
@pytest.mark.parametrize("is_signed", [True, False])
def test_widen_is_right_at_the_ends_of_its_range(small, large, is_signed):
    quarter = (np.iinfo(small).max + 1) // 4
    ends = [-quarter, -1, 0, quarter - 1] if is_signed else [0, 1, 2 * quarter - 1]
    values = np.repeat(ends, 200)
    x = split(values, small)
    shares = run_pair_in_clear(lambda party: widen(party, x[party.place], large, is_signed=is_signed))
    assert (joined(shares) == values).all()


def test_shift_rounds_at_random_and_is_too_high_by_one_old_unit():
    values = np.repeat([[-1000], [-16], [0], [5], [15], [1001]], 20_000, axis=1)
    x = split(values, np.uint32)
    shifted = joined(run_pair_in_clear(without_gates(lambda party: shift(party, x[party.place], 4, np.uint16))))
    assert set((shifted - (values >> 4)).ravel()) == {0, 1}
    assert shifted.mean(axis=1) == pytest.approx((values[:, 0] + 1) / 16, abs=0.015)


@pytest.mark.parametrize(
    ("circuit_of", "problem"),
    [
        (without_gates(lambda party: shift(party, np.zeros(3, np.uint32), 4, np.uint32)), "no ring"),
        (lambda party: widen(party, np.zeros(3, np.uint32), np.uint32), "no larger ring"),
        (lambda party: times(party, HOLDER, np.zeros(2, np.uint8), np.zeros((3, 2), np.uint8)), "first axes"),
        (lambda party: scale(party, HOLDER, np.array([128]), np.zeros(1, np.uint32), 7), "below 2"),
        (lambda party: best(party, np.zeros(2, np.uint32), 32, np.zeros((2, 1))), "no signed numbers of 33 bits"),
        (lambda party: choose(party, np.zeros((1, 6, 1), np.uint8), np.zeros(1, int)), "not 6"),
        (lambda party: sigmoid(party, np.zeros(1, np.uint32), FRACTION, np.array([1.5])), "from 0 to 1"),
        (lambda party: stair(party, *np.ones((2, 1), np.uint64), np.array([2, 2]), np.arange(3), 2), "rising"),
        (lambda party: hinted_matrix(party, HOLDER, np.ones((2, 3)), (2, 4)), "shape"),
    ],
)
def test_arguments_that_would_give_a_wrong_number_are_refused(circuit_of, problem):
    with pytest.raises(ValueError, match=problem):
        run_pair_in_clear(circuit_of)


def test_signs_conjunctions_and_the_first_best_candidate():
    values = np.array([3, 2047, -2048, 0, -1, 2047, 9])
    x, scores = split(values, np.uint32), split(values.clip(0), np.uint32)
    a, b = split_flags([0, 0, 1, 1]), split_flags([0, 1, 0, 1], seed=1)

    def circuit(party):
        return together(
            is_negative(party, x[party.place], 12),
            both(a[party.place], b[party.place]),
            best(party, scores[party.place], 11, low_bits(np.arange(7), 3)),
        )

    signs, conjunctions, winner = (first ^ second for first, second in zip(*run_pair_in_clear(circuit), strict=True))
    assert (signs == (values < 0)).all()
    assert conjunctions.tolist() == [0, 0, 0, 1]
    assert numbers(winner) == 1


@pytest.mark.parametrize(
    ("dtype", "width"), [(np.uint8, 2), (np.uint8, 8), (np.uint32, 5), (np.uint32, 6), (np.uint32, 23), (np.uint64, 64)]
)
def test_signs_are_right_at_the_ends_of_each_width_whatever_the_higher_bits(dtype, width):
    half = 1 << (width - 1)
    values = np.repeat([-half, -half // 2, -1, 0, 1, half - 1], 200)
    first, second = split(values, dtype)
    if width < np.iinfo(dtype).bits:
        first = first + (split(values, dtype, seed=1)[HOLDER] << width)
    signs = run_pair_in_clear(lambda party: is_negative(party, (first, second)[party.place], width))
    assert (signs[HOLDER] ^ signs[PARTNER] == (values < 0)).all()


@pytest.mark.parametrize("candidates", [1, 2, 5, 33, 700])
@pytest.mark.parametrize("highest", [0, 3, 2**31 - 1])
def test_the_first_of_the_highest_scores_wins(candidates, highest):
    values = np.random.default_rng(candidates).integers(0, highest, candidates, endpoint=True)
    scores, tags = split(values, np.uint32), low_bits(np.arange(candidates), 10)
    first, second = run_pair_in_clear(lambda party: best(party, scores[party.place], 31, tags))
    assert numbers(first ^ second) == values.argmax()


@pytest.mark.parametrize(("drop", "gap_width"), [(0, 64), (8, 24)])
def test_stair_gives_the_value_of_the_quotients_step(drop, gap_width):
    random = np.random.default_rng(2)
    edges, values = np.arange(-300, 300, 2), np.arange(-150, 151)  # More edges than a uint8 can count.
    below = random.integers(1 << 9, 1 << 16, 200)
    above = random.integers(-320, 320, 200) * below + random.integers(0, 2, 200) * (below // 4)
    x, y = split(above, np.uint64), split(below, np.uint64, seed=1)
    first, second = run_pair_in_clear(
        lambda party: stair(party, x[party.place], y[party.place], edges, values, 10, drop, gap_width)
    )
    assert (numbers((first ^ second).T) == values[np.searchsorted(edges, above / below, "right")] % 1024).all()


def test_the_partner_can_uncover_no_entry_but_its_own():
    # A slot that served two entries would cancel in some xor of entries, which the partner could then compute.
    rows = 256
    sent = []

    def circuit(party):
        steps = choose(party, np.zeros((rows, 16, 1), np.uint8), np.full(rows, 5))
        (pads,) = yield next(steps)
        if party.is_holder:
            pads = np.random.default_rng(3).integers(0, 256, pads.shape, np.uint8)
            for bit, value in enumerate([1, 0, 1, 0]):  # The pads that the partner knows count as zeros.
                pads[value, bit * rows : (bit + 1) * rows] = 0
            (gate,) = steps.send([pads])
            sent.append(gate.words[..., 0])

    run_pair_in_clear(circuit)
    assert not sent[0][:, 5].any()
    columns = [int.from_bytes(column.tobytes()) for column in np.delete(sent[0], 5, axis=1).T]
    xors = {0}
    for column in columns:
        xors |= {column ^ other for other in xors}
    assert len(xors) == 2**15


def test_the_entry_that_the_partner_gets_is_masked_anew_in_each_row():
    zeros = np.zeros(4000, np.uint8)

    def circuit(party):
        return together(choose_shares(party, np.zeros((4000, 4, 1), np.uint8), zeros), _carries_of_digits(party, zeros))

    entries, carries = run_pair_in_clear(circuit)[PARTNER]
    assert chisquare(np.bincount(entries[:, 0], minlength=256)).pvalue > 1e-4
    assert chisquare(np.bincount(carries & 3, minlength=4)).pvalue > 1e-4


def sigmoids(margins, weights):
    x = split(np.rint(margins * 2**FRACTION), np.uint32)
    shares = run_pair_in_clear(lambda party: sigmoid(party, x[party.place], FRACTION, own(party, HOLDER, weights)))
    return joined(shares) / [PROBABILITY_UNIT, SLOPE_UNIT]


def test_the_sigmoid_has_no_bias_from_minus_120_to_120():
    centers = np.concatenate([np.arange(-123, 124, 3.0), np.repeat(np.arange(-6, 7), 4)])
    margins = centers[:, None] + np.linspace(-0.5, 0.5, 1000)
    results = sigmoids(margins.ravel(), np.ones(margins.size)).reshape(*margins.shape, 2)
    p = expit(margins)
    errors = results - np.stack([p, p * (1 - p)], axis=-1)
    assert abs(errors).max() < 0.25
    assert abs(errors[abs(centers) > 6].mean(axis=1)).max() < 0.0005
    near_zero = errors[-52:].reshape(13, -1, 2).mean(axis=1)
    assert (abs(near_zero) < [0.004, 0.009]).all()


def test_sample_weights_scale_the_sigmoid_even_below_its_unit(monkeypatch):
    monkeypatch.setattr(curves, "_PIECE_BYTES", 1 << 20)
    weights = np.repeat([0, 0.002, 0.3, 1], 10_000)
    results = sigmoids(np.full(len(weights), 30.0), weights)[:, 0].reshape(4, -1)
    assert not results[0].any()
    assert results.mean(axis=1) == pytest.approx([0, 0.002, 0.3, 1], abs=2e-4)


def test_the_log_loss_is_that_of_the_margin_up_to_eight():
    random = np.random.default_rng(4)
    margins = np.concatenate([random.normal(0, 3, 1500), random.uniform(-123, 123, 500)])
    labels, weights = random.integers(0, 2, 2000), random.uniform(0, 1, 2000)
    x = split(np.rint(margins * 2**FRACTION), np.uint32)
    shares = run_pair_in_clear(
        lambda party: log_loss(party, x[party.place], FRACTION, own(party, HOLDER, labels), own(party, HOLDER, weights))
    )
    errors = joined(shares) / LOSS_UNIT - weights * np.logaddexp(0, (1 - 2 * labels) * margins.clip(-8, 8))
    assert abs(errors).max() < 1 / 15
    assert abs(errors.mean()) < 0.001


@pytest.mark.parametrize("repeats", [[1, 1, 1], [2], [1, 70, 1, 2], [9, 1, 1, 1], [1, 1, 17], [3, 1, 2, 5] * 40])
def test_values_are_spread_to_rows_and_gathered_to_people(repeats):
    random = np.random.default_rng(5)
    persons = np.repeat(np.arange(len(repeats)), repeats)
    of_people, of_rows = random.integers(-99, 99, (len(repeats), 2)), random.integers(-99, 99, (len(persons), 2))
    flags = random.integers(0, 2, len(repeats)).astype(np.uint8)
    x, y = split(of_people, np.uint32), split(of_rows, np.uint32)

    def circuit(party):
        duplicates = Duplicates(len(repeats), len(persons), persons if party.is_holder else None)
        return together(
            duplicates.spread(party, x[party.place]),
            duplicates.gather(party, y[party.place]),
            duplicates.spread_flags(party, PARTNER, own(party, PARTNER, flags)),
        )

    spread, gathered, spread_flags = zip(*run_pair_in_clear(circuit), strict=True)
    assert (joined(spread) == of_people[persons]).all()
    assert (joined(gathered) == np.add.reduceat(of_rows, np.cumsum(repeats) - repeats)).all()
    assert (spread_flags[HOLDER] ^ spread_flags[PARTNER] == flags[persons]).all()


@pytest.mark.parametrize("persons", [[0, 2, 1, 2], [0, 0, 2, 2], [0, 1, 2]])
def test_rows_that_are_unsorted_or_miss_a_person_are_refused(persons):
    with pytest.raises(ValueError, match="sorted by person"):
        Duplicates(3, 4, np.array(persons))


@pytest.mark.parametrize("people", [5000, pytest.param(1_000_000, marks=pytest.mark.long)])
def test_sums_over_people_have_the_stated_error(people):
    random = np.random.default_rng(6)
    bins = random.integers(-1, 3, (8, people))
    matrix = one_hot(bins, np.full(8, 2))
    values = random.integers(-2032, 2033, (people, 4))
    x = split(values, np.uint32)
    x[PARTNER][:2], x[HOLDER][:2] = 2**31, (values[:2] + 2**31).astype(np.uint32)  # The lowest signed share.

    def product(party, owner, outputs):
        hinted = yield from hinted_matrix(party, owner, matrix if party.place == owner else None, (outputs, people))
        return (yield from hinted.times(x[party.place]))

    def circuit(party):
        return together(product(party, HOLDER, 16), product(party, PARTNER, 16), product(party, PARTNER, 0))

    *sums, no_sums = (joined(shares) for shares in zip(*run_pair(circuit), strict=True))
    exact = np.array([values[column == bin_].sum(axis=0) for column in bins for bin_ in (0, 1)])
    errors = (np.array(sums) - exact) / error_deviation(people / 4)
    assert no_sums.shape == (0, 4)
    assert abs(errors).max() < 5
    assert 0.7 < errors.std() < 1.3


def test_each_matrix_and_each_query_has_new_secrets():
    def circuit(party):
        salts = party.new_salt(), party.new_salt()
        hinted = yield from hinted_matrix(party, PARTNER, np.ones((1, 10), int), (1, 10))
        (gate,) = next(hinted.times(np.zeros((10, 2), np.uint32)))
        return salts, gate

    (salts, gate), (partners_salts, _) = run_pair_in_clear(circuit)
    assert salts == partners_salts
    assert salts[0] != salts[1]
    assert isinstance(gate, Send)
    assert (gate.words[0] == gate.words[1]).mean() < 0.01


def test_long_messages_look_uniform_although_all_inputs_are_zeros():
    rows = 20_000
    zeros, no_flags = np.zeros((rows, 2), np.uint32), np.zeros(rows, np.uint8)

    def circuit(party):
        for owner in (HOLDER, PARTNER):
            yield from times(party, owner, no_flags, zeros)
            hinted = yield from hinted_matrix(party, owner, np.zeros((4, rows), np.int8), (4, rows))
            yield from hinted.times(zeros)
        yield from sigmoid(party, zeros[:5000, 0], FRACTION, np.zeros(5000))
        yield from is_negative(party, zeros[:1000], 32)
        yield from open_words("zeros", zeros, (HOLDER, PARTNER))

    for stream in seen_by_receivers(pair_scripts(circuit)).values():
        blocks = np.frombuffer(stream, np.uint8)[: len(stream) // 4096 * 4096].reshape(-1, 4096)
        counts = np.array([np.bincount(block, minlength=256) for block in blocks])
        assert len(blocks) > 200
        assert chisquare(counts[3:], axis=1).pvalue.min() > 1e-7  # The first blocks have points of the curve.


def test_a_session_lists_its_openings_keeps_its_keys_and_has_no_dealer(monkeypatch):
    openings = watch_openings(monkeypatch)
    monkeypatch.setattr(engine, "Dealt", None)
    agreements = []
    key_pair = engine.key_pair
    monkeypatch.setattr(engine, "key_pair", lambda *arguments: agreements.append(1) or key_pair(*arguments))
    x, bits = split([-5, 7], np.uint16), split_flags([[1, 0, 1]])

    def script(side, other):
        session = yield from start_session(side, other)
        place = session.party.place
        words = yield from session.run(open_words("score", x[place]), "opening")
        number = yield from session.run(open_numbers("cut", bits[place], (PARTNER,)))
        return words, number

    both_sides = sides()
    results = run_scripts({name: script(both_sides[name], other) for name, other in (NAMES, NAMES[::-1])})
    assert results["bank"][0].tolist() == [-5, 7]
    assert results["shop"][1].tolist() == [5]
    assert results["bank"][1] is results["shop"][0] is None
    assert openings == {("score", ("bank",)), ("cut", ("shop",))}
    assert len(agreements) == 2


def test_members_that_disagree_on_the_readers_stop():
    def circuit(party):
        return open_words("score", np.zeros(4, np.uint32), (HOLDER,) if party.is_holder else (HOLDER, PARTNER))

    with pytest.raises(RoundFailed, match="differ"):
        run_pair(circuit)

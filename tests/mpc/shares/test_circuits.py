"""Each circuit equals numpy at the ends of its range: in the clear, with a dealer, and with one to four holders."""

import itertools

import numpy as np
import pytest

from p2pfl.core.errors import OutOfTurn
from p2pfl.mpc.shares import binary, circuits
from p2pfl.mpc.shares.bits import numbers, unpack
from p2pfl.mpc.shares.clear import run_in_clear
from p2pfl.mpc.shares.gates import And, Pool, Roles, Scale, Transfer, result_of, together
from p2pfl.mpc.study import SumRequest
from tests.mpc.shares.network import run_with_roles


class Setting:
    """Members and their roles. It runs a circuit on values that no single member has."""

    def __init__(self, members, holders, has_dealer=False, *, is_clear=False, suite_name="aes"):
        self.roles = [Roles(place, members, holders, has_dealer) for place in range(members)]
        self.holders = holders
        self.is_clear = is_clear
        self.suite_name = suite_name

    def run_each(self, circuit):
        running = [circuit(roles) for roles in self.roles]
        if self.is_clear:
            return run_in_clear(running)
        return run_with_roles(self.roles, running, suite_name=self.suite_name)

    def run(self, circuit):
        first, *others = self.run_each(circuit)
        for other in others:
            np.testing.assert_equal(other, first)
        return first


def shared(roles, values, width=64):
    """Pool random parts that add up to `values`."""
    values = np.asarray(values).astype(np.int64)
    parts = np.random.default_rng(1).integers(-(2**63), 2**63, (roles.members, *values.shape))
    parts[0] += values - parts.sum(0)
    return circuits.pool(parts[roles.place], width)


def shared_bits(roles, values, width):
    return (yield from circuits.bits_of(roles, (yield from shared(roles, values, width)), width))


def opened_numbers(bits, count):
    return numbers(unpack((yield from circuits.open_bits("result", bits)), count))


def ends(width):
    """Return the unsigned values at both ends and around the middle of a range, and some others."""
    top = 2**width
    others = np.random.default_rng(width).integers(0, top, 6).tolist()
    return sorted({value % top for value in (0, 1, 2, top // 2 - 1, top // 2, top // 2 + 1, -2, -1, *others)})


SETTINGS = [
    pytest.param(Setting(1, 1), id="alone"),
    pytest.param(Setting(3, 1), id="one holder"),
    pytest.param(Setting(5, 2, True), id="dealer"),
    pytest.param(Setting(2, 2), id="two holders", marks=pytest.mark.long),
    pytest.param(Setting(3, 3), id="three holders", marks=pytest.mark.long),
    pytest.param(Setting(5, 4), id="four holders", marks=pytest.mark.long),
    pytest.param(Setting(3, 2, is_clear=True), id="two in the clear"),
    pytest.param(Setting(4, 4, is_clear=True), id="four in the clear"),
]
OF_TWO = [each for each in SETTINGS if each.values[0].holders <= 2]
OF_PAIRS = [each for each in SETTINGS if each.values[0].holders >= 2]


@pytest.mark.parametrize("setting", SETTINGS)
def test_words_become_bits_and_signs_in_every_type(setting):
    widths = (2, 3, 8, 9, 16, 23, 32, 33, 64)
    signed = {width: [value - 2 ** (width - 1) for value in ends(min(width, 62))] for width in widths}
    signed[64] += [-1, 0, 2**63 - 1]

    def of_width(roles, width):
        values = signed[width]
        words = yield from shared(roles, values, width)
        assert words.dtype == circuits.word_type(width)
        bits, sign = yield from together(circuits.bits_of(roles, words, width), circuits.negative(roles, words, width))
        opened = yield from circuits.open_bits("bits and sign", np.concatenate([bits, sign[None]]))
        return unpack(opened, len(values))

    results = setting.run(lambda roles: together(*(of_width(roles, width) for width in widths)))
    for width, flags in zip(widths, results, strict=True):
        values = np.array(signed[width])
        np.testing.assert_equal(flags[:-1], (values >> np.arange(width)[:, None]) & 1)
        np.testing.assert_equal(flags[-1], values < 0)


@pytest.mark.parametrize("setting", SETTINGS)
def test_sums_and_comparisons(setting):
    widths = (1, 2, 5, 6, 9, 10, 17, 30)
    pairs = {width: np.array([*itertools.product(ends(width), repeat=2)]).T for width in widths}

    def of_width(roles, width):
        x, y = yield from together(*(shared_bits(roles, values, width) for values in pairs[width]))
        total, is_greater, is_full = yield from together(
            binary.add(x, y), binary.carry(x, y ^ roles.ones), binary.all_of(x)
        )
        larger = yield from binary.choose(is_greater, x, y)
        results = total, is_greater[None], is_full[None], larger
        return (yield from together(*(opened_numbers(bits, pairs[width].shape[1]) for bits in results)))

    results = setting.run(lambda roles: together(*(of_width(roles, width) for width in widths)))
    for width, result in zip(widths, results, strict=True):
        x, y = pairs[width]
        np.testing.assert_equal(result, [(x + y) % 2**width, x > y, x == 2**width - 1, np.maximum(x, y)])


@pytest.mark.parametrize("setting", SETTINGS)
def test_a_logarithm_is_the_highest_place_and_the_next_four_bits(setting):
    widths = (2, 3, 7, 16, 21, 40)
    values = {width: [*ends(width), *(1 << place for place in range(width))] for width in widths}

    def of_width(roles, width):
        logarithms = yield from binary.logarithm(roles, (yield from shared_bits(roles, values[width], width)))
        return (yield from opened_numbers(logarithms, len(values[width])))

    def expected(value):
        place = max(value.bit_length() - 1, 0)
        return 16 * place + (16 * value >> place) % 16

    results = setting.run(lambda roles: together(*(of_width(roles, width) for width in widths)))
    assert [result.tolist() for result in results] == [[*map(expected, values[width])] for width in widths]


@pytest.mark.parametrize("setting", SETTINGS)
def test_a_table_gives_each_of_its_entries(setting):
    table = [31, 0, 1, 30, 16, 15, 7, 7, 2, 9, 21, 4, 8, 27, 0, 31]

    def circuit(roles):
        entries = yield from binary.lookup(roles, table, 5, (yield from shared_bits(roles, range(16), 4)))
        return (yield from opened_numbers(entries, 16))

    assert setting.run(circuit).tolist() == table


@pytest.mark.parametrize("setting", SETTINGS)
def test_the_first_best_candidate_wins(setting):
    counts = (1, 2, 5, 33, 513)

    def scores_of(count):
        scores = np.random.default_rng(count).integers(0, 8, (count, 5))
        scores[:, :3] = 0, 7, 6
        scores[-1, 2] = 7
        return scores

    def of_count(roles, count):
        items = scores_of(count) + 8 * np.arange(count)[:, None]
        flags = unpack((yield from shared_bits(roles, items, 13)), items.size).reshape(13, *items.shape)
        winners = yield from binary.best(roles, flags, 3)
        return numbers((yield from circuits.open_bits("winners", winners)))

    results = setting.run(lambda roles: together(*(of_count(roles, count) for count in counts)))
    for count, winners in zip(counts, results, strict=True):
        scores = scores_of(count)
        np.testing.assert_equal(winners, scores.max(0) + 8 * scores.argmax(0))


@pytest.mark.parametrize("setting", SETTINGS)
def test_products_wrap_around_like_their_type(setting):
    widths = (8, 16, 32, 64)

    def factors(width):
        values = [0, 1, -1, 3, 2 ** (width - 1) - 1, -(2 ** (width - 1))]
        x, y = np.array([*itertools.product(values, repeat=2)]).T.astype(circuits.word_type(width))
        return x, np.stack([y, x, ~y], axis=1)

    def of_width(roles, width):
        x, y = yield from together(*(shared(roles, values, width) for values in factors(width)))
        return (yield from circuits.open_words("product", (yield from circuits.multiply(roles, x, y))))

    results = setting.run(lambda roles: together(*(of_width(roles, width) for width in widths)))
    for width, product in zip(widths, results, strict=True):
        x, y = factors(width)
        np.testing.assert_array_equal(product, x[:, None] * y, strict=True)


@pytest.mark.parametrize("setting", OF_TWO)
def test_selecting_and_truncating(setting):
    values = np.array([0, 1, -1, 4095, 4096, -4096, -4097, 2**62 - 1, 1 - 2**62] * 9)
    flags = np.arange(len(values)) % 2
    shifts = (1, 12, 62)

    def circuit(roles):
        words = yield from shared(roles, values)
        (bits,) = yield from shared_bits(roles, flags, 1)
        results = yield from together(
            circuits.select(roles, bits, words[:, None]),
            circuits.select(roles, bits, words[:, None].astype(np.uint16)),
            *(circuits.truncate(roles, words, shift) for shift in shifts),
        )
        return (yield from together(*(circuits.open_words("result", each) for each in results)))

    wide, narrow, *truncated = setting.run(circuit)
    np.testing.assert_equal(wide[:, 0].view(np.int64), flags * values)
    np.testing.assert_equal(narrow[:, 0], (flags * values).astype(np.uint16))
    for shift, result in zip(shifts, truncated, strict=True):
        assert set(result.view(np.int64) - (values >> shift)) <= {0, 1}


def test_selecting_and_truncating_refuse_three_holders():
    roles = Roles(0, 3, 3)
    words = np.zeros(8, np.uint64)
    with pytest.raises(ValueError, match="at most two holders"):
        next(circuits.truncate(roles, words, 4))
    with pytest.raises(ValueError, match="at most two holders"):
        next(circuits.select(roles, np.zeros(1, np.uint8), words[:, None]))


@pytest.mark.parametrize("setting", OF_PAIRS)
def test_a_transfer_gives_the_chooser_the_pad_that_it_names(setting):
    flags = np.random.default_rng(2).integers(0, 2, 77, np.uint8)
    cases = [(0, 1, 1), (1, 0, 16), (1, 0, 41)]

    def circuit(roles):
        gates = []
        for chooser, offerer, size in cases:
            gates.append(Transfer(chooser, offerer, flags if roles.place == chooser else 0 * flags, size))
        return (yield gates)

    by_gate = zip(*setting.run_each(circuit), strict=True)
    for (chooser, offerer, size), results in zip(cases, by_gate, strict=True):
        pads = results[offerer]
        assert pads.shape == (2, 77, size)
        assert (pads[0] != pads[1]).mean() > 0.9
        np.testing.assert_equal(results[chooser], pads[flags, np.arange(77)])
        assert all(result is None for result in results[2:])


@pytest.mark.parametrize("setting", SETTINGS)
def test_only_readers_get_what_is_opened(setting):
    last = len(setting.roles) - 1

    def circuit(roles):
        return (yield from circuits.open_words("for one", (yield from shared(roles, [7, -1], 8)), (last,)))

    *others, read = setting.run_each(circuit)
    assert read.tolist() == [7, 255]
    assert others == [None] * last


@pytest.mark.parametrize("setting", [*SETTINGS, *(Setting(3, 2, True, suite_name=name) for name in ("sm4", "gm"))])
def test_the_sums_of_a_study_run_beside_gates(setting):
    def sums(roles):
        counts = yield SumRequest("counts", np.array([[1, -roles.place]]))
        reals = yield SumRequest("reals", np.array([0.25, -1e30]))
        return counts, reals, (yield SumRequest("nothing", np.zeros(0)))

    def circuit(roles):
        of_sums, bits = yield from together(sums(roles), shared_bits(roles, [5], 4))
        return of_sums, (yield from opened_numbers(bits, 1)), (yield from sums(roles))

    members = len(setting.roles)
    beside, five, after = setting.run(circuit)
    assert five.tolist() == [5]
    for counts, reals, nothing in (beside, after):
        assert counts.tolist() == [[members, -sum(range(members))]]
        np.testing.assert_allclose(reals, [0.25 * members, -1e30 * members], rtol=1e-15)
        assert nothing.shape == (0,)


@pytest.mark.parametrize(
    "gate",
    [
        Pool(np.zeros(2)),
        And(np.zeros(2, np.uint8), np.zeros((1, 3), np.uint8)),
        And(np.zeros(2, np.uint8), np.zeros((129, 2), np.uint8)),
        And(np.zeros(2, np.int64), np.zeros((1, 2), np.uint8)),
        Scale(0, 1, np.full(2, 2, np.uint8), np.zeros((2, 1), np.uint8)),
        Scale(0, 1, np.zeros(2, np.uint8), np.zeros(2, np.uint8)),
        Scale(0, 2, np.zeros(2, np.uint8), np.zeros((2, 1), np.uint8)),
        Transfer(1, 1, np.zeros(2, np.uint8), 4),
    ],
)
def test_a_gate_that_would_give_a_wrong_result_is_refused(gate):
    with pytest.raises(ValueError):
        Setting(3, 2, True).run(lambda _: result_of(gate))


def test_a_rehearsal_notices_members_that_branch_on_their_rows():
    with pytest.raises(OutOfTurn, match="branched"):
        run_in_clear([circuits.pool([1]), circuits.pool([1, 2])])

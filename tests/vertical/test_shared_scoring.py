"""The circuit that scores under shared leaves, on made-up trees."""

import numpy as np
import pytest

from p2pfl.core.errors import InvalidConfig, Malformed
from p2pfl.crypto.suite import suite
from p2pfl.mpc.shares.clear import run_in_clear
from p2pfl.mpc.shares.gates import Open, form_of
from p2pfl.vertical.crypto.homomorphic.entries import EntryReader
from p2pfl.vertical.crypto.matching import Key
from p2pfl.vertical.crypto.tag_table import read_table
from p2pfl.vertical.evaluation.metrics import metrics_of
from p2pfl.vertical.inference import scoring, shared_scoring
from p2pfl.vertical.inference.scoring import TOGETHER, Answers, score, scoring_table
from p2pfl.vertical.inference.shared_scoring import holder_sums, partner_sums
from p2pfl.vertical.models import Part
from p2pfl.vertical.rows.ids import uniform_hashes
from tests.vertical.members import made_up, people_of, run, terms_of
from tests.vertical.pair import run_pair
from tests.vertical.shared_leaves import made_up_turns, sums_in_clear

PEOPLE = 40


class Case:
    """A label holder and a partner with the same people, and the partner's table for scoring."""

    def __init__(self, trees=9, levels=4, partner_share=0.8, suite_name="aes"):
        self.suite = suite(suite_name)
        self.random = np.random.default_rng(0)
        self.x, partner_x = self.random.normal(size=(2, 3, PEOPLE))
        self.x[0, ::7] = partner_x[1, ::5] = np.nan
        self.holder, self.partner = made_up_turns(trees, levels, self.x, partner_x, partner_share)
        self.expected = sums_in_clear(self.holder, self.partner, self.x, partner_x)
        self.part = Part(format=2, run="00", id=("id",), columns={}, turn=self.partner)
        self.people = people_of(range(PEOPLE)[::-1], partner_x.T[::-1])  # Its rows are in another order than its ids.
        self.table = self.new_table()

    def new_table(self):
        return scoring_table(self.suite, self.part, self.people, self.random.bytes, lambda *_: None)

    def values(self, ids):
        return read_table(
            self.table.cells, Key(self.suite, self.table.salt, self.table.secret).tags(ids, self.part.words)
        )

    def circuits(self, values):
        table = self.table
        reader = EntryReader(self.suite, table.salt, len(table.cells), table.entry_keys, self.random.bytes)
        return [
            holder_sums(self.holder, reader, values, self.x[:, : len(values)], lambda _: None),
            partner_sums(self.partner, table.entry_secrets, len(values)),
        ]


@pytest.fixture(scope="module")
def case():
    return Case()


@pytest.mark.parametrize(
    ("trees", "levels", "partner_share"),
    [(9, 4, 0.8), (24, 1, 1.0), (25, 1, 1.0), (3, 6, 0.5), (2, 3, 0.0), (0, 4, 0.5)],
)
def test_each_row_gets_the_sum_of_its_leaves(trees, levels, partner_share, monkeypatch):
    monkeypatch.setattr(shared_scoring, "BATCH_ROWS", 17)
    case = Case(trees, levels, partner_share)
    (is_known, sums), of_partner = run_in_clear(case.circuits(case.values(case.people.ids)))
    assert is_known.all()
    assert sums.tolist() == case.expected.tolist()
    assert of_partner is None


@pytest.mark.parametrize(
    ("suite_name", "trees"),
    [("aes", 9), *(pytest.param(*each, marks=pytest.mark.long) for each in [("aes", 0), ("gm", 9)])],
)
def test_with_real_shares_a_stranger_has_the_sum_0(suite_name, trees):
    case = Case(trees, suite_name=suite_name)
    circuits = case.circuits(case.values([case.people.ids[0], b"stranger", case.people.ids[2]]))
    (is_known, sums), _ = run_pair(lambda party: circuits[party.place], suite_name)
    assert is_known.tolist() == [True, False, True]
    assert sums.tolist() == [case.expected[0], 0, case.expected[2]]


@pytest.mark.long
@pytest.mark.parametrize(("count", "is_number"), [(3, True), (8, False)])
def test_several_partners_give_the_scores_of_the_training(count, is_number):
    members = made_up(500, (1,) * count, is_number=is_number)
    rows = np.r_[0:500, 0:100]  # A fifth of the bank's people have a second row, with another value.
    x = members["bank"].x.T[rows] + (np.arange(600) >= 500)[:, None]
    bank = members["bank"] = people_of(rows, x, members["bank"].y[rows])
    played = run(terms_of(model="trees", trees=count - 1, depth=2, rate=0.5), members)
    model, aes, entropy = played["bank"].model, suite("aes"), np.random.default_rng(0).bytes

    def answers_of(partner, ids, x):
        part = played[partner].model
        table = scoring_table(aes, part, members[partner], entropy, lambda *_: None)
        values = read_table(table.cells, Key(aes, table.salt, table.secret).tags(ids, model.words_of(partner)))
        reader = EntryReader(aes, table.salt, len(table.cells), table.entry_keys, entropy)
        leading = holder_sums(model.together.turns[partner], reader, values, x, lambda _: None)
        (is_known, sums), _ = run_in_clear([leading, partner_sums(part.turn, table.entry_secrets, len(ids))])
        return Answers(is_known, model.together.scores_of(sums))

    def look_up(ids, x):
        return {partner: answers_of(partner, ids, x) for partner in model.widths}

    held_out = np.flatnonzero(uniform_hashes(bank.ids, 0)[bank.id_of_row] < 0.2)
    scores = score(model, bank.x[:, held_out], [bank.ids[each] for each in bank.id_of_row[held_out]], {}, look_up)
    assert set(scores.models) == {TOGETHER}
    assert sum(given.any() for given in scores.given.values()) > 1
    assert metrics_of(bank.y[held_out], scores.values, not is_number) == pytest.approx(played["bank"].report.together)


def test_only_the_sums_are_opened_and_the_gates_are_the_same_for_strangers(case):
    def gates_for(ids):
        gates = []
        run_in_clear(case.circuits(case.values(ids)), lambda gate, _: gates.append(gate))
        return gates

    of_known, of_strangers = gates_for(case.people.ids[:2]), gates_for([b"a", b"b"])
    assert list(map(form_of, of_known)) == list(map(form_of, of_strangers))
    openings = [(gate.name, gate.shares.shape, gate.readers) for gate in of_known if isinstance(gate, Open)]
    assert openings == [("score", (2,), (0,))]


def test_strangers_have_places_all_over_the_table(case, monkeypatch):
    """Hints for one fixed place take another time, from which the partner could tell how many people it knows."""
    places, read = [], EntryReader.read
    monkeypatch.setattr(EntryReader, "read", lambda self, at, c: (places.extend(at), read(self, at, c))[1])
    (is_known, sums), _ = run_in_clear(case.circuits(case.values([b"stranger %d" % each for each in range(PEOPLE)])))
    assert not is_known.any()
    assert not sums.any()
    assert {4 * int(place) // len(case.table.cells) for place in places} == {0, 1, 2, 3}


def test_a_look_up_shows_no_answer_and_no_row(case):
    twins = Case()
    twins.people.x[:] = 0  # Everybody has the same answers.
    twins.table = twins.new_table()
    records = np.ascontiguousarray(twins.values(twins.people.ids)[:, 1:]).view("<u4")
    assert len(set(records[:, 1] >> 8)) == PEOPLE
    assert abs(np.corrcoef(records[:, 0], np.arange(PEOPLE))[0, 1]) < 0.5
    assert (case.values(case.people.ids)[:, 1] != twins.values(twins.people.ids)[:, 1]).all()


def test_a_place_outside_the_table_is_refused(case):
    values = case.values(case.people.ids[:1])
    values[0, 1] = len(case.table.cells)
    with pytest.raises(Malformed, match="place"):
        run_in_clear(case.circuits(values))


def test_the_keys_count_towards_the_limit_of_a_table(case, monkeypatch):
    monkeypatch.setattr(scoring, "MAX_TABLE_BYTES", case.table.cells.nbytes + 100)
    with pytest.raises(InvalidConfig, match="too many"):
        case.new_table()

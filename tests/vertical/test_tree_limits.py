"""Trees at their limits: of the number of trees, of margins, and of the label holder's rows and columns."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.core.trees.forest import Forest
from p2pfl.vertical.inference import scoring
from p2pfl.vertical.joint import Joint
from p2pfl.vertical.joint_trees import losses, questions, thinning, turn
from p2pfl.vertical.joint_trees.clear_trees import ClearTrees
from p2pfl.vertical.joint_trees.columns import Sizes
from p2pfl.vertical.joint_trees.credit import rivals_of
from p2pfl.vertical.joint_trees.losses import GRADIENT, Derivatives, derivatives_at, held_out_loss
from p2pfl.vertical.joint_trees.scores import best_question
from p2pfl.vertical.joint_trees.steps import MAX_STEP, STEP_FRACTION, STEPS, leaves_of
from p2pfl.vertical.joint_trees.targets import MAX_RESIDUAL, Targets
from p2pfl.vertical.rows.sample import MAX_SAMPLE
from p2pfl.vertical.terms import VerticalTerms
from p2pfl.vertical.tree_models import LEAF_FRACTION
from p2pfl.vertical.trees import OwnTrees
from tests.vertical.grown_trees import grow
from tests.vertical.members import made_up, matched, people_of, play, run, terms_of
from tests.vertical.pair import joined, run_pair, split


def count_of(trees):
    return len(Forest.from_xgboost(trees.xgboost).trees)


def partner_of(members, name, people, *, is_noise):
    """Return a partner that knows only its first people; with `is_noise`, its columns are random numbers."""
    x = members[name].x.T[:people]
    return people_of(range(people), np.random.default_rng(len(name)).normal(size=x.shape) if is_noise else x)


@pytest.mark.parametrize(("is_number", "depth"), [(False, 1), pytest.param(True, 3, marks=pytest.mark.long)])
def test_a_partner_with_noise_gets_no_credit_for_finishing_the_label_holders_trees(is_number, depth):
    members = made_up(1500, (5, 1), is_number=is_number)
    members["shop"] = partner_of(members, "shop", 1200, is_noise=True)
    outcome = run(terms_of(model="trees", trees=2, depth=depth, rate=0.7), members)["bank"]
    assert (count_of(outcome.model.together.start), count_of(outcome.model.alone)) == (2, 4)
    assert outcome.report.added["shop"] < 0.01
    assert outcome.report.added_interval["shop"][0] <= 0


@pytest.mark.long
def test_a_useful_partner_keeps_its_credit_and_one_with_noise_gets_none_after_it():
    members = made_up(6000, (4, 2, 1))
    members["shop"] = partner_of(members, "shop", 5000, is_noise=False)
    members["telco"] = partner_of(members, "telco", 5000, is_noise=True)
    report = run(terms_of(model="trees", trees=6, depth=2, rate=0.3), members)["bank"].report
    assert report.added_interval["shop"][0] > 0
    assert report.added["telco"] < 0.005
    assert report.added_interval["telco"][0] <= 0


def members_whose_shop_knows_the_target():
    """The bank's columns tell the same as the shop's, but worse. The telco has noise."""
    rng = np.random.default_rng(0)
    x = rng.normal(size=(1000, 8))
    signs = np.sign(x.sum(axis=1))
    return {
        "bank": people_of(range(1000), x, 3 * signs + 0.3 * rng.normal(size=1000)),
        "shop": people_of(range(1000), signs[:, None]),
        "telco": people_of(range(1000), rng.normal(size=(1000, 1))),
    }


@pytest.mark.long
def test_a_partner_with_noise_gets_no_credit_after_one_that_outdoes_the_label_holders_columns():
    report = run(terms_of(model="trees", trees=2, depth=1, rate=1), members_whose_shop_knows_the_target())[
        "bank"
    ].report
    assert report.added["shop"] > 0.5
    assert report.added["telco"] < 0.005


@pytest.mark.parametrize("part_of_start", [0, 0.5])
def test_a_later_turn_gets_no_credit_for_keeping_a_perfect_model_or_for_taking_back_the_start(part_of_start):
    terms = terms_of(model="trees", trees=2, depth=1, rate=1)
    _, sample = matched(terms, members_whose_shop_knows_the_target())["bank"]
    own_trees = OwnTrees(terms, sample, list("abcdefgh"))
    start = play({"bank": own_trees.grow(2)})["bank"]
    margins, y = start.of(sample.x[:, sample.held_out]), sample.y[sample.held_out]
    before = {"shop": margins, "telco": y + part_of_start * (margins - margins.mean())}
    joint = Joint(start, {}, before, kept_trees={"shop": 1, "telco": 1})
    rivals = play({"bank": rivals_of(terms, joint, own_trees, sample)})["bank"]
    assert rivals.without["telco"] == pytest.approx(y)


@pytest.mark.long
def test_a_partner_with_noise_gets_no_credit_where_the_form_of_joint_trees_suits_the_table_better():
    members = made_up(700, (1, 1), seed=2)
    x = np.column_stack([members["bank"].x[0], np.random.default_rng(9).normal(size=(700, 4))])
    members["bank"] = people_of(range(700), x, members["bank"].y)
    members["shop"] = partner_of(members, "shop", 700, is_noise=True)
    report = run(terms_of(model="trees", trees=6, depth=4), members)["bank"].report
    assert report.together["auc"] > report.alone["auc"] + 0.05
    assert report.added["shop"] < 0.01
    assert any("is measured against these" in note for note in report.notes)


@pytest.mark.parametrize("is_number", [False, True])
def test_trees_in_the_clear_give_nearly_the_scores_of_joint_trees_that_ask_no_partner(is_number):
    members = made_up(2000, (1, 1), is_number=is_number)
    members["shop"] = partner_of(members, "shop", 2000, is_noise=True)
    played, samples = grow(members, trees=1, depth=1)
    start = played["bank"].model.start
    clear_trees = ClearTrees(terms_of(model="trees", depth=1, rate=0.5), samples["bank"], start, start)
    change = play({"bank": clear_trees.grow(1)})["bank"]
    (scores,) = played["bank"].given["shop"]
    assert np.isclose(change, scores, rtol=0.2).mean() > 0.85


def test_margins_far_beyond_the_range_of_the_sigmoid_do_not_wrap_around():
    margins = np.tile([-2000, -250, -130, 130, 250, 2000], 2)
    shares = split(margins << LEAF_FRACTION, np.uint32)
    targets = Targets(True, 6, y=np.ones(12), start=np.zeros(12), weights=np.ones(12))

    def circuit(party):
        derivatives = yield from derivatives_at(party, targets, shares[party.place], reach=2000)
        loss = yield from held_out_loss(party, targets, shares[party.place], reach=2000)
        return derivatives.pairs[:, GRADIENT], loss

    gradients, loss = map(joined, zip(*run_pair(circuit), strict=True))
    assert gradients / (127 * 16) == pytest.approx([1, 1, 1, 0, 0, 0], abs=0.01)
    assert loss / 1024 == pytest.approx([3 * 8], abs=0.01)


def test_a_residual_is_clipped_before_its_square_could_leave_the_ring():
    shares = split(np.array([0, 2000, -2000, 3]) << LEAF_FRACTION, np.uint32)
    targets = Targets(False, 1, y=np.zeros(4), start=np.zeros(4), weights=np.ones(4))
    loss = joined(run_pair(lambda party: held_out_loss(party, targets, shares[party.place], reach=2000)))
    assert loss / (127 * 2**16) == pytest.approx([2 * 512**2 + 9], rel=1e-4)


def test_no_terms_let_a_joint_sum_leave_its_ring():
    allowed = VerticalTerms.model_json_schema()["properties"]
    assert np.abs(STEPS).max() < MAX_STEP << STEP_FRACTION
    reach = allowed["trees"]["maximum"] * allowed["rate"]["maximum"] * MAX_STEP
    assert (reach + MAX_RESIDUAL) * 2**LEAF_FRACTION < 2**30  # A quarter of the ring, as `widen` needs.


COARSEST_UNIT = 4 * losses.LARGEST_WEIGHT
LARGEST_SUM = COARSEST_UNIT * losses.MAX_ROWS
OF_MOST_ROWS = Derivatives(np.empty((0, 2)), losses.MAX_SUM_BITS, COARSEST_UNIT)


def test_the_largest_sums_of_the_most_rows_give_right_leaves():
    totals = split(LARGEST_SUM * np.array([[1, 0], [-1, 0], [1, 1], [-1, 1], [0, 1]]), np.uint32)
    leaves = joined(run_pair(lambda party: leaves_of(party, OF_MOST_ROWS, totals[party.place], rate=1)))
    assert leaves / 2**LEAF_FRACTION == pytest.approx([2, -2, 1, -1, 0], rel=0.06)


def test_the_largest_score_of_the_most_rows_wins():
    totals = split([[LARGEST_SUM, 0]], np.uint32)  # The step is 2, so a side's score is |G - 2 H|.
    sides = {"none": [0, 0], "a third": [1, 0], "largest": [-1, 1], "nearly": [-0.99, 1], "two thirds": [0, 1]}
    side_sums = split(LARGEST_SUM * np.array(list(sides.values()))[:, None], np.uint32)

    def circuit(party):
        columns = SimpleNamespace(
            party=party,
            sizes=Sizes(losses.MAX_ROWS, losses.MAX_ROWS, ((len(sides),), ())),
            factors=np.full(len(sides), 2**questions.FACTOR_BITS - 1),
            candidates=SimpleNamespace(questions=list(sides)),
        )
        return best_question(columns, OF_MOST_ROWS, totals[party.place], side_sums[party.place])

    assert [question for _, question in run_pair(circuit)] == ["largest", None]


def test_the_reach_counts_the_trees_of_earlier_turns(monkeypatch):
    def noting(party, targets, joint_sums, reach):
        reaches.append(reach)
        return derivatives_at(party, targets, joint_sums, reach)

    reaches = []
    monkeypatch.setattr(turn, "derivatives_at", noting)
    grow(made_up(200, (0, 1, 1)), trees=4, depth=1, rate=1)
    assert sorted(reaches) == [0, 0, 2, 2, 4, 4, 6, 6]  # At both members of each tree.


def test_only_a_partner_is_told_that_it_has_too_many_people_to_score(monkeypatch):
    monkeypatch.setattr(scoring, "MAX_TABLE_BYTES", 1000)
    played = run(terms_of(model="trees", trees=1, depth=1), made_up(110, (1, 1)))
    assert any("110 people are too many" in note for note in played["shop"].report.notes)
    assert not any("too many" in note for note in played["bank"].report.notes)


def with_many_rows(members):
    """Give the bank's people with the label 1 nine rows each. A third column numbers the rows."""
    bank = members["bank"]
    rows = np.repeat(np.arange(len(bank.y)), np.where(bank.y == 1, 9, 1))
    return members | {"bank": people_of(rows, np.column_stack([bank.x.T[rows], np.arange(len(rows))]), bank.y[rows])}


def test_thinning_keeps_each_id_and_its_weight(monkeypatch):
    assert MAX_SAMPLE <= losses.MAX_ROWS
    _, sample = matched(terms_of(model="trees"), with_many_rows(made_up(300)))["bank"]
    assert thinning.thinned(sample, 0) is sample
    monkeypatch.setattr(thinning, "MAX_ROWS", 500)
    thin = thinning.thinned(sample, 0)
    assert len(set(thin.x[2])) == len(thin.y) == 500
    assert set(zip(thin.id_of_row, thin.x[2], thin.y, strict=True)) < set(
        zip(sample.id_of_row, sample.x[2], sample.y, strict=True)
    )
    weight_of_id = np.bincount(thin.id_of_row, thin.weights)
    assert weight_of_id / weight_of_id.sum() == pytest.approx(np.bincount(sample.id_of_row) / len(sample.y))
    assert thin.weights[thin.training].mean() == pytest.approx(1)
    assert (thin.x == thinning.thinned(sample, 0).x).all()  # So a restart has the same rows.


def test_with_too_many_rows_joint_trees_learn_from_a_sample_and_say_so(monkeypatch):
    monkeypatch.setattr(thinning, "MAX_ROWS", 500)
    members = with_many_rows(made_up(300, (2, 1)))
    played = run(terms_of(model="trees", trees=1, depth=1), members)
    rows = len(members["bank"].y)
    assert any(f"a sample of 500 of the {rows:,} rows" in note for note in played["bank"].report.notes)
    assert any(b'"rows":500,' in data for data in played.sent["bank", "shop"])
    assert count_of(played["bank"].model.together.start) == 1  # Although all people are common.


@pytest.mark.parametrize(("limit", "room"), [("MAX_CELLS", 300), ("MAX_QUESTIONS", 31)])
def test_with_too_many_columns_joint_trees_take_the_label_holders_best_and_say_so(limit, room, monkeypatch):
    members = made_up(300, (3, 1))
    members["bank"] = replace(members["bank"], y=(members["bank"].x[1] > 0).astype(float))
    monkeypatch.setattr(questions, limit, room)
    played, _ = grow(members, trees=1, depth=1)
    assert any("room for 1 of the 3 columns of bank" in note for note in played["bank"].notes)
    assert [question.column for question in played["bank"].model.turns["shop"].own_questions] == [1]
    assert not played["bank"].starts_anew

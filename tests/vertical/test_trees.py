"""Trees on shares: against the same rules in the clear, what each member learns, and what each refuses."""

import json
from dataclasses import replace
from functools import cache

import numpy as np
import pytest
from scipy.special import expit

from p2pfl.core.errors import Malformed, RoundFailed
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.mpc.shares.engine import Engine
from p2pfl.vertical import trees
from p2pfl.vertical.joint_trees import losses, questions, turn
from p2pfl.vertical.joint_trees import members as joint_trees
from p2pfl.vertical.joint_trees.plan import Offer, Plan
from p2pfl.vertical.joint_trees.questions import MAX_CUTS, candidates_of
from p2pfl.vertical.joint_trees.steps import PENALTY
from p2pfl.vertical.label_limits import BIN_PEOPLE, OWN_BIN_ROWS
from p2pfl.vertical.models import joint_margins
from p2pfl.vertical.side import receive_message, send_message
from p2pfl.vertical.terms import MAX_OPEN_CUTS
from p2pfl.vertical.tree_models import SharedTrees, Trees
from tests.vertical.grown_trees import grow, joined_trees, lead, node_numbers, steps_of
from tests.vertical.members import consenting, made_up, matched, people_of, play, run, terms_of
from tests.vertical.pair import watch_openings


def clear_scores(answers, nodes, gradients, hessians):
    """Return the score of each question in `answers` [questions, rows]."""
    residuals = gradients - hessians * steps_of(nodes, gradients, hessians, nodes.max() + 1)[nodes]
    yes_shares = answers.mean(1, keepdims=True)
    smaller_sides = np.where(yes_shares > 0.5, ~answers, answers)
    by_node = smaller_sides @ (residuals[:, None] * (nodes[:, None] == np.arange(nodes.max() + 1)))
    return np.abs(by_node).sum(1) / np.sqrt(yes_shares * (1 - yes_shares))[:, 0]


def with_weights(members):
    bank = members["bank"]
    return members | {"bank": replace(bank, weights=np.where(bank.x[0] > 0, 1.0, 3.0))}


def with_duplicates(members):
    """Give a third of the bank's people a second row, and one of them ten, each with other values."""
    bank = members["bank"]
    rows = np.concatenate([np.arange(len(bank.y)), np.arange(0, len(bank.y), 3), [7] * 10])
    x = bank.x.T[rows] + np.random.default_rng(0).normal(0, 0.3, (len(rows), len(bank.x)))
    return members | {"bank": people_of(rows, x, bank.y[rows])}


def with_gaps_and_levels(members):
    """Give each member a first column that is often missing, and make its second a category that is, too."""
    is_high = members["bank"].y > members["bank"].y.mean()
    rng = np.random.default_rng(0)
    for people in members.values():
        people.x[1] = np.digitize(people.x[1], [-1, 0, 1]) * 3 % 4
        people.x[:2][rng.random(people.x[:2].shape) < np.where(is_high, 0.3, 0.05)] = np.nan
        people.columns["x1"] = ColumnTerms(kind="category", values=tuple("abcd"))
    return members


def long_case(make):
    return pytest.param(make, marks=pytest.mark.long)


TABLES = {
    "weights and duplicates": lambda: with_weights(with_duplicates(made_up(2000))),
    "a weighted number": lambda: with_weights(made_up(2000, is_number=True)),
    "rare labels": long_case(lambda: made_up(12_000, shift=-6)),
    "a number with duplicates": long_case(lambda: with_duplicates(made_up(2000, is_number=True))),
    "gaps and levels": long_case(lambda: with_gaps_and_levels(made_up(2000))),
    "no own column": long_case(lambda: made_up(2000, (0, 3))),
    "three turns": long_case(lambda: with_duplicates(made_up(3000, (1, 2, 2, 2)))),
}


@pytest.mark.parametrize("make", TABLES.values(), ids=TABLES)
def test_each_question_is_nearly_the_best_and_each_leaf_a_newton_step(make):
    assert_as_in_the_clear(make())


@pytest.mark.long
@pytest.mark.parametrize("is_number", [False, True])
def test_the_coarser_derivatives_of_a_million_rows_give_such_trees_too(is_number, monkeypatch):
    monkeypatch.setattr(losses, "MAX_SUM_BITS", 20)  # Then 1,600 rows in training leave two extra bits.
    assert_as_in_the_clear(made_up(2000, is_number=is_number))


def assert_as_in_the_clear(members):
    played, samples = grow(members, trees=2 * (len(members) - 1))
    joint, bank = played["bank"], samples["bank"]
    rows, unit = bank.training, joint.model.unit
    margins = joint.model.of(bank.x)
    own_answers = [each.of(bank.x) for each in candidates_of(bank, OWN_BIN_ROWS).questions]
    for partner in joint.given:
        its_x = samples[partner].x[:, bank.id_of_row]
        its_answers = [each.of(its_x) for each in candidates_of(samples[partner], BIN_PEOPLE).questions]
        possible = np.array(own_answers + its_answers)[:, rows]
        before = margins
        assert len(joint.model.turns[partner].leaves) == 2
        for answers, leaves in joined_trees(played, samples, partner):
            predicted = expit(margins) if bank.is_logistic else margins
            gradients = (bank.weights * (bank.y - predicted) / unit)[rows]
            hessians = (bank.weights * (predicted * (1 - predicted) if bank.is_logistic else 1))[rows]
            for level in range(len(answers)):
                derivatives = node_numbers(answers[:level, rows]), gradients, hessians
                chosen = clear_scores(answers[level : level + 1, rows], *derivatives)
                assert chosen >= 0.85 * clear_scores(possible, *derivatives).max()
            steps = steps_of(node_numbers(answers[:, rows]), gradients, hessians, len(leaves))
            assert leaves / unit == pytest.approx(0.5 * steps, rel=0.15, abs=0.03)
            margins = margins + leaves[node_numbers(answers)]
        assert joint.given[partner][0] == pytest.approx((margins - before)[bank.held_out], abs=1e-9)


@cache
def three_members(consents=(), seed=1):
    """Return a run with two turns, the samples, its openings, and the roles in all its engines."""
    roles, start_engine = [], Engine.__init__

    def start_and_note(engine, *arguments):
        roles.append(arguments[0])
        start_engine(engine, *arguments)

    with pytest.MonkeyPatch.context() as monkeypatch:
        openings = watch_openings(monkeypatch)
        monkeypatch.setattr(Engine, "__init__", start_and_note)
        played, samples = grow(with_gaps_and_levels(made_up(1000, (2, 2, 2))), consents, seed, trees=2)
    return played, samples, openings, roles


ALWAYS_OPENED = {
    ("whose question", ("bank", "shop")),
    ("whose question", ("bank", "telco")),
    ("own question", ("shop",)),
    ("own question", ("telco",)),
    ("loss is lowest", ("bank", "shop")),
    ("loss is lowest", ("bank", "telco")),
    ("held-out scores", ("bank",)),
}
OWN_QUESTION = ("own question", ("bank",))


def test_leaves_stay_shared_unless_all_partners_consent():
    played, _, openings, _ = three_members(("shop",))
    assert openings - {OWN_QUESTION} == ALWAYS_OPENED
    assert isinstance(played["bank"].model, SharedTrees)
    assert "the leaves stay shared, because telco gave no --consent trees" in played["bank"].notes


def test_with_each_partners_consent_the_leaves_are_opened_too():
    played, _, openings, _ = three_members(("shop", "telco"))
    assert openings - {OWN_QUESTION} == ALWAYS_OPENED | {("leaves", ("bank",))}
    assert isinstance(played["bank"].model, Trees)
    assert played["shop"].turn is None


def test_no_turn_has_a_dealer_and_a_partner_hands_on_only_its_share():
    played, samples, _, roles = three_members(("shop",))
    assert {(each.members, each.holders, each.dealer) for each in roles} == {(2, 2, None)}
    assert played.lengths("shop", "telco") == [4 * len(samples["bank"].y)]
    assert not played.lengths("telco", "shop")


def test_long_messages_look_uniform():
    played, *_ = three_members(("shop",))
    long_messages = [data for messages in played.sent.values() for data in messages if len(data) >= 4000]
    assert len(long_messages) > 50
    for data in long_messages:
        words = np.frombuffer(data[-(len(data) // 4 * 4) :], np.uint8).reshape(-1, 4)
        shares_of_ones = np.unpackbits(words, axis=1).mean(0)  # For each bit of a word.
        assert np.abs(shares_of_ones - 0.5).max() < 3 / np.sqrt(len(words))


def test_open_trees_give_the_scores_that_training_has_opened():
    played, samples, *_ = three_members(("shop", "telco"))
    joint, bank = played["bank"], samples["bank"]
    given = [np.array([each.of(samples[name].x) for each in played[name].questions]) for name in ("shop", "telco")]
    for answers, of_training in zip(given, joint.given.values(), strict=True):
        assert (answers[:, bank.held_out] == of_training).all()
    margins = joint_margins(joint.model, bank.x, given)
    assert margins[bank.held_out] == pytest.approx(joint.with_partner["telco"], abs=1e-9)
    assert (joint.without["telco"] == joint.with_partner["shop"]).all()


@pytest.mark.long
@pytest.mark.parametrize("is_number", [False, True])
def test_xgboost_gives_the_margins_of_open_trees(is_number):
    xgboost = pytest.importorskip("xgboost")
    members = with_gaps_and_levels(made_up(1500, is_number=is_number))
    played, samples = grow(members, ("shop",), trees=8, depth=3)
    joint, bank = played["bank"], samples["bank"]
    x = np.concatenate([bank.x[:, bank.held_out], joint.given["shop"]])
    booster = xgboost.Booster(model_file=bytearray(json.dumps(joint.model.xgboost).encode()))
    assert booster.feature_names[:3] == ["x0", "x1", "shop #1"]
    rows = xgboost.DMatrix(x.T, feature_names=booster.feature_names, feature_types=booster.feature_types)
    assert booster.predict(rows, output_margin=True) == pytest.approx(joint.with_partner["shop"], rel=1e-5, abs=1e-5)


@pytest.mark.long
def test_a_restart_holds_out_the_same_people_and_draws_all_shares_anew():
    first, first_samples, *_ = three_members(("shop",))
    second, second_samples, *_ = three_members(("shop",), seed=2)
    assert (first_samples["shop"].places == second_samples["shop"].places).all()
    assert first_samples["shop"].training_ids == second_samples["shop"].training_ids
    assert not set(first["shop"].turn.leaves[0]) & set(second["shop"].turn.leaves[0])
    for link, messages in first.sent.items():
        assert not {data for data in messages if len(data) > 200} & set(second.sent[link])


@pytest.mark.long
def test_what_members_send_has_the_same_length_whatever_the_labels_and_whose_the_duplicates():
    def lengths(repeated, seed):
        members = made_up(400, (0, 2), seed)
        rows = np.concatenate([np.arange(400), repeated])
        played, _ = grow(members | {"bank": people_of(rows, None, members["bank"].y[rows])}, trees=1)
        return played.lengths("bank", "shop"), played.lengths("shop", "bank")

    _, sample = matched(terms_of(model="trees"), made_up(400))["bank"]
    in_training = sample.places[: sample.training_ids]
    assert lengths([in_training[0]] * 9, seed=0) == lengths(in_training[:9], seed=1)


@pytest.mark.long
@pytest.mark.parametrize("is_number", [False, True])
def test_no_tree_stays_if_the_held_out_people_contradict_the_others(is_number):
    members = made_up(300, (1, 1), is_number=is_number)
    _, sample = matched(terms_of(model="trees"), members)["bank"]
    held_out, y = sample.places[sample.training_ids :], members["bank"].y
    y[held_out] = y.max() + y.min() - y[held_out]
    played, samples = grow(members, ("shop",), trees=1000, depth=1)
    assert played["shop"].questions == ()
    assert np.ptp(joint_margins(played["bank"].model, samples["bank"].x, [])) == 0
    assert "no trees with shop lowered the held-out loss, so none stay" in played["bank"].notes


@pytest.mark.long
def test_a_turn_stops_twenty_trees_after_the_lowest_loss_and_keeps_those_before(monkeypatch):
    unused_losses = [[9, 7, 7, 8, 1], [9, 7, 7, 8, 1]]  # At each member: before the first tree, and after every tenth.

    def next_loss(party, *_):
        yield from ()
        return party.public([unused_losses[party.place].pop(0)], np.uint64)

    monkeypatch.setattr(turn, "held_out_loss", next_loss)
    played, samples = grow(made_up(300, (1, 1)), trees=1000, depth=1)
    assert unused_losses == [[1], [1]]
    kept = [leaves[node_numbers(answers)] for answers, leaves in joined_trees(played, samples, "shop")]
    assert len(kept) == 10
    assert played["bank"].given["shop"][0] == pytest.approx(sum(kept)[samples["bank"].held_out])


def test_trees_alone_stop_when_the_held_out_loss_no_longer_falls():
    members = made_up(300, (3, 1))
    members["bank"].y[:] = np.random.default_rng(3).random(300) < 0.5
    side, bank = matched(terms_of(model="trees", trees=1000), members)["bank"]
    model = play({"bank": trees.train_alone(side, bank, list("abc"))})["bank"]
    assert len(model.xgboost["learner"]["gradient_booster"]["model"]["trees"]) < 20


@pytest.mark.long
def test_joint_trees_continue_those_grown_alone_unless_nearly_all_people_are_common():
    def start_varies(alone_people):
        played, samples = grow(made_up(400), alone_people=alone_people, trees=1, depth=1)
        return np.ptp(played["bank"].model.of(samples["bank"].x)) > 0

    assert start_varies(alone_people=400)
    assert not start_varies(alone_people=330)


@pytest.mark.long
def test_a_small_rate_and_an_extreme_target_leave_the_leaves_right(monkeypatch):
    def is_lower(*_):  # The extreme row's loss is all that counts, so whether the tree stays would be chance.
        yield from ()
        return True

    monkeypatch.setattr(turn, "_is_lower", is_lower)
    members = made_up(600, is_number=True)
    _, sample = matched(terms_of(model="trees"), members)["bank"]
    members["bank"].y[sample.places[-1]] = 1e12  # Held out.
    played, samples = grow(members, trees=1, rate=0.001)
    bank, model = samples["bank"], played["bank"].model
    ((answers, leaves),) = joined_trees(played, samples, "shop")
    residuals = (bank.y - model.of(bank.x))[bank.training]
    nodes = node_numbers(answers[:, bank.training])
    assert leaves == pytest.approx(0.001 * np.bincount(nodes, residuals) / (np.bincount(nodes) + PENALTY), rel=0.1)


def test_a_partners_questions_have_fifty_people_on_each_side_and_between_them():
    members = with_gaps_and_levels(made_up(1500))
    members["shop"].x[2, 30:] = 0
    _, shop = matched(terms_of(model="trees"), members)["shop"]
    candidates = candidates_of(shop, BIN_PEOPLE, MAX_OPEN_CUTS)
    assert candidates.run_lengths == (14, 1, 1, 1, 1, 1, 1)  # Cuts, missing, four levels, missing.
    for run_of_questions in candidates.runs:
        yes_counts = sum(question.of(shop.x[:, shop.training]) for question in run_of_questions)
        assert np.bincount(yes_counts, minlength=len(run_of_questions) + 1).min() >= BIN_PEOPLE


@pytest.mark.parametrize(("consents", "cuts"), [(False, MAX_CUTS), (True, MAX_OPEN_CUTS)])
def test_a_partner_that_consents_to_open_leaves_offers_fewer_cuts(consents, cuts):
    def bank():
        offers.append((yield from receive_message("shop", Offer)))
        raise RoundFailed("enough")

    offers = []
    shop = matched(terms_of(model="trees"), made_up(2500, (1, 1)))["shop"]
    with pytest.raises(RoundFailed, match="enough"):
        play({"bank": bank(), "shop": joint_trees.follow(*shop, consents=consents)})
    assert offers == [Offer(run_lengths=(cuts,), consents=consents)]


@pytest.mark.parametrize("consent", [(), ("trees",)])
def test_a_partner_with_too_few_people_for_a_question_adds_no_tree(consent):
    members = made_up(110)
    played = run(terms_of(model="trees", trees=2), consenting(members) if consent else members)
    report = played["bank"].report
    assert report.together == report.alone
    assert any("no column of shop has a cut with 50 people" in note for note in report.notes)
    assert played["bank"].model.format == played["shop"].model.format == (1 if consent else 2)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"opens_leaves": True}, "without this member's consent"),
        ({"training_rows": 100}, "fewer rows than common ids"),
        ({"rows": 205}, "fewer rows than common ids"),
        ({"rows": losses.MAX_ROWS + 1}, "no valid Plan"),
        ({"run_lengths": (MAX_CUTS,) * questions.MAX_QUESTIONS}, "no valid Plan"),
    ],
)
def test_a_partner_checks_the_plan(changes, message):
    def bank():
        plan = Plan(run_lengths=(), rows=400, training_rows=200, is_logistic=True, opens_leaves=False)
        yield send_message("shop", plan.model_copy(update=changes))

    shop = matched(terms_of(model="trees"), made_up(200, (1, 1)))["shop"]
    with pytest.raises(Malformed, match=message):
        play({"bank": bank(), "shop": joint_trees.follow(*shop, consents=False)})


def with_repeats_of_a_held_out_id(repeats):
    members = made_up(200, (1, 1))
    _, sample = matched(terms_of(model="trees"), members)["bank"]
    rows = np.concatenate([np.arange(200), [sample.places[-1]] * repeats])
    return members | {"bank": people_of(rows, np.arange(len(rows))[:, None], members["bank"].y[rows])}


def test_held_out_rows_that_repeat_an_id_are_no_way_around_the_limit_on_look_ups():
    members = with_repeats_of_a_held_out_id(6)
    with pytest.raises(RoundFailed, match=r"6 held-out rows of bank repeat an id.* --set lookups=6"):
        grow(members, trees=1, depth=1, lookups=5)
    grow(members, trees=1, depth=1, lookups=6)
    grow(members, ("shop",), trees=1, depth=1, lookups=0)


def test_a_partner_itself_counts_the_held_out_rows():
    def bank():
        yield send_message(
            "shop", Plan(run_lengths=(), rows=400, training_rows=200, is_logistic=True, opens_leaves=False)
        )

    shop = matched(terms_of(model="trees", lookups=100), made_up(200, (1, 1)))["shop"]
    with pytest.raises(RoundFailed, match="held-out rows of bank repeat an id"):
        play({"bank": bank(), "shop": joint_trees.follow(*shop, consents=False)})


def test_the_label_holder_checks_an_offer():
    def shop():
        yield send_message("bank", Offer.model_construct(run_lengths=(0,), consents=False))

    with pytest.raises(Malformed, match="no valid Offer"):
        play({"bank": lead(*matched(terms_of(model="trees", trees=1), made_up(200))["bank"]), "shop": shop()})


@pytest.mark.parametrize("limit", ["MAX_CELLS", "MAX_QUESTIONS"])
def test_too_large_a_table_of_a_partner_is_refused(limit, monkeypatch):
    monkeypatch.setattr(questions, limit, 2)
    with pytest.raises(RoundFailed, match="shop: 3 columns are too many"):
        grow(made_up(200), trees=1)


@pytest.mark.long
@pytest.mark.parametrize("is_open", [False, True])
def test_eight_members_match_train_and_keep_parts_that_fit_together(is_open):
    members = made_up(1000, (1,) * 8)
    played = run(terms_of(model="trees", trees=14, depth=2, rate=0.7), consenting(members) if is_open else members)
    report, model = played["bank"].report, played["bank"].model
    assert list(report.added) == sorted(set(members) - {"bank"})
    assert report.together["auc"] > report.alone["auc"] + 0.1
    for partner in report.added:
        part = played[partner].model
        assert (part.format, part.run, part.words) == (model.format, model.run, model.words_of(partner))

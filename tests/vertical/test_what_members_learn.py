"""Cells of the manual's table of what each member learns.

What a member learns is what is opened to it, the small messages that it gets in the clear, and what it keeps. That all
other messages look uniform is tested in `test_trees.py`.
"""

import json
from functools import cache
from typing import NamedTuple

import numpy as np
import pytest

from p2pfl.vertical.rows.ids import uniform_hashes
from p2pfl.vertical.side import LENGTH_BYTES
from p2pfl.vertical.tree_models import Trees
from tests.vertical.members import Run, consenting, made_up, people_of, run, terms_of
from tests.vertical.pair import watch_openings
from tests.vertical.shared_leaves import made_up_turns, sums_in_clear

PEOPLE = 400


class Job(NamedTuple):
    members: dict
    played: Run
    openings: set

    def opened_to(self, member):
        return {name for name, readers in self.openings if member in readers}

    def told(self, sender, receiver):
        """Return the small messages, as one dict."""
        messages = [data[LENGTH_BYTES:] for data in self.played.sent[sender, receiver] if is_message(data)]
        return {key: value for message in messages for key, value in json.loads(message).items()}

    def told_after_matching(self, sender, receiver):
        of_matching = job("match").told(sender, receiver)
        return {key: value for key, value in self.told(sender, receiver).items() if key not in of_matching}

    @property
    def is_held_out(self):
        return uniform_hashes(self.members["bank"].ids, 0) < 0.2


def is_message(data):
    return int.from_bytes(data[:LENGTH_BYTES]) == len(data) - LENGTH_BYTES and data[LENGTH_BYTES:].startswith(b"{")


@cache
def job(kind):
    members = made_up(PEOPLE, (1, 2))
    trees = {"model": "trees", "trees": 2, "depth": 3, "rate": 0.5}
    terms = terms_of(**trees) if "trees" in kind else terms_of(kind)
    with pytest.MonkeyPatch.context() as monkeypatch:
        openings = watch_openings(monkeypatch)
        return Job(members, run(terms, consenting(members) if kind == "open trees" else members), openings)


def looks_uniform(words):
    return np.abs(words.view(np.int32) / 2**31).mean() > 0.25  # Leaves are below 2^-11 of that range.


def test_in_matching_a_partner_gets_the_common_ids_and_the_size_of_the_label_holders_table():
    members = {"bank": people_of(range(30)), "shop": people_of(range(10, 40)), "telco": people_of(range(20, 50))}
    matching = Job(members, run(terms_of("match"), members), set())
    assert matching.played["shop"].common.tolist() == list(range(10, 20))  # Not the ten that only the bank has too.
    assert matching.told("bank", "shop")["ids"] == 30
    assert "ids" not in matching.told("telco", "shop")


def test_of_trees_the_label_holder_learns_held_out_scores_and_its_own_questions():
    trees = job("trees")
    assert trees.opened_to("bank") == {"held-out scores", "whose question", "own question", "loss is lowest"}
    assert trees.told_after_matching("shop", "bank").keys() == {"columns", "run_lengths", "consents"}
    outcome = trees.played["bank"]
    assert outcome.held_out.given["shop"].shape == (1, trees.is_held_out.sum())
    turn = outcome.model.together.turns["shop"]
    assert np.array_equal(turn.is_own, ~trees.played["shop"].model.turn.is_own)
    assert looks_uniform(turn.shares)


def test_of_trees_a_partner_learns_its_own_questions_and_no_result():
    trees = job("trees")
    assert trees.opened_to("shop") == {"whose question", "own question", "loss is lowest"}
    sizes = {"run_lengths", "rows", "training_rows", "is_logistic", "opens_leaves"}
    assert trees.told_after_matching("bank", "shop").keys() == sizes
    outcome = trees.played["shop"]
    assert outcome.model.own_questions
    assert looks_uniform(outcome.model.turn.shares)
    assert (outcome.held_out, outcome.report.together, outcome.report.alone) == (None, None, None)


def test_with_consent_the_label_holder_gets_the_leaves_and_the_answers_of_held_out_people():
    trees = job("open trees")
    assert trees.opened_to("bank") == job("trees").opened_to("bank") | {"leaves"}
    assert trees.told("shop", "bank") == job("trees").told("shop", "bank") | {"consents": True}
    outcome, part = trees.played["bank"], trees.played["shop"].model
    assert isinstance(outcome.model.together, Trees)
    assert np.array_equal(outcome.held_out.given["shop"], part.of(trees.members["shop"].x[:, trees.is_held_out]))
    stored = outcome.model.model_dump_json()
    assert not any(repr(question.at)[:7] in stored for question in part.questions)
    # Of the people in training it gets no answer, which would take a bit for each.
    lengths = trees.played.lengths("shop", "bank")
    assert lengths[-2] == -(-trees.is_held_out.sum() // 8) * len(part.questions)


def test_with_consent_a_partner_learns_only_that_the_leaves_are_opened():
    trees = job("open trees")
    assert trees.opened_to("shop") == job("trees").opened_to("shop")
    assert trees.told("bank", "shop") == job("trees").told("bank", "shop") | {"opens_leaves": True}
    assert trees.played["shop"].model.turn is None


def test_of_information_values_the_label_holder_learns_names_bins_and_one_rounded_number():
    values = job("value")
    assert values.opened_to("bank") == {"information values"}
    told = values.told_after_matching("shop", "bank")
    assert told.keys() == {"columns", "total"}
    assert [column.keys() for column in told["columns"]] == [{"name", "bins"}] * 2


def test_of_information_values_a_partner_learns_nothing():
    values = job("value")
    assert not values.opened_to("shop")
    assert not values.told_after_matching("bank", "shop")
    assert not values.played["shop"].report.values


def test_of_a_transfer_the_label_holder_learns_only_sizes():
    transfer = job("transfer")
    assert all(isinstance(value, int) for value in transfer.told_after_matching("shop", "bank").values())
    assert transfer.played["bank"].model is None


def test_of_a_transfer_a_partner_learns_its_model_and_the_classes():
    transfer = job("transfer")
    outcome = transfer.played["shop"]
    assert outcome.model.classes == ("0", "1")
    assert outcome.report.sums == {"shop": 1 + len(outcome.model.alone.inputs)}


def test_two_scores_under_shared_leaves_tell_which_people_give_the_same_answers():
    """The manual warns of that. If a change ends it, the warning must go."""
    own_x, partner_x = np.random.default_rng(0).normal(size=(2, 3, 2000))
    holder, partner = made_up_turns(30, 4, own_x, partner_x)
    scores = [sums_in_clear(holder, partner, own_x[:, [row] * 2000], partner_x) for row in range(2)]
    patterns = np.unique([question.of(partner_x) for question in partner.own_questions], axis=1).shape[1]
    assert np.unique(scores, axis=1).shape[1] > 0.95 * patterns > 500

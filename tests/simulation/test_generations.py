"""The table of generations: the newest is what `propose` writes, and saved cases keep their charters."""

import json

import pytest

from p2pfl.core.charter import ConsortiumCharter
from p2pfl.simulation.case import Case, decode_case
from p2pfl.simulation.case_plans import charter_of
from p2pfl.simulation.generations import NEWEST, RELEASES
from p2pfl.simulation.matrix import draw_plan, matrix_network
from tests.living import make_consortium
from tests.node.consortium.offline import Offline


def protocol_terms(charter):
    """Return the terms without the task and the members. Of the numbers that simulations scale, return the keys."""
    terms = charter.model_dump(exclude_none=True)
    keys = {section: set(terms[section]) for section in ("training", "deadlines")}
    return keys | terms["averaging"] | {"settle_rounds": None, "forwarding": charter.forwarding}


@pytest.mark.parametrize("topology", ["groups", "ring", "exponential"])
def test_the_newest_generation_is_what_propose_writes(tmp_path, topology):
    """If this fails for a new term, add its row to `generations.TERMS`."""
    settings = {f"bank-{letter}": {"datasets": {}, "data": {}} for letter in "abcd"}
    banks = Offline(make_consortium(tmp_path, list(settings), ConsortiumCharter(name="new", forwarding=True), settings))
    file = tmp_path / "job.toml"
    file.write_text(f'task = "quadratics"\n[training]\nrounds = 10\n[averaging]\ntopology = "{topology}"\n')
    proposed = banks["bank-a"].propose(file).terms().charter
    simulated = charter_of(Case(1, peers=4, group=8, rounds=10, topology=topology))
    assert protocol_terms(simulated) == protocol_terms(proposed)


@pytest.mark.parametrize(
    ("saved", "digest"),
    [
        ({}, "1536f136"),
        ({"waits": True}, "aae7b727"),
        ({"reconnect": True}, "c25ef81b"),
        ({"last_sum": True}, "fe74a3e9"),
        ({"mix": "pauses"}, "caec5ee6"),
    ],
)
def test_a_case_that_names_no_release_has_the_charter_that_0_6_0_gave_it(saved, digest):
    values = {"case": 1, "seed": 1, "faults": None, "masked": True, "protection": 4, "topology": "exponential"}
    assert charter_of(decode_case(json.dumps(values | saved))).hash().hex().startswith(digest)


def test_the_release_chooses_the_terms_of_the_matrix_and_the_seed_does_not():
    def charter(seed, release=NEWEST):
        return charter_of(matrix_network(draw_plan(seed, 4, release))[1].case)

    assert charter(1) == charter(100_000) == charter(1_000_000) != charter(1, RELEASES[0])

"""Each combination is refused at the proposal, or ends with the right model."""

import os
from dataclasses import replace

import pytest

from tests.combinations.checks import CHECKS, Outcome, masked
from tests.combinations.forks import forking_python
from tests.combinations.job import Job, consortium_for
from tests.combinations.rows import (
    DIMENSION_OF,
    REFUSED,
    REFUSED_AT_JOIN,
    REFUSED_AT_PROPOSAL,
    Row,
    further_rows,
    pairs_in,
)
from tests.combinations.values import VALUES

MAIN = [
    Row.of(*names.split())
    for names in (
        "ring adam large fit restart",
        "group fedavgm adam weighted epochs unguarded missed",
        "group diloco patience large by-number own-statistics reboot",
        "forwarded personal weighted monitor while missed",
        "hub file 16bit no-step unguarded death",
        "groups weighted 8bit dp-sgd while reboot",
        "ring member-dp epochs missed",
        "group file 16bit late",
        "group patience while by-number",
        "ring diffusion split",
        "groups diffusion idle",
        "ring diffusion weighted patience reboot",
        "group spectral adam weighted missed",
        "group spectral 16bit patience reboot",
        "ring spectral adam reboot",
        "ring spectral weighted patience parts by-number own-statistics missed",
        "group fedavgm dp-sgd sent restart",
        "ring diffusion dp-sgd",
        "group personal weighted dp-sgd reboot",
    )
]
"""The rows of `make test-combinations`. They have each value, and stay as they are when one is added."""
FURTHER = further_rows(MAIN)
MAIN.append(Row.of("group", "diloco", "16bit", "late"))  # In the rows above, another value keeps the rounds in 32 bits.
MAIN.append(Row.of("group", "spectral", "own-statistics", "restart"))  # The repeated step must leave the average.
KNOWN_FAULTS = []
"""Expected failures: the reason, the rows, and the checks that may fail there. All other checks still count."""
ASKED = [Row.of(*names.split("+")) for names in os.environ.get("COMBINATIONS", "").split()]


@pytest.fixture(scope="session")
def python():
    with forking_python("tests.combinations.preloaded") as program:
        yield program


@pytest.fixture
def run(python, p2pfl, tmp_path):
    def run(row):
        with consortium_for(row, tmp_path) as (folders, proposal), Job(row, folders, python, p2pfl) as job:
            job.agree(proposal)
            job.run()
        return Outcome(job)

    return run


def verify(outcome):
    faults = [(check, fault) for check in CHECKS for fault in check(outcome)]
    known = {check: why for why, applies, checks in KNOWN_FAULTS if applies(outcome.row) for check in checks}
    if unknown := [f"{check.__name__}: {fault}" for check, fault in faults if check not in known]:
        pytest.fail("\n".join(unknown), pytrace=False)
    if faults:
        pytest.xfail(known[faults[0][0]])


@pytest.mark.long
@pytest.mark.parametrize("row", ASKED or MAIN, ids=str)
def test_a_main_row_ends_right(row, run):
    verify(run(row))


@pytest.mark.long
@pytest.mark.parametrize("row", FURTHER, ids=str)
def test_a_further_row_ends_right(row, run):
    verify(run(row))


@pytest.mark.long
@pytest.mark.parametrize("topology", ["group", "ring"])
def test_the_suite_notices_vectors_without_masks(topology, run):
    row = Row.of(topology)
    outcome = run(replace(row, settings=(*row.settings, "averaging.masks=off")))
    assert {fault.split()[0] for fault in masked(outcome) if "without masks" in fault} == set(outcome.names)


@pytest.mark.long
@pytest.mark.parametrize("pair", sorted(map(sorted, REFUSED_AT_JOIN)), ids="+".join)
def test_a_script_that_does_not_fit_is_refused_before_it_trains(pair, python, p2pfl, tmp_path):
    row = Row.of(*pair)
    with consortium_for(row, tmp_path) as (folders, proposal), Job(row, folders, python, p2pfl) as job:
        job.agree(proposal)
        _, line = job.refusal().splitlines()
    assert line.startswith("error: p2pfl.join: ")
    assert not list(tmp_path.glob("*/journal.jsonl"))


@pytest.mark.parametrize("pair", sorted(map(sorted, REFUSED_AT_PROPOSAL)), ids="+".join)
def test_what_the_manual_rules_out_is_refused_in_one_line(pair, p2pfl, tmp_path):
    row = Row.of(*pair)
    assert pairs_in(row) & REFUSED == {frozenset(pair)}
    with consortium_for(row, tmp_path) as (_, proposal):
        assert "; " in p2pfl.fault(*proposal), "the line must end with a step to take"


@pytest.mark.parametrize("row", FURTHER, ids=str)
def test_what_the_manual_allows_can_be_proposed(row, p2pfl, tmp_path):
    with consortium_for(row, tmp_path) as (_, proposal):
        ended = p2pfl(*proposal)
    assert ended.code == 0, ended.error


def test_each_pair_is_refused_or_in_a_row_that_runs():
    assert len(DIMENSION_OF) == sum(map(len, VALUES.values())), "two values have the same name"
    assert set().union(*map(pairs_in, MAIN + FURTHER)) == pairs_in(DIMENSION_OF) - REFUSED
    assert set().union(*MAIN) == set(DIMENSION_OF), "put a new value into one of the main rows"

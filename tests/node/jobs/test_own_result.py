"""What a member is told beside a result that it does not reject."""

import numpy as np
import pytest

from p2pfl.core.metric_kinds import modes_of
from p2pfl.core.terms import SharedTerms
from p2pfl.core.terms.shared import SharedMetric
from p2pfl.core.trace import Bounded, Bounding, Evaluated
from p2pfl.node.disk.charter_file import load_charter
from p2pfl.node.disk.own_figures import note_figures
from p2pfl.node.disk.shared_values import FINAL, write_values
from p2pfl.node.jobs.training.own_result import comparisons, note_standing
from p2pfl.node.jobs.training.participation import participation_in
from p2pfl.node.jobs.training.round_log import RoundLog
from tests.node.jobs.peers import found


@pytest.fixture(scope="module")
def charter(tmp_path_factory):
    homes = found(tmp_path_factory.mktemp("members"), 3, "quadratics", {"training": {"rounds": 2}})
    return load_charter(homes[0].charter_path)


@pytest.mark.parametrize(
    ("figures", "is_far", "where", "told"),
    [
        ({"initial": {"loss": 2}, "last": {"loss": 1.8}}, True, None, ""),
        ({"initial": {"loss": 2}, "last": {"loss": 1.95}}, False, "notes", "little or no better"),
        ({"initial": {"loss": 2}, "last": {"loss": 2.05}}, True, "warnings", "averages moved much farther"),
        ({"initial": {"loss": 2}, "last": {"loss": 2}, "continues": True}, False, None, ""),
        ({"initial": {"auc": 0.96}, "last": {"auc": 0.99, "examples": 5000}}, False, None, ""),
        ({"initial": {"auc": 0.5}, "last": {"auc": 0.51}}, False, "notes", "auc went from 0.5 to 0.51"),
        (
            {"best": {"acc": 0.9}, "best_rounds": 1, "last": {"acc": 0.83, "examples": 900}},
            False,
            "notes",
            "the model after round 1 had 0.9",
        ),
        (
            {"best": {"acc": 0.77}, "lowest_loss": 0.69, "last": {"acc": 0.76, "loss": 1.9}},
            False,
            "notes",
            "calibrate",
        ),
    ],
)
def test_a_result_that_is_not_rejected_may_get_a_remark(charter, tmp_path, figures, is_far, where, told):
    note_figures(tmp_path, modes=modes_of(figures["last"]), **figures)
    log = RoundLog(tmp_path, charter, charter.names()[0], plan=None, resume=None)
    if is_far:
        log.note(Bounded(0, Bounding.EXCEEDED))
    shown = participation_in(tmp_path).to_json()
    remarks = [(key, line) for key in ("notes", "warnings") for line in shown[key] if "held-out" in line]
    assert [(key, told in line) for key, line in remarks] == ([(where, True)] if where else [])


@pytest.mark.parametrize(
    ("own", "examples", "final", "told"),
    [
        (0.5, 900, 2, "its acc is 0.5, against 0.9 at the others"),
        (0.5, 900, 1, ""),
        (0.8, 900, 2, ""),
        (0.5, 2, 2, ""),
    ],
)
def test_a_member_learns_that_it_is_far_behind_also_if_it_has_most_examples(
    charter, tmp_path, own, examples, final, told
):
    charter = charter.model_copy(update={"shared": SharedTerms(metrics={"acc": SharedMetric()})})
    sent = {"acc": np.array(own * examples), "examples": np.array(examples)}
    totals = {"acc": sent["acc"] + 90, "examples": sent["examples"] + 100}
    results = {"acc": float(totals["acc"] / totals["examples"])}
    note_standing(tmp_path, charter, Evaluated(2, {}), sent=sent, totals=totals, results=results)
    write_values(tmp_path / FINAL, {}, {"rounds": str(final)})
    assert [each.text.split("; ")[1] for each in comparisons(tmp_path)] == ([told] if told else [])


@pytest.mark.parametrize(("initial", "is_told"), [(1.0, False), (0.05, True)])
def test_a_member_is_not_far_behind_by_a_sliver_of_its_initial_error(charter, tmp_path, initial, is_told):
    charter = charter.model_copy(update={"shared": SharedTerms(metrics={"mse": SharedMetric()})})
    note_figures(tmp_path, initial={"mse": initial})
    sent = {"mse": np.array(0.02 * 900), "examples": np.array(900)}
    totals = {"mse": sent["mse"] + 0.002 * 900, "examples": np.array(1800)}
    note_standing(tmp_path, charter, Evaluated(2, {}), sent=sent, totals=totals, results={"mse": 0.011})
    write_values(tmp_path / FINAL, {}, {"rounds": "2"})
    assert bool(comparisons(tmp_path)) == is_told

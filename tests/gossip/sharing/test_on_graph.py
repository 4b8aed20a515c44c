"""On a graph, shared metrics begin after the join."""

from types import SimpleNamespace

import pytest

from p2pfl.core.machine import Persist
from p2pfl.core.upload_log import Voted
from p2pfl.simulation.faults import Crash
from p2pfl.simulation.generations import NEWEST
from tests.gossip.sharing.members import Training


def restarts(places, round):
    """Return a director that restarts these members just before they vote in a round."""

    def direct(network, peer, input, effects):
        records = (each.record for each in effects if isinstance(each, Persist))
        votes = any(isinstance(record, Voted) and record.round == round for record in records)
        return [(0, Crash(network.now, peer.place, 3))] if votes and peer.place in places else ()

    return SimpleNamespace(step=direct)


@pytest.mark.parametrize(
    ("scores", "places", "join", "evaluated", "final"),
    [
        ([9] * 13 + [2, 1, 5], (), 12, [13, 14], 13),
        ([9] * 9 + [2, 1], (0, 2), 8, [10], 10),
        ([9, 9, 1], (0,), 1, [2], 2),
        ([9, 9, 1], (0, 2), 1, [2], 2),
    ],
    ids=["patience", "second attempt", "fetched", "spare round"],
)
def test_all_end_with_the_best_average_of_all_members(tmp_path, scores, places, join, evaluated, final):
    training = Training(tmp_path, scores, peers=4, patience=1, topology="ring", release=NEWEST)
    training.run(restarts(places, join)).verify_totals()
    assert [member.evaluated for member in training.members] == [evaluated] * 4
    assert training.finals() == [final] * 4

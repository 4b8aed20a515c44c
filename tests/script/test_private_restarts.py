"""A step has a capacity only while the noisy count is of the rows at hand."""

import shutil

import pytest

from tests.script.paying_peer import Paying, make_members, rows
from tests.script.stand_in import Crash

pytestmark = pytest.mark.filterwarnings("ignore:.*budget for examples is spent")


@pytest.fixture(scope="module")
def members(tmp_path_factory):
    return make_members(tmp_path_factory.mktemp("private"))


@pytest.fixture
def peer(members, tmp_path, monkeypatch):
    peer = Paying(shutil.copytree(members[0], tmp_path / "member"), monkeypatch)
    peer.rounds = 1
    return peer


def capacity_of(private):
    return private._rounds._gradients.clipped._capacity


def test_after_a_restart_of_the_peer_rows_draw_their_places_independently(peer):
    seen = []
    for count in (40, 900):
        peer.script(lambda _, private: seen.append(capacity_of(private)), rows(count))
    assert seen[0] > 40
    assert seen[1] is None


def test_after_a_restart_of_the_script_alone_rows_draw_their_places_independently(peer):
    seen = []

    def crash(_, private):
        seen.append(capacity_of(private))
        raise Crash

    with pytest.raises(Crash):
        peer.script(crash)
    peer.script(lambda _, private: seen.append(capacity_of(private)), rows(900))
    assert peer.link.account.is_count_new, "the peer has not restarted"
    assert seen[0] > 40
    assert seen[1] is None

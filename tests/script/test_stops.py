"""How a mistake stops a script, and the ways around that."""

from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace

import pytest

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.node.disk.mistakes_file import Mistake, add_mistake, forget_stops, last_stop, read_mistakes
from p2pfl.node.disk.run_files import STOPS_FILE
from p2pfl.script import warning
from p2pfl.script.links import peer_link
from p2pfl.script.stops import ScriptStopped, stop
from tests.script import stand_in
from tests.script.small_loop import own_folder, peer_of, train, with_optimizer  # noqa: F401

BY_ROWS = Mistake("gradients-not-cleared", "it is odd", "mend it")
BY_CODE = Mistake("schedule-length", "it is short", "mend it")
OF_PRIVACY = Mistake("schedule-follows-metric", "it leaks", "mend it")


def run_with(peer, in_round):
    model, optimizer = with_optimizer()
    with peer.as_peer(), p2pfl.join("a", model, keep=[optimizer]) as federation:
        for _ in federation:
            train(model, optimizer)
            in_round()


@pytest.fixture
def records(monkeypatch):
    stored = []
    monkeypatch.setattr(warning, "_destination", SimpleNamespace(store=stored.append, early=[]))
    return stored


def test_a_caught_stop_sends_nothing_and_the_corrected_script_takes_over(records):
    def catch():
        with suppress(Exception):
            stop(BY_ROWS)

    peer = peer_of(2)
    with pytest.raises(ScriptStopped, match=r"it is odd; mend it; .* --allow gradients-not-cleared$"):
        run_with(peer, catch)
    assert (peer.answers, records) == ([], [replace(BY_ROWS, outcome="stopped")])
    run_with(peer, lambda: None)
    assert len(peer.answers) == 2


def test_an_allowed_kind_warns_is_recorded_and_reaches_the_peer(records, monkeypatch):
    p2pfl.allow(BY_ROWS.kind)
    peer = peer_of(1)
    sent = []
    exchange = peer.exchange
    monkeypatch.setattr(peer, "exchange", lambda answer, load: sent.append(answer) or exchange(answer, load))
    with pytest.warns(p2pfl.ScriptWarning, match="it is odd"):
        run_with(peer, lambda: stop(BY_ROWS))
    assert records == [replace(BY_ROWS, outcome="allowed")]
    assert sent[0].allowed == [BY_ROWS.kind]
    with pytest.raises(ScriptStopped):
        stop(BY_CODE)


def test_a_misspelled_kind_is_refused():
    with pytest.raises(InvalidConfig, match=r"did you mean gradients-not-cleared\?"):
        p2pfl.allow("gradients-not-clear")


def test_nothing_allows_what_voids_epsilon(monkeypatch):
    with pytest.raises(InvalidConfig, match="cannot be allowed"):
        p2pfl.allow(OF_PRIVACY.kind)
    monkeypatch.setenv("P2PFL_ALLOW", OF_PRIVACY.kind)
    with pytest.raises(ScriptStopped, match=r"mend it$"):
        stop(OF_PRIVACY)


def test_under_dp_only_what_no_row_causes_stops_a_script_that_has_joined(monkeypatch):
    charter = stand_in._charter
    monkeypatch.setattr(stand_in, "_charter", lambda **t: SimpleNamespace(**vars(charter(**t)) | {"privacy": object()}))
    peer = peer_of(2)
    run_with(peer, lambda: stop(BY_ROWS))  # Not even as a warning that is an error, as all are here.
    assert len(peer.answers) == 2
    with pytest.raises(ScriptStopped):
        run_with(peer_of(2), lambda: stop(BY_CODE))


def test_a_job_with_a_round_under_an_earlier_release_only_warns(tmp_path, monkeypatch):
    monkeypatch.setattr(peer_link, "progress_in", lambda _: SimpleNamespace(rounds=1))
    peer = peer_of(1)
    terms = peer.terms()
    monkeypatch.setattr(peer, "terms", lambda: replace(terms, only_warns=peer_link._has_earlier_rounds(tmp_path)))
    with pytest.warns(p2pfl.ScriptWarning, match="it is odd"):
        run_with(peer, lambda: stop(BY_ROWS))
    (tmp_path / STOPS_FILE).touch()
    peer.numbers = [0]
    with pytest.raises(ScriptStopped):
        run_with(peer, lambda: stop(BY_ROWS))


def test_the_record_forgets_a_stop_and_keeps_what_was_allowed(tmp_path):
    stopped, allowed = (replace(BY_ROWS, outcome=outcome) for outcome in ("stopped", "allowed"))
    add_mistake(tmp_path, allowed)
    add_mistake(tmp_path, stopped)
    assert last_stop(tmp_path) == stopped
    forget_stops(tmp_path)
    assert read_mistakes(tmp_path) == [allowed]

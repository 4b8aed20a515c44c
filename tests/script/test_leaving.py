"""A script that leaves its job early never ends with 0."""

import sys
from unittest.mock import Mock

import pytest
from torch import nn

import p2pfl
from p2pfl.script import stops
from tests.script.stand_in import StandIn


@pytest.fixture
def error_at_exit(monkeypatch):
    """Returns the error for which `p2pfl run` would now end with 1; empty if it would end with 0."""
    monkeypatch.setattr(stops, "has_launcher", lambda: True)
    monkeypatch.setattr(stops, "_failures", {})
    monkeypatch.setattr(stops, "_unfinished", {})
    monkeypatch.setattr(stops, "ctypes", Mock(CDLL=lambda _: Mock(__getitem__=Mock())))
    monkeypatch.setattr(sys, "excepthook", hook := Mock())
    monkeypatch.setattr(sys, "last_value", None, raising=False)

    def error():
        stops._fail()
        return str(hook.call_args.args[1]) if hook.called else ""

    return error


def test_a_rejection_is_printed_only_at_the_exit(error_at_exit, recwarn):
    stops.reject_result(stops.Mistake("worse-result", "it is worse", ""))
    assert not recwarn
    assert "it is worse" in error_at_exit()


def test_a_rejection_warns_if_the_exit_prints_another_mistake(error_at_exit):
    with pytest.warns(p2pfl.ScriptWarning, match="it is local"):
        stops.fail_at_exit(stops.Mistake("saves-local", "it is local", ""))
    with pytest.warns(p2pfl.ScriptWarning, match="it is worse"):
        stops.reject_result(stops.Mistake("worse-result", "it is worse", ""))
    assert "it is local" in error_at_exit()


def interrupted(error, *, after_answers):
    """Return a peer at which the script gets an error once, while it waits."""
    peer = StandIn(nn.Linear(2, 2), 3)
    exchange = peer.exchange

    def wait(*arguments):
        request = exchange(*arguments)
        if len(peer.answers) == after_answers:
            peer.exchange = exchange
            raise error
        return request

    peer.exchange = wait
    return peer.as_peer()


def script():
    federation = p2pfl.join("bank", model := nn.Linear(2, 2), total_steps=3)
    for _ in federation:
        model.weight.data += 1
        federation.step()


@pytest.mark.parametrize("error", [SystemExit(0), KeyboardInterrupt()], ids=["exits", "catches an error"])
@pytest.mark.parametrize(("answers", "place"), [(0, "before its first round"), (2, "in round 2 of 3")])
def test_a_script_that_leaves_while_it_waits_fails(error_at_exit, error, answers, place):
    with interrupted(error, after_answers=answers), pytest.raises(type(error)):
        script()
    assert f"has left the loop {place}" in error_at_exit()


def test_a_script_may_catch_an_error_and_join_again(error_at_exit):
    with interrupted(KeyboardInterrupt(), after_answers=2):
        with pytest.raises(KeyboardInterrupt):
            script()
        script()
    assert not error_at_exit()


def test_a_crash_is_not_taken_for_a_mistake(error_at_exit, monkeypatch):
    with interrupted(KeyError(), after_answers=2), pytest.raises(KeyError) as crash:
        script()
    monkeypatch.setattr(sys, "last_value", crash.value)
    assert not error_at_exit()

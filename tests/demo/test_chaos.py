"""Faults: what is drawn, when it happens, and what a real federation makes of it."""

import io
import json
import os
import signal
import socket
import time
from itertools import islice, pairwise
from pathlib import Path

import pytest
from rich.console import Console

from p2pfl.commands.text.live import LiveView
from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.trace import Entry, PeerFinished, RoundEnded, State, StateChanged
from p2pfl.demo.chaos import FINAL_ROUNDS, Chaos
from p2pfl.demo.faults import Fault, Kind, draw_faults, max_at_once, verify_chaos
from p2pfl.demo.gates import Gates, ports_of
from p2pfl.demo.run import prepare_demo, run_demo
from p2pfl.demo.settings import DemoSettings
from p2pfl.demo.wire.capture import Endpoint
from p2pfl.demo.wire.link import Link
from p2pfl.demo.wire.proxy import Route
from p2pfl.node.disk.charter_file import CHARTER_FILE, load_charter
from p2pfl.report.write import report
from p2pfl.trial.launcher import Launcher
from p2pfl.trial.local_federation import create_federation, free_ports

SPREAD = 0.03
"""More than the range of accuracies without faults over seeds, which is 0.02; see docs/benchmarks.md."""
NAMES = [f"peer-{number}" for number in range(8)]


def test_equal_seeds_draw_equal_faults_one_of_each_kind_in_turn() -> None:
    drawn = list(islice(draw_faults(NAMES, 3), 30))
    assert drawn == list(islice(draw_faults(NAMES, 3), 30))
    assert drawn != list(islice(draw_faults(NAMES, 4), 30))
    for place in range(0, 30, 3):
        assert {fault.kind for fault in drawn[place : place + 3]} == set(Kind)
    assert all(first.peer != second.peer for first, second in pairwise(drawn))


def charter(tmp_path: Path, peers: int, **averaging: object) -> Charter:
    path = tmp_path / f"{peers}-{len(list(tmp_path.iterdir()))}"
    path.mkdir()
    terms = {"training": {"rounds": 60}, "averaging": {"topology": "groups", "group_size": 4, **averaging}}
    return load_charter(create_federation(path, "digits", terms, [{}] * peers, 0).path / CHARTER_FILE)


def test_no_more_suffer_at_once_than_a_certificate_can_do_without(tmp_path: Path) -> None:
    # n - T of the smallest group, T being three quarters: 4 - 3, 5 - 4, 8 - 6; three cannot spare anybody.
    assert [max_at_once(charter(tmp_path, peers)) for peers in (3, 4, 5, 8)] == [0, 1, 1, 1]
    assert max_at_once(charter(tmp_path, 8, group_size=8)) == 2
    with pytest.raises(InvalidConfig, match="--peers 3: groups this small"):
        verify_chaos(charter(tmp_path, 3))
    with pytest.raises(InvalidConfig, match="--topology ring: a peer can only return in groups"):
        verify_chaos(charter(tmp_path, 4, topology="ring"))
    verify_chaos(charter(tmp_path, 4))


class Noted:
    """FaultActions that only note what they were told."""

    def __init__(self) -> None:
        self.done: list[tuple[str, Kind, str]] = []

    def begin(self, fault: Fault) -> None:
        self.done.append(("begin", fault.kind, fault.peer))

    def end(self, fault: Fault) -> None:
        self.done.append(("end", fault.kind, fault.peer))


def entry(event: RoundEnded | PeerFinished, at: float = 0.0) -> Entry:
    return Entry(at, 0, 0, event)


def record(round: int, outcome: str = "full", settling: bool = False) -> RoundEnded:
    return RoundEnded(round, 0.1, (), {}, None, 0.0, settling, outcome)


def ended(round: int, without: str = "") -> dict[str, list[Entry]]:
    return {name: [entry(record(round))] for name in NAMES if name != without}


def chaos(*faults: Fault, max_faulty: int = 1) -> tuple[Chaos, Noted]:
    actions = Noted()
    endless = (*faults, *[Fault(Kind.FREEZE, "peer-7", 1.0, 10_000)] * 2)
    return Chaos(NAMES, 60, iter(endless), max_faulty, actions), actions


def test_a_killed_peer_is_started_again_after_rounds_of_the_others_and_is_awaited() -> None:
    subject, actions = chaos(Fault(Kind.KILL, "peer-3", 2, 2), Fault(Kind.CUT, "peer-1", 3.0, 1))
    subject.step(ended(0), 0.0)
    assert actions.done == []
    told = subject.step(ended(1), 1.0)
    assert actions.done == [("begin", Kind.KILL, "peer-3")]
    assert [(each.peer, each.text, each.mark) for each in told] == [("peer-3", "killed", "killed")]
    subject.step(ended(2, without="peer-3"), 2.0)
    told = subject.step(ended(3, without="peer-3"), 3.0)
    assert actions.done[1:] == [("end", Kind.KILL, "peer-3")]
    assert [(each.text, each.mark) for each in told] == [("restarted", "")]
    for round in range(4, 9):
        assert subject.step(ended(round, without="peer-3"), float(round)) == []
    # A round without an average is not back.
    later = time.time() + 10
    assert subject.step({"peer-3": [entry(record(8, "skip"), later)]}, 9.0) == []
    told = subject.step({"peer-3": [entry(record(9), later)]}, 10.0)
    assert [each.text for each in told] == ["back, with the average of round 10"]
    subject.step(ended(10), 11.0)
    assert actions.done[2:] == [("begin", Kind.CUT, "peer-1")]
    assert subject.step(ended(11), 13.9) == []
    assert [each.text for each in subject.step(ended(12), 14.0)] == ["reconnected"]


def test_a_round_that_was_under_way_proves_nothing() -> None:
    subject, actions = chaos(Fault(Kind.FREEZE, "peer-3", 1.0, 0))
    subject.step(ended(0), 0.0)
    subject.step({}, 1.0)
    assert actions.done == [("begin", Kind.FREEZE, "peer-3"), ("end", Kind.FREEZE, "peer-3")]
    assert subject.step({"peer-3": [entry(record(1), time.time() + 0.05)]}, 1.1) == []


def test_so_many_suffer_at_once_and_never_one_twice() -> None:
    same = Fault(Kind.CUT, "peer-3", 5.0, 0)
    subject, actions = chaos(Fault(Kind.KILL, "peer-3", 9, 0), Fault(Kind.FREEZE, "peer-1", 9.0, 0), same, max_faulty=2)
    subject.step(ended(0), 0.0)
    assert [peer for _, _, peer in actions.done] == ["peer-3", "peer-1"]
    subject, actions = chaos(Fault(Kind.KILL, "peer-3", 9, 0), same, max_faulty=2)
    subject.step(ended(0), 0.0)
    assert [peer for _, _, peer in actions.done] == ["peer-3"]


def test_no_fault_begins_in_the_last_rounds() -> None:
    subject, actions = chaos(Fault(Kind.CUT, "peer-3", 5.0, 0))
    subject.step(ended(60 - FINAL_ROUNDS), 0.0)
    assert actions.done == []


def test_nobody_is_started_again_when_the_others_are_through() -> None:
    subject, actions = chaos(Fault(Kind.KILL, "peer-3", 1, 0))
    subject.step(ended(0), 0.0)
    finish = {name: [entry(PeerFinished("done", 60, agreed=True))] for name in NAMES if name != "peer-3"}
    subject.step(finish, 1.0)
    told = subject.step(ended(60, without="peer-3"), 2.0)
    assert [each.text for each in told] == ["not restarted: the others have finished"]
    assert actions.done == [("begin", Kind.KILL, "peer-3")]
    assert subject.step({}, 3.0) == []


def test_the_view_says_what_happens_and_marks_who_suffers() -> None:
    for terminal in (False, True):
        console = Console(file=io.StringIO(), force_terminal=terminal, width=100, height=30)
        with LiveView(NAMES, 60, console) as view:
            view.tell("peer-3", "cut off for 2.0 s", "cut off")
            view.update(ended(3))
        shown = console.file.getvalue()  # type: ignore[attr-defined]
        assert "peer-3: cut off for 2.0 s" in shown
        assert ("(cut off)" in shown) == terminal


def test_turns_of_training_and_averaging_are_no_news() -> None:
    console = Console(file=io.StringIO(), width=100)
    with LiveView(["a"], 60, console) as view:
        for state in (State.TRAINING, State.AVERAGING, State.TRAINING, State.SYNCING, State.TRAINING):
            view.update({"a": [Entry(0.0, 0, 0, StateChanged(state, 0))]})
    lines = console.file.getvalue().splitlines()[1:]  # type: ignore[attr-defined]
    assert lines == ["a: training", "a: catching up", "a: training"]


# Real connections and processes


def test_a_gate_carries_breaks_and_carries_again() -> None:
    with socket.create_server(("127.0.0.1", 0)) as target:
        route = Route(Endpoint("127.0.0.1", free_ports(1)[0]), Endpoint(*target.getsockname()[:2]))
        with Gates({"a": route}, Link()) as gates:
            with socket.create_connection(route.listen) as dialer:
                accepted, _ = target.accept()
                with accepted:
                    dialer.sendall(b"hello")
                    assert accepted.recv(5) == b"hello"
                    gates.cut("a", None)
                    assert _is_ended(dialer)
                    assert _is_ended(accepted)
            with socket.create_connection(route.listen) as refused:
                assert _is_ended(refused)
            gates.connect("a")
            with socket.create_connection(route.listen) as dialer:
                accepted, _ = target.accept()
                with accepted:
                    dialer.sendall(b"again")
                    assert accepted.recv(5) == b"again"


@pytest.mark.skipif(not Path("/proc/net/tcp").exists(), reason="the system does not tell whose a connection is")
def test_what_a_peer_dialed_through_anothers_gate_is_cut_with_it() -> None:
    with socket.create_server(("127.0.0.1", 0)) as target:
        route = Route(Endpoint("127.0.0.1", free_ports(1)[0]), Endpoint(*target.getsockname()[:2]))
        other = Route(Endpoint("127.0.0.1", free_ports(1)[0]), route.target)
        with Gates({"a": route, "b": other}, Link()) as gates, socket.create_connection(route.listen) as dialer:
            assert dialer.getsockname()[1] in ports_of(os.getpid())
            accepted, _ = target.accept()
            with accepted:
                gates.cut("b", os.getpid())
                assert _is_ended(dialer)


def _is_ended(end: socket.socket) -> bool:
    end.settimeout(10)
    try:
        return end.recv(1) == b""
    except ConnectionResetError:
        return True


@pytest.mark.long
@pytest.mark.alone
@pytest.mark.timeout(120)
def test_a_frozen_peer_is_unfrozen_and_a_killed_one_starts_where_it_was(tmp_path: Path) -> None:
    data = [{"partition": "dirichlet", "alpha": 0.5, "peers": 4, "seed": 0, "index": index} for index in range(4)]
    terms = {"training": {"rounds": 1_000_000}, "averaging": {"topology": "groups", "group_size": 4}}
    (tmp_path / "run").mkdir()
    federation = create_federation(tmp_path / "run", "digits", terms, data, seed=0)
    launcher = Launcher(federation)
    launcher.start()
    try:
        _await(launcher, "peer-1", "round")
        launcher.kill("peer-1")
        assert launcher.processes["peer-1"].exitcode == -signal.SIGKILL
        launcher.start_again("peer-1")
        (started,) = _await(launcher, "peer-1", "started")
        assert started.resumed_at > 0
        launcher.freeze("peer-2")
    finally:
        launcher.stop()
    assert not launcher.is_running()
    assert launcher.failures() == {}


def _await(launcher: Launcher, name: str, event: str) -> list:
    while True:
        found = [entry.event for entry in launcher.read_new()[name] if entry.event.name == event]
        if found:
            return found
        time.sleep(0.05)


class Silent:
    """A view that keeps what it is told."""

    def __init__(self) -> None:
        self.told: list[tuple[str, str]] = []

    def update(self, new: object) -> None: ...

    def tell(self, name: str, text: str, mark: str) -> None:
        self.told.append((name, text))


@pytest.mark.long
@pytest.mark.alone
@pytest.mark.timeout(420)
def test_after_kills_freezes_and_cuts_the_models_are_as_good_as_without(tmp_path: Path) -> None:
    accuracies, views = [], []
    for chaos in (False, True):
        run = tmp_path / f"chaos-{chaos}"
        view = Silent()
        federation = prepare_demo(run, DemoSettings(chaos=chaos))
        assert run_demo(federation, view, chaos=chaos) == {}
        report(run)
        summary = json.loads((run / "summary.json").read_text())
        assert [peer["outcome"] for peer in summary["peers"]] == ["done"] * 8
        # Whoever takes over the last average a moment after the others has their model, and cannot know that all do.
        assert chaos or all(peer["agreed"] for peer in summary["peers"])
        assert summary["consensus"] <= DemoSettings.tolerance
        accuracies.append([peer["together"] for peer in summary["peers"]])
        views.append(view.told)
    undisturbed, disturbed = accuracies
    assert min(disturbed) >= min(undisturbed) - SPREAD
    assert views[0] == []
    said = {text.partition(" for ")[0] for _, text in views[1]}
    assert said >= {"killed", "restarted", "frozen", "unfrozen", "disconnected", "reconnected"}
    struck = [name for name, text in views[1] if text.partition(" for ")[0] in list(Kind)]
    back = [name for name, text in views[1] if text.startswith("back")]
    assert back == struck

"""A script outlasts a restart of `p2pfl serve`, and shows what it waits for."""

import time
from contextlib import ExitStack
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

from p2pfl import save_model
from p2pfl.core.errors import InvalidConfig
from p2pfl.node.consortium.peer_state import SERVE_LOCK
from p2pfl.node.disk.locks import this_host
from p2pfl.node.disk.run_files import SOCKET_FILE
from p2pfl.node.disk.store import exclusive
from p2pfl.node.monitoring.status_file import STATUS_FILE, Progress
from p2pfl.node.network.transfers import Transfer
from p2pfl.script.links import job_peer
from p2pfl.script.links.waiting import Waiting
from tests.living import BANKS, make_consortium
from tests.node.consortium.offline import Offline


@pytest.fixture
def peer(tmp_path):
    banks = Offline(make_consortium(tmp_path, BANKS[:3]))
    save_model({"w": np.ones(4, np.float32)}, tmp_path / "start.safetensors")
    job = banks["bank-a"].propose(task="script", start=str(tmp_path / "start.safetensors"), tell=print)
    banks.carry()
    for name in BANKS[1:3]:
        banks[name].job(job.id).approve()
    banks.carry()
    for name in ("bank-a", *BANKS[:3]):
        banks.step(name, job)
    return job_peer.JobPeer(banks.folders["bank-a"], job.id)


def test_a_script_that_has_joined_waits_for_its_peer_up_to_the_limit(peer, monkeypatch, capsys):
    hours = []

    def serve():
        serving.enter_context(exclusive(peer._consortium.file.folder, "held", SERVE_LOCK))

    def sleep(_):
        hours.append(1)
        if len(hours) == 3:
            serve()

    clock = SimpleNamespace(time=time.time, monotonic=lambda: 3600 * len(hours), sleep=sleep)
    monkeypatch.setattr(job_peer, "time", clock)
    monkeypatch.setattr(job_peer, "connect", lambda _: "channel")
    with pytest.raises(InvalidConfig, match="peer does not run"):
        peer.connect()
    with ExitStack() as serving:
        serve()
        peer.connect()
        serving.close()
        assert peer.connect() == "channel"
    assert "has stopped, and the script waits for it until" in capsys.readouterr().err
    with pytest.raises(InvalidConfig, match="has not returned in 24 h"):
        peer.connect()
    assert len(hours) == 3 + 24


def test_a_waiting_script_shows_transfers_now_and_then(peer, capsys):
    transfer = Transfer(member="bank-b", direction="sending", what="model data", done=1, size=9, rate=2)
    run = peer.home().run_path
    run.mkdir(exist_ok=True)
    status = Progress(written_at=time.time() + 1000, started_at=0.0, transfers=(transfer,))
    (run / STATUS_FILE).write_text(status.model_dump_json())
    channel = Mock(is_silent_for=Mock(side_effect=[True, True, False]))
    Waiting(peer).tell_until_message(channel, peer.home().run_path, "join", is_for_sum=True)
    assert capsys.readouterr().err == "join: sending model data to bank-b: 1 B of 9 B at 2 B/s, 0:04 left\n"


def test_a_script_ends_if_its_peer_is_on_another_machine_but_waits_for_a_container(peer, monkeypatch, capsys):
    lock = peer._consortium.file.folder / SERVE_LOCK
    peer.home().run_path.mkdir(exist_ok=True)
    (peer.home().run_path / SOCKET_FILE).touch()
    monkeypatch.setattr(job_peer, "REFUSED_SECONDS", 0)
    monkeypatch.setattr(job_peer, "POLL_SECONDS", 0)
    monkeypatch.setattr(job_peer, "CONNECT_SECONDS", 0)
    monkeypatch.setattr(job_peer, "connect", Mock(side_effect=[None, None, None, "channel"]))
    lock.write_text("login\nanother kernel\n")
    with pytest.raises(InvalidConfig, match="started on login; if it still runs there, set P2PFL_VIA"):
        peer.connect()
    with exclusive(lock.parent, "held", SERVE_LOCK):
        lock.write_text("login\nanother kernel\n")
        with pytest.raises(InvalidConfig, match='another machine, login; set P2PFL_VIA="ssh -T login /'):
            peer.connect()
        lock.write_text(f"container\n{this_host().boot}\n")
        assert peer.connect() == "channel"
    assert capsys.readouterr().err.count("P2PFL_VIA") == 1

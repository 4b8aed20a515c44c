"""One peer runs for a member, and those who only look at its lock never keep it from starting."""

import fcntl
import time
from pathlib import Path

import pytest

from p2pfl.core.config import PeerConfig
from p2pfl.core.errors import InvalidConfig
from p2pfl.node.disk.home import create_home
from p2pfl.node.disk.port_lock import commands_turn, has_peer, peers_turn
from p2pfl.node.disk.store import LOCK_FILE, exclusive, is_held


def test_a_peer_counts_as_running_before_and_between_its_charters(tmp_path: Path) -> None:
    home = create_home(tmp_path / "ant", PeerConfig(name="ant"))[0]
    with peers_turn(home, print):
        with commands_turn(home) as is_free:
            assert not is_free
        with pytest.raises(InvalidConfig, match="a peer runs in this folder already"), peers_turn(home, print):
            pass
    assert not has_peer(home)
    assert home.run_path.stat().st_mode & 0o777 == 0o700


def test_a_look_at_the_lock_refuses_no_peer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with (tmp_path / LOCK_FILE).open("w+") as look:
        fcntl.flock(look, fcntl.LOCK_SH)
        monkeypatch.setattr(time, "sleep", lambda _: look.close())
        with exclusive(tmp_path, "refused"):
            assert is_held(tmp_path)


def test_a_lock_file_removed_before_it_is_locked_is_made_anew(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def lock_after_cleaning(*arguments):
        monkeypatch.undo()
        (tmp_path / LOCK_FILE).unlink()
        fcntl.flock(*arguments)

    monkeypatch.setattr(fcntl, "flock", lock_after_cleaning)
    with exclusive(tmp_path, "refused"):
        assert is_held(tmp_path)

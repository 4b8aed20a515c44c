"""A script reaches its peer in a deep folder on a system without /proc, or says why it cannot."""

import errno
import socket
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.disk import socket_paths
from p2pfl.node.disk.run_files import SOCKET_FILE
from p2pfl.node.jobs.training.script.channel import Channel, connect, listen


@pytest.fixture
def deep(tmp_path, monkeypatch):
    monkeypatch.setattr(socket_paths, "_DESCRIPTORS", tmp_path / "no-proc")
    folder = tmp_path / ("医院 " * 20) / "run"
    folder.mkdir(parents=True)
    return folder


@pytest.mark.parametrize("temporary", ["usual", "long", "missing"])
def test_a_script_reaches_its_peer(deep, temporary, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", {"long": str(deep), "missing": str(deep / "gone")}.get(temporary))
    monkeypatch.chdir(tmp_path)
    assert connect(deep / "not-yet") is None
    with listen(deep.relative_to(tmp_path)) as listener, closing(connect(deep)) as script:
        script.send({"round": 3})
        assert Channel(listener.accept()[0]).receive()["round"] == 3
    assert connect(deep) is None
    assert list(deep.iterdir()) == [deep / SOCKET_FILE]
    assert (deep / SOCKET_FILE).is_socket()  # where the scripts of earlier releases look


def test_the_link_is_private_and_is_removed(deep):
    with socket_paths.short_address(deep / SOCKET_FILE) as address:
        private = Path(address).parents[1]
        assert private.stat().st_mode & 0o777 == 0o700
    assert not private.exists()


def test_without_a_place_for_the_link_the_script_says_so(deep, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(deep))
    monkeypatch.setattr(socket_paths, "_SHORT_TEMPORARY", str(deep / "gone"))
    with pytest.raises(InvalidConfig, match="too long, and TMPDIR"):
        connect(deep)


def test_the_script_of_another_user_does_not_wait_in_silence(deep, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EACCES, "Permission denied")

    monkeypatch.setattr(socket.socket, "connect", refuse)
    with pytest.raises(InvalidConfig, match="Permission denied; run the script and the peer as the same user"):
        connect(deep)

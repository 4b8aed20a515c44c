import pytest

from p2pfl.script.links import peer_link
from tests.models.joining import InThread


@pytest.fixture
def act(monkeypatch):
    monkeypatch.setattr(peer_link, "PeerProcess", InThread)
    monkeypatch.setattr(InThread, "thread", None)
    return lambda function: monkeypatch.setattr(InThread, "act", function)

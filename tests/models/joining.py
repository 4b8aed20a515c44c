"""Members for `p2pfl.join`, and a stand-in for their peer."""

import threading

import pytest

import p2pfl
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.jobs.training.script.channel import connect
from p2pfl.node.jobs.training.setup import Peer
from p2pfl.script.links import peer_link
from tests.living import make_consortium
from tests.models.members import EXAMPLES

LOOPS = EXAMPLES / "loops"
BANKS = ("bank-0", "bank-1", "bank-2")


def banks(path, model, averaging=None, **training):
    """Return three members' folders under a signed charter of the task `script`, with masks."""
    p2pfl.save_model(model, path / "start.safetensors")
    return banks_from_file(path, averaging, **training)


def banks_from_file(path, averaging=None, **training):
    """The same, for the model in `path`/start.safetensors."""
    terms = {"training": {"rounds": 3} | training, "averaging": averaging or {}}
    charter = draft_charter(path / "draft", "banks", "script", terms, start=path / "start.safetensors")
    (path / "start.safetensors").unlink()
    folders = make_consortium(path, BANKS, charter)
    for folder in folders.values():
        (folder / charter.model.file).write_bytes((path / "draft" / charter.model.file).read_bytes())
    return list(folders.values())


class InThread(peer_link.PeerProcess):
    """A peer without a network in a thread, which does to its trainer what `act` says."""

    act = thread = None

    def connect(self):
        if InThread.thread is None:
            InThread.thread = threading.Thread(target=lambda: InThread.act(Peer.prepare(self.home())), daemon=True)
            InThread.thread.start()
        while InThread.thread.is_alive():
            if channel := connect(self.home().run_path):
                return channel
            InThread.thread.join(0.01)
        pytest.fail("the peer has ended")


def rounds_that_add(change, results):
    """Return what a peer does whose average is its own model plus `change`. It notes each update in `results`."""

    def rounds(peer):
        vector = peer.initial.take()
        for number in range(3):
            vector = peer.trainer.train(vector, number).vector
            results.append(vector.tolist())
            peer.trainer.begin_state()()  # as for a checkpoint
            vector = vector + change

    return rounds

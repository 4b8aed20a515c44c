"""Federations for the tests of own models."""

import shutil
from pathlib import Path

from p2pfl.node.jobs.training.setup import Peer
from p2pfl.trial.local_federation import create_federation

UNUSUAL = Path(__file__).with_name("unusual.py")
EXAMPLES = Path(__file__).parents[2] / "examples"


def federation_of(path, name, data=({}, {}, {}), file=UNUSUAL, averaging=None, **training):
    """Return a signed charter with a task of `file`, and the members' folders."""
    shutil.copy(file, path)
    terms = {"training": {"rounds": 3, "local_steps": 3, "batch_size": 24} | training, "averaging": averaging or {}}
    return create_federation(path, f"{file.name}:{name}", terms, data, 0)


def rounds_of(home, rounds, restart=None):
    """Train as a member's peer does when it is alone in its sums; return its trainer and its last model."""
    peer = Peer.prepare(home)
    trainer, vector = peer.trainer, peer.initial.take()
    trainer.evaluate(trainer.model_after(vector, True))
    for number in range(rounds):
        if number == restart:
            state, trainer = trainer.state(), Peer.prepare(home).trainer
            assert trainer.restore(state) == []
        vector = trainer.train(vector, number).vector
    return trainer, trainer.model_after(vector, True)

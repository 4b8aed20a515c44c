"""What the forks have imported, and all in which their peers differ from those of a user."""

import gc
import hashlib
import json
import os
import pkgutil
from functools import partial
from importlib import import_module
from itertools import count
from pathlib import Path

import torch

from p2pfl.core import vector_layout
from p2pfl.core.wire import Chunk, Part, Update
from p2pfl.crypto.masking.gaussian import Gaussian
from p2pfl.gossip.group import plan
from p2pfl.gossip.round.masking import vector_masking
from p2pfl.learning import adam_moments
from p2pfl.node.network.links import Links
from tests.combinations.problem import MIN_STEPS, START

for _name in ("p2pfl.cli", "numpy.ma", "tests.combinations.firewall"):
    import_module(_name)
_LEARNING = [f"p2pfl.learning.{_name}" for _name in ("trainers", "steps", "dp_sgd")]
for _package in map(import_module, ("p2pfl.node", "p2pfl.script", "p2pfl.gossip", *_LEARNING)):
    for _module in pkgutil.walk_packages(_package.__path__, f"{_package.__name__}."):
        if not _module.name.startswith(("p2pfl.script.callbacks.", "p2pfl.script.arrays.")):
            import_module(_module.name)
torch.optim.SGD([torch.zeros(1)]).step()  # The first optimizer imports much of torch.


def _send_bulk(links, peers, message, payload, send=Links.send_bulk):
    """Keep a copy of each vector that a member contributes, as its receivers see it."""
    if isinstance(message, Update) or (isinstance(message, Chunk) and message.part == Part.UPLOAD):
        with Path("uploads.jsonl").open("a") as uploads:
            uploads.write(json.dumps({"round": message.round, "payload": payload.hex(), "noise": _NOISE}) + "\n")
    send(links, peers, message, payload)


def _seed(*labels):
    return hashlib.sha256(repr((os.environ.get("COMBINATIONS_SEED", "0"), *labels)).encode()).digest()


def _seeded_noise(suite, seed, session, deviation):
    """Among so few members, some draws of member-level noise ruin the model, and are rightly warned of."""
    stream = partial(Gaussian, suite, _seed(Path.cwd().name, next(_SUMS)), bytes(len(session)), deviation)
    _NOISE[:] = stream().take(START.size) / deviation
    return stream()


_SUMS = count()
_NOISE = []
"""That of the last upload, in units of its deviation."""
Links.send_bulk = _send_bulk
vector_masking.Gaussian = _seeded_noise
# A job's id is part of its beacon. Without this, each run of a row would have other stars and groups.
plan.beacon_of = lambda _: _seed()
vector_layout.MIN_MATRIX = 2  # Otherwise the small model would have nothing to halve.
adam_moments.MIN_STEPS = MIN_STEPS
os.fsync = os.fstat
gc.set_threshold(20_000)

"""The imports of the process from which a trial's peers are forked. They need neither scikit-learn nor an optimizer."""

import atexit
import os
from importlib import import_module

from p2pfl.core.imports import without_collection

with without_collection():
    for _name in ("p2pfl.node.jobs.training.run", "p2pfl.node.libp2p.host", "p2pfl.cli", "p2pfl.trial.peers"):
        import_module(_name)

# The server writes nothing, and would hold a pipe of the command's output for seconds. Its forks drop this handler.
atexit.register(os._exit, 0)

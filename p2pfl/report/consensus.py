"""How far the peers' models are apart, at the end and round by round.

The consensus distance is the mean squared L2 distance of the models from their mean.
"""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from p2pfl.gossip.theory.consensus import consensus_distance
from p2pfl.report.baselines import spread_out
from p2pfl.report.peer_run import PeerRun

BLOCK = 1 << 16
"""The number of parameters that is compared at a time: 64 MiB in float64 for 128 peers."""
MAX_COPIES = 600
"""The most points of the consensus curve. A figure of 1200 pixels cannot show more."""


def final_models(peers: Sequence[PeerRun]) -> list[NDArray[np.float32]]:
    """Return the final models of the peers that finished; of all peers, if fewer than two did."""
    done = [peer.model for peer in peers if peer.model is not None and peer.outcome.kind == "done"]
    return done if len(done) > 1 else [peer.model for peer in peers if peer.model is not None]


def distance(vectors: Sequence[NDArray[np.float32]]) -> float:
    """Return the consensus distance of vectors, each float32 [parameters], a block of parameters at a time."""
    # The mean over peers of a sum over parameters: blocks of parameters add up.
    starts = range(0, len(vectors[0]), BLOCK)
    return sum(consensus_distance(np.stack([vector[start : start + BLOCK] for vector in vectors])) for start in starts)


def consensus_curve(peers: Sequence[PeerRun]) -> dict[int, float]:
    """Return the consensus distance by the number of rounds, wherever two peers or more have saved their model."""
    sizes = {peer.history.shape[1] for peer in peers}
    if len(sizes) > 1:  # Members with personal layers of different shapes have no distance.
        return {}
    models_after: dict[int, list[NDArray[np.float32]]] = {}
    for peer in peers:
        for number, model in enumerate(peer.history):
            models_after.setdefault(number * peer.home.config.history_every, []).append(model)
    comparable = sorted(rounds for rounds, models in models_after.items() if len(models) > 1)
    drawn = [comparable[position] for position in spread_out(len(comparable), MAX_COPIES)]
    return {rounds: distance(models_after[rounds]) for rounds in drawn}

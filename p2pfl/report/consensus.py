"""How far the peers' models are apart, at the end and round by round."""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from p2pfl.gossip.theory.consensus import consensus_distance
from p2pfl.report.baselines import spread_out
from p2pfl.report.run_folder import PeerRun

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
    """Return the consensus distance by the number of rounds, each over the peers that have that copy: two at least."""
    copies: dict[int, list[NDArray[np.float32]]] = {}
    for peer in peers:
        for number in range(len(peer.history)):
            copies.setdefault(number * peer.home.config.history_every, []).append(peer.history[number])
    shared = sorted(rounds for rounds, vectors in copies.items() if len(vectors) > 1)
    if len({peer.history.shape[1] for peer in peers}) > 1:  # members' heads have different sizes
        return {}
    return {shared[number]: distance(copies[shared[number]]) for number in spread_out(len(shared), MAX_COPIES)}

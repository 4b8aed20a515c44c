"""Stores a checkpoint as a training would."""

from p2pfl.core.ids import PeerId
from p2pfl.node.disk.checkpoints import Checkpoints
from p2pfl.node.disk.run_files import STATE_FOLDER

PERSONAL = {"algorithm": "partial-sharing", "options": {"personal": ["2"]}}


def keep_checkpoint(peer, checkpoint):
    folder, me = peer.home.run_path / STATE_FOLDER, PeerId(peer.started.peer)
    checkpoints = Checkpoints.open(folder, peer.plan.charter, me, checkpoint.base).checkpoints
    checkpoints.persist(checkpoint)
    checkpoints.close()

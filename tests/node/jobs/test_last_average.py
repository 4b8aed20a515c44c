"""What a peer stores for others is a released average: no own update, no personal tensor, and with its proof."""

import numpy as np
import pytest
from safetensors.numpy import load_file

from p2pfl.core.errors import RemoteError
from p2pfl.core.machine import StopRequested
from p2pfl.gossip.group.proven import verify_average
from p2pfl.node.disk.run_files import AVERAGE_FILE, PROOF_FILE
from p2pfl.node.jobs.training.last_average import save_average, shared_names, write_from_state, write_proven
from p2pfl.node.jobs.training.setup import Peer
from tests.node.jobs.checkpoints import PERSONAL, keep_checkpoint
from tests.node.jobs.peers import Peers, found
from tests.pump import GroupPump


def test_a_stopped_peer_stores_only_the_shared_part_of_its_last_average(tmp_path):
    homes = found(tmp_path, 3, "digits", {"training": {"rounds": 9, "local_steps": 2, **PERSONAL}})
    pump = Peers(homes)
    pump.start()
    pump.run(until=lambda: all(pump.round_of(place) == 2 for place in range(3)))
    pump.kill(2)  # so that the next updates enter no sum
    # A peer that is stopped before its advert keeps no update, because it repeats the round.
    pump.run(until=lambda: all(pump.nodes[place].machine.contribution is not None for place in (0, 1)))
    pump.run(until=lambda: all(pump.nodes[place].machine.session.took_part(place) for place in (0, 1)))
    for place in (0, 1):
        pump.feed(place, StopRequested())
    pump.run()
    for place in (0, 1):
        assert pump.nodes[place].checkpoints[-1].update is not None
        save_average(pump.prepared[place], pump.nodes[place].machine.last_average)
    first, second = (home.run_path / AVERAGE_FILE for home in homes[:2])
    stored, federation = first.read_bytes(), pump.prepared[0].federation
    assert stored == second.read_bytes()
    assert set(load_file(first)) == shared_names(federation.charter, federation.task.task) == {"0.weight", "0.bias"}

    proof = (homes[0].run_path / PROOF_FILE).read_bytes()
    assert write_proven(Peer.prepare(homes[2]), proof, tmp_path / "taken") == 2
    assert (tmp_path / "taken").read_bytes() == stored

    first.unlink()
    keep_checkpoint(pump.prepared[0], pump.nodes[0].checkpoints[-1])
    write_from_state(Peer.prepare(homes[0]))
    assert first.read_bytes() == stored


def test_a_liar_cannot_hand_over_the_far_average_that_it_has_caused(tmp_path):
    homes = found(tmp_path, 3, "digits", {"training": {"rounds": 9, "local_steps": 2}})
    pump = Peers(homes, lambda place, round, vector: vector.fill(9.0) if (place, round) == (2, 2) else None)
    pump.start()
    pump.run(until=lambda: pump.round_of(2) == 3)
    keep_checkpoint(pump.prepared[0], pump.nodes[0].checkpoints[1])
    proof = b"".join(bytes(each) for each in pump.nodes[2].machine.last_average.proof)
    with pytest.raises(RemoteError, match="norm bound"):
        write_proven(Peer.prepare(homes[0]), proof, tmp_path / "taken")


@pytest.mark.parametrize("change", [None, 64.0])
@pytest.mark.parametrize("rounds", [2, 3])
def test_a_proof_gives_the_average_and_nothing_else_does(change, rounds):
    pump = type("Masked", (GroupPump,), {"masked": True, "change_clip": change})(4, rounds=2)
    pump.start()
    pump.run(until=lambda: pump.round_of(0) == rounds)
    last, charter = pump.nodes[0].machine.last_average, (pump.plan(1), pump.keyring(1), pump.masks(1))
    content = b"".join(bytes(each) for each in last.proof)
    round, average = verify_average(*charter, content)
    assert round + 1 == last.rounds == rounds
    assert np.array_equal(average, last.vector)
    flipped = [
        content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :]
        for at in (10, len(last.proof[0]) - 1, len(content) - 1)
    ]
    for false in (b"", content[:50], content[:-1], content + b"0", *flipped):
        with pytest.raises(RemoteError):
            verify_average(*charter, false)

"""A peer is put together from a member's folder, with its weight and its own address record."""

from dataclasses import replace
from pathlib import Path

import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.node.disk.home import Home
from p2pfl.node.jobs.training.setup import Peer
from p2pfl.node.network.discovery import address_signer, verify_whereabouts
from p2pfl.trial.local_federation import create_federation
from tests.node.homes import TASK, make_folders


def test_only_a_peer_that_announces_other_addresses_than_the_charters_signs_a_record(tmp_path: Path) -> None:
    folders = make_folders(tmp_path / "federation")
    home = folders.homes["bee"]
    peer = Peer.prepare(home)
    assert address_signer(peer.federation.charter, peer.signer.identity, home.config.announce) is None
    elsewhere = ("/ip4/192.0.2.9/tcp/4009",)
    moved = Peer.prepare(replace_announce(home, elsewhere))
    sign = address_signer(moved.federation.charter, moved.signer.identity, moved.home.config.announce)
    assert sign is not None
    record = sign(17)
    verify_whereabouts(record)
    assert (record.member, record.sequence, record.addresses) == (moved.started.peer, 17, elsewhere)
    assert record.charter == folders.charter().hash()


def replace_announce(home: Home, addresses: tuple[str, ...]) -> Home:
    return replace(home, config=home.config.model_copy(update={"announce": addresses}))


def test_a_peer_counts_its_training_samples_and_does_not_start_with_too_many(tmp_path: Path) -> None:
    made = {}
    for most in (3, 8):
        terms = {"averaging": {"topology": "complete", "masks": "off", "weights": "samples", "samples_max": most}}
        (tmp_path / f"{most}").mkdir()
        (tmp_path / f"{most}" / "own.py").write_text(TASK.format(inputs=3).replace("Größe", "Own"))
        made[most] = create_federation(tmp_path / f"{most}", "own.py:Own", terms, [{}, {}], seed=0).homes[0]
    assert Peer.prepare(made[8]).weight == WEIGHT_ONE // 2
    with pytest.raises(InvalidConfig, match=r"^this peer trains on 4 samples, and .* is 3; agree on a charter"):
        Peer.prepare(made[3])

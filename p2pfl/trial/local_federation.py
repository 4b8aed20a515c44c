"""Sets up a federation on this machine for a demo: a folder for each member, and a charter that all have signed.

The *charter* is the members' agreement on a training, and a `Home` is one member's folder with its key and settings.
`launcher.py` then runs a peer in each folder.
"""

import math
import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pfl.core.charter import Charter
from p2pfl.core.config import PeerConfig
from p2pfl.core.table_terms import TableTerms
from p2pfl.crypto.charter.signing import sign_charter
from p2pfl.node.charter.membership import join_charter
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.disk.charter_file import CHARTER_FILE, save_charter
from p2pfl.node.disk.home import Home, create_home
from p2pfl.node.disk.inputs_file import with_inputs
from p2pfl.node.disk.run_files import HISTORY_BYTES, PEERS_FOLDER
from p2pfl.node.disk.seed_file import keep_seed


@dataclass(frozen=True)
class LocalFederation:
    """A federation of peers on this machine: a signed charter, a folder for each member, and notes for the user."""

    path: Path
    homes: tuple[Home, ...]
    notes: tuple[str, ...] = ()


def create_federation(
    path: Path,
    task: str,
    terms: Mapping[str, Any],
    data: Sequence[Mapping[str, Any]],
    seed: int,
    *,
    addresses: Sequence[tuple[str, str]] | None = None,
    table: TableTerms | None = None,
    salts: Sequence[bytes] | None = None,
    start: Path | None = None,
    keeps_history: bool = True,
    constant: Sequence[str] | None = None,
    names: Sequence[str] = (),
    inputs: str | None = None,
) -> LocalFederation:
    """Create the members' folders, and a charter that all members have joined and signed.

    Args:
        path: the run's folder.
        task: a built-in task, or `file.py:ClassName` with the path relative to `path`.
        terms: tables of the charter.
        data: the `[data]` table of each peer.
        seed: of the initial model, and with a peer's number of the order of its examples.
        addresses: for each peer the address on which it listens, and the one that it announces. Default: free ports.
        table: the columns of every peer's table, for a task that reads tables.
        salts: the members' contributions to the random beacon that draws groups. By default they follow from the
            members' new keys, so that each federation has other groups.
        start: a checkpoint with the initial weights.
        keeps_history: whether peers keep copies of their models, for plots of the consensus distance.
        constant: see `draft_charter`.
        names: of the members. Default: peer-0, peer-1 and so on.
        inputs: the hash of the list of inputs in `path`.

    Raises:
        InvalidConfig: the task or a setting cannot be used.
    """
    charter = draft_charter(path, "demo", task, terms, seed, table, data[0], start=start, constant=constant)
    if inputs is not None:
        charter = with_inputs(charter, inputs)
    history_every = _history_every(charter) if keeps_history else 0
    homes = []
    addresses = addresses or _free_addresses(len(data))
    for number, (settings, (listen, announce)) in enumerate(zip(data, addresses, strict=True)):
        config = PeerConfig(
            name=names[number] if names else f"peer-{number}",
            charter=f"../../{CHARTER_FILE}",
            run=".",
            listen=(listen,),
            announce=(announce,),
            seed=seed * len(data) + number,
            history_every=history_every,
            data=dict(settings),
        )
        home, _ = create_home(path / PEERS_FOLDER / config.name, config)
        homes.append(home)
    given = [None] * len(homes) if salts is None else salts
    for home, salt in zip(homes, given, strict=True):
        charter = join_charter(charter, home.member(charter, salt))
    for home, salt in zip(homes, given, strict=True):
        signer = home.signer(charter.security.suite)
        charter = sign_charter(charter, home.config.name, signer.identity, signer.sm2_key, salt)
    save_charter(path / CHARTER_FILE, charter)
    # A peer takes the seed 0 in its settings as a request for a secret one, unless a seed is stored. A demo is to be
    # repeatable, so store them all.
    for home in homes:
        keep_seed(home.run_path, home.config.seed, configured=0)
    return LocalFederation(path, tuple(homes))


def _history_every(charter: Charter) -> int:
    """Return the rounds between two saved copies of a peer's model, so that all fit into `HISTORY_BYTES`."""
    rounds = charter.rounds + charter.averaging.settle_rounds
    model_bytes = 4 * charter.model.parameters  # float32
    return max(1, math.ceil(model_bytes * rounds / HISTORY_BYTES))


def _free_addresses(count: int) -> list[tuple[str, str]]:
    places = [f"/ip4/127.0.0.1/tcp/{port}" for port in free_ports(count)]
    return list(zip(places, places, strict=True))


def free_ports(count: int) -> list[int]:
    """Return ports that are free at this moment."""
    sockets = [socket.socket() for _ in range(count)]
    try:
        for each in sockets:
            each.bind(("127.0.0.1", 0))
        return [each.getsockname()[1] for each in sockets]
    finally:
        for each in sockets:
            each.close()

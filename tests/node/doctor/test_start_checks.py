"""Whatever a peer refuses when it starts, the doctor has found before, in the same words."""

import socket
from collections.abc import Callable
from pathlib import Path

import pytest
import tomlkit

from p2pfl.core.errors import P2pflError
from p2pfl.node.disk.home import open_home
from p2pfl.node.disk.run_files import STATE_FOLDER
from p2pfl.node.doctor.examine import examine
from p2pfl.node.doctor.findings import Level
from p2pfl.node.jobs.training.run import run_peer
from p2pfl.node.jobs.training.setup import Peer
from p2pfl.trial.local_federation import free_ports
from tests.node.homes import Folders, make_folders


@pytest.fixture(scope="module")
def _made(tmp_path_factory: pytest.TempPathFactory) -> Folders:
    return make_folders(tmp_path_factory.mktemp("start") / "f", "quadratics", free_ports(1)[0])


def change(ant: Path, **values: object) -> None:
    """Write settings into a peer.toml."""
    file = ant / "peer.toml"
    document = tomlkit.parse(file.read_text())
    document.update(values)
    file.write_text(tomlkit.dumps(document))


def damage_state(ant: Path) -> None:
    state = ant / "run" / STATE_FOLDER
    state.mkdir(parents=True)
    (state / "round-3.checkpoint").write_bytes(b"nonsense")


REFUSED: dict[str, Callable[[Path, int], object]] = {
    "log": lambda ant, _: change(ant, logging={"level": "info", "file": "identity.pem/log"}),
    "metrics": lambda ant, taken: change(ant, metrics={"port": taken}),
    "state": lambda ant, _: damage_state(ant),
    "model": lambda ant, _: (ant.parent / "initial.safetensors").write_bytes(b"nonsense"),
    "device": lambda ant, _: change(ant, device="cuda:77"),
    "certificate": lambda ant, _: change(ant, certificate="none.pem"),
    "proxy": lambda ant, _: change(ant, proxy="ftp://proxy.example"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_the_doctor_finds_what_a_peer_refuses(_made: Folders, tmp_path: Path, case: str) -> None:
    ant = _made.copy_to(tmp_path / "f").homes["ant"].path
    with socket.create_server(("127.0.0.1", 0)) as server:
        REFUSED[case](ant, server.getsockname()[1])
        with pytest.raises(P2pflError) as refused:
            run_peer(Peer.prepare(open_home(ant)))
        report = examine(ant)
    found = [finding.what for finding in report.findings if finding.level is Level.FAIL and not finding.member]
    where_and_what = ": ".join(str(refused.value).partition("; ")[0].split(": ")[:2])
    assert any(what.startswith(where_and_what) for what in found), found

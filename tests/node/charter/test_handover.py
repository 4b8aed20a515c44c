"""Members who change to the next charter together also begin together."""

from pathlib import Path

import pytest
import trio

from p2pfl.node.charter.draft_exchange import DIAL_SECONDS, ignore_lane, ignore_refusal, transport_under
from p2pfl.node.charter.draft_server import DraftServer
from p2pfl.node.charter.protocol import PROTOCOL, fetch_start
from p2pfl.node.disk.start_file import Start
from p2pfl.node.jobs.training import start_model as handover
from p2pfl.trial.local_federation import free_ports
from tests.node.homes import make_folders


def test_who_has_all_answers_stays_until_the_others_have_asked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folders = make_folders(tmp_path / "f", "quadratics", free_ports(1)[0])
    ant, bee, _ = folders.homes.values()
    charter, peer, settled = folders.charter(), ant.identity().peer_id, trio.Event()

    def take(*_: object) -> None:
        settled.set()

    monkeypatch.setattr(handover, "LINGER", 600.0)
    monkeypatch.setattr(handover._Handover, "_write_start", take)

    async def main() -> None:
        transport = transport_under(bee, charter, bee.identity())
        async with transport.run(bee.config.listen, ignore_lane, ignore_refusal), trio.open_nursery() as nursery:
            transport.set_stream_handler(PROTOCOL, DraftServer(None).serve)
            nursery.start_soon(handover._Handover(ant, charter, ant.identity(), {"ant", "bee"}, (), print).agree)
            await settled.wait()
            await transport.connect(peer, ant.config.listen, DIAL_SECONDS)
            assert await fetch_start(await transport.open_stream(peer, PROTOCOL)) == Start()

    trio.run(main)

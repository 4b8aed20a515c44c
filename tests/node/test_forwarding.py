"""An upload that third members forward, over real libp2p on the loopback interface."""

import os

import numpy as np
import pytest
import trio

from p2pfl.core.ids import Seconds
from p2pfl.core.machine import BulkReceived, Effect, Input, SendBulk, Vector
from p2pfl.core.trace import Event, PeerFinished, Refused, RoundEnded
from p2pfl.core.wire import Chunk, Part
from p2pfl.crypto.keyring import Keyring, Signer
from p2pfl.crypto.suite import suite
from p2pfl.gossip.group.machine import GroupMachine
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.node.driver import Driver, Hooks
from p2pfl.node.libp2p.host import Libp2pTransport
from p2pfl.node.libp2p.host_factory import ChannelTerms
from p2pfl.trial.local_federation import free_ports
from tests.memory import run_trio
from tests.node.drivers import AddOne, nowhere
from tests.pump import charter_for, identities

MEMBERS, ROUNDS, UPLOADER, AGGREGATOR = 4, 2, 1, 3
SIZE = 80_000
"""Values of the model: each chunk is longer than a record of the encrypted channel."""


@pytest.mark.long_except("masked")
@pytest.mark.parametrize("masked", [True, False], ids=["masked", "plain"])
def test_third_members_forward_an_upload_that_is_withheld_from_its_aggregator(masked: bool) -> None:
    made = charter_for(MEMBERS, SIZE, topology="groups", rounds=ROUNDS, start=20.0)
    terms = {"group_size": MEMBERS, "colluders": 1, "masks": "on" if masked else "off"}
    charter = made.model_copy(update={"averaging": made.averaging.model_copy(update=terms)})
    roster, initial = charter.roster(), np.random.default_rng(5).standard_normal(SIZE).astype(np.float32)
    addresses = {peer: (f"/ip4/127.0.0.1/tcp/{port}",) for peer, port in zip(roster, free_ports(MEMBERS), strict=True)}
    events: list[list[Event]] = [[] for _ in roster]
    adopted: list[list[Vector]] = [[] for _ in roster]
    copies = set[tuple[int, int, int | None]]()

    def is_withheld(effect: Effect) -> bool:
        is_meant = isinstance(effect, SendBulk) and effect.peers == (roster[AGGREGATOR],)
        return is_meant and effect.message.part is Part.UPLOAD

    class Withholding(GroupMachine):
        def handle(self, input: Input, now: Seconds) -> list[Effect]:
            return [effect for effect in super().handle(input, now) if not is_withheld(effect)]

    class Watched(GroupMachine):
        def handle(self, input: Input, now: Seconds) -> list[Effect]:
            chunk = input.message if isinstance(input, BulkReceived) else None
            if isinstance(chunk, Chunk) and chunk.part is Part.FORWARDED:
                copies.add((chunk.round, chunk.chunk, chunk.uploader))
            return super().handle(input, now)

    async def run_one(place: int) -> None:
        identity, peer = identities(MEMBERS)[place], roster[place]
        kind = {UPLOADER: Withholding, AGGREGATOR: Watched}.get(place, GroupMachine)
        masks = MaskTerms(suite("aes"), 32, 64.0, os.urandom) if masked else None
        machine = kind(GroupPlan.for_peer(charter, peer), Keyring(Signer(identity), charter), initial, None, masks)
        transport = Libp2pTransport(identity.seed(), roster, ChannelTerms("aes", charter.hash()))
        others = {other: addresses[other] for other in roster if other != peer}
        hooks = Hooks(events[place].append, lambda _, vector, __: adopted[place].append(vector.copy()), nowhere)
        await Driver(machine, transport, others, charter.hash(), AddOne(), hooks).run(addresses[peer])

    async def run() -> None:
        async with trio.open_nursery() as nursery:
            for place in range(MEMBERS):
                nursery.start_soon(run_one, place)

    run_trio(run)
    assert copies >= {(round, AGGREGATOR, UPLOADER) for round in range(ROUNDS)}
    for told, models in zip(events, adopted, strict=True):
        records = [event for event in told if isinstance(event, RoundEnded)]
        assert len(records) >= ROUNDS
        assert {(record.outcome, len(record.heard)) for record in records} == {("full", MEMBERS - 1)}
        assert not [event for event in told if isinstance(event, Refused)]
        assert isinstance(told[-1], PeerFinished)
        assert told[-1].agreed
        np.testing.assert_allclose(models[-1], initial + ROUNDS, rtol=0, atol=1e-5)

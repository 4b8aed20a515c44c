"""Lanes of jobs between two stream routers, over real connections in one process."""

from contextlib import asynccontextmanager

import pytest
import trio

from p2pfl.core.errors import StreamReset, Unreachable
from p2pfl.core.ids import Seconds
from p2pfl.node.consortium.job_transport import JobTransport
from p2pfl.node.consortium.stream_router import StreamRouter
from p2pfl.node.libp2p.circuits import Needs
from p2pfl.node.libp2p.frames import INITIAL_WINDOW
from p2pfl.node.libp2p.host import Libp2pTransport
from p2pfl.node.libp2p.limits import Limits
from p2pfl.node.network.site import Site
from p2pfl.node.network.transport import LaneKind
from tests.trio_tools import trio_test


def job_of(banks, name, *members):
    charter = banks["bank-a"].file.charter
    return charter.model_copy(update={"name": name, "members": tuple(map(charter.member, members))})


@asynccontextmanager
async def standing(banks, name):
    file, router = banks[name].file, StreamRouter()
    file.create()
    seed = file.home.identity().seed()
    transport = Libp2pTransport.under(file.charter, seed, Site(), relay=False, needs=Needs(), is_shared=True)
    async with transport.run(file.home.config.listen, None, lambda *_: None), trio.open_nursery() as nursery:
        router.connect(transport)
        await nursery.start(router.serve, file.home)
        yield router, transport
        nursery.cancel_scope.cancel()


@trio_test
async def test_each_job_has_its_own_lanes_and_a_wide_window(banks):
    jobs = [job_of(banks, name, "bank-a", "bank-b") for name in ("one", "two", "three")]
    other, data = jobs[0].member("bank-b"), bytes(range(256)) * 8192
    sent, arrived = trio.open_memory_channel(10)

    async def read(_, lane):
        view = memoryview(bytearray(len(data)))
        while await lane.read_into(view):
            await sent.send(view == data)
        await sent.send("ended")

    async with standing(banks, "bank-a") as (here, _), standing(banks, "bank-b") as (there, connections):
        for job in jobs:
            here.add(job)
            there.add(job)
        one, two, three = (JobTransport(banks["bank-a"].file.home, job) for job in jobs)
        readers = [JobTransport(banks["bank-b"].file.home, job).run((), read, None) for job in jobs[:2]]
        async with readers[0], readers[1]:
            await one.connect(other.peer_id, other.addresses, Seconds(10))
            lanes = [await each.open(other.peer_id, LaneKind.BULK) for each in (one, two)]
            for lane in lanes:
                await lane.write(data)
                assert await arrived.receive() is True
            windows = [each._raw.window.size for streams in connections._incoming._streams.values() for each in streams]
            assert windows == [Limits().share] * 2 != [INITIAL_WINDOW] * 2
            await one.disconnect(other.peer_id)
            assert await arrived.receive() == "ended"
            with pytest.raises(StreamReset):
                await lanes[0].write(data)
            await lanes[1].write(data)
            await lanes[1].close()
            assert [await arrived.receive(), await arrived.receive()] == [True, "ended"]
            with pytest.raises(Unreachable, match="does not run this job"):
                await three.open(other.peer_id, LaneKind.BULK)


@trio_test
async def test_a_member_outside_a_job_gets_no_lane_of_it(banks):
    job, opened = job_of(banks, "one", "bank-b", "bank-c"), []
    other = job.member("bank-b")

    async def read(_, lane):
        opened.append(lane.peer)

    async with standing(banks, "bank-a") as (_, outsider), standing(banks, "bank-b") as (there, _):
        there.add(job)
        async with JobTransport(banks["bank-b"].file.home, job).run((), read, None):
            await outsider.connect(other.peer_id, other.addresses, Seconds(10))
            with pytest.raises((StreamReset, Unreachable)):
                stream = await outsider.open_stream(other.peer_id, f"/p2pfl/job/{job.hash().hex()}/control")
                await stream.read_into(memoryview(bytearray(1)))
    assert not opened


@trio_test
async def test_a_job_asks_the_standing_peer_for_paths_and_may_stop_waiting(banks):
    job = job_of(banks, "one", "bank-a", "bank-b")
    other, rerouted = job.member("bank-b").peer_id, []
    waiting, ended = trio.CancelScope(), trio.Event()

    async def reroute(peer):
        rerouted.append(peer)

    async def await_path(_):
        try:
            waiting.cancel()
            await trio.sleep_forever()
        finally:
            ended.set()

    async with standing(banks, "bank-a") as (router, connections):
        router.add(job)
        connections.reroute, connections.await_path = reroute, await_path
        transport = JobTransport(banks["bank-a"].file.home, job)
        for peer in (other, "not in this job"):
            await transport.reroute(peer)
        assert rerouted == [other]
        with waiting:
            await transport.await_path(other)
        await ended.wait()

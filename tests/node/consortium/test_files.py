"""A job's files and results resume after a break, and people can watch them arrive."""

import json
import shutil
import socket
import time
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock

import numpy as np
import pytest
import trio
import trio.testing

from p2pfl import save_model
from p2pfl.core.errors import StreamReset
from p2pfl.node.consortium import client, files, neighbors
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.peer_state import SERVE_LOCK, PeerState, write_peer_state
from p2pfl.node.consortium.socket_lane import SocketLane
from p2pfl.node.disk.store import exclusive
from p2pfl.node.disk.tensor_file import tensors_digest
from p2pfl.node.network import transfers
from p2pfl.node.network.file_transfer import PIECE_BYTES, Parts
from tests.trio_tools import trio_test
from tests.web.browser import Browser


class BreakingStream(SocketLane):
    """Breaks once it has delivered so many `pieces` of a file."""

    pieces = 0

    def widen(self):
        pass

    async def read_into(self, view):
        self.pieces -= len(view) == PIECE_BYTES
        if self.pieces < 0:
            raise StreamReset("cut")
        return await super().read_into(view)


class Download:
    """bank-b lacks a file of a proposal, which the two others have."""

    def __init__(self, banks, start):
        self.banks = banks
        self.job = banks["bank-a"].propose(task="script", start=str(start), tell=print)
        banks.carry()
        model = self.job.terms().charter.model.file
        self.paths = {name: JobFolder.of(banks[name].file.home, self.job.id).files / model for name in banks.folders}
        self.path = self.paths["bank-b"]
        self.content = self.path.read_bytes()
        self.path.unlink()
        self.file = banks["bank-b"].file
        self.names = {member.peer_id: member.name for member in self.file.charter.members}
        self.neighbors = neighbors.Neighbors(self.file, print)

    async def attempt(self, pieces=99, linked=("bank-a", "bank-c")):
        """Try once, and return who was asked."""
        asked = []

        async def serve(name, stream):
            with stream.socket, suppress(StreamReset):
                await files.serve_file(self.banks[name].file, files.FileMeters(), stream)

        async def open_stream(peer, _):
            near, far = map(BreakingStream, trio.socket.socketpair(socket.AF_UNIX))
            near.pieces = pieces
            far.peer = self.file.charter.member("bank-b").peer_id
            asked.append(self.names[peer])
            nursery.start_soon(serve, self.names[peer], far)
            return near

        self.neighbors._links = SimpleNamespace(
            transport=SimpleNamespace(open_stream=open_stream, reroute=AsyncMock()),
            exchange=SimpleNamespace(linked=set(linked)),
        )
        async with trio.open_nursery() as nursery:
            await self.fetch()
        return asked

    async def fetch(self):
        await self.neighbors.fetch_files(self.file.ledger.job(self.job.id))

    def is_complete(self):
        return self.path.read_bytes() == self.content and not list(self.path.parent.glob(".*"))


@pytest.fixture
def download(banks, tmp_path):
    save_model({"w": np.random.default_rng(0).random(5 * PIECE_BYTES // 4, np.float32)}, tmp_path / "start.safetensors")
    return Download(banks, tmp_path / "start.safetensors")


@trio_test
async def test_a_file_resumes_from_the_same_member_also_after_a_restart(download):
    assert await download.attempt(2) == ["bank-a"]
    assert await download.attempt(linked=["bank-c"]) == [], "bank-a may be dialing again"
    download.neighbors = neighbors.Neighbors(download.file, print)
    assert await download.attempt(3) == ["bank-a"]
    assert download.is_complete()


@trio_test
async def test_another_member_takes_over_from_one_that_stays_away(download, monkeypatch):
    await download.attempt(2)
    monkeypatch.setattr(neighbors, "RESUME_SECONDS", 0)
    assert await download.attempt(linked=["bank-c"]) == ["bank-c"]
    assert download.is_complete()


@trio_test
async def test_a_member_that_trickles_loses_its_precedence(download, monkeypatch):
    await download.attempt(1)
    monkeypatch.setattr(neighbors, "time", SimpleNamespace(time=time.time, monotonic=lambda: time.monotonic() + 100))
    assert await download.attempt() == ["bank-c"]
    assert download.is_complete()


def test_a_stream_that_trickles_is_ended(download, monkeypatch):
    asked = []

    async def trickle(_transport, peer, *_, **__):
        asked.append(download.names[peer])
        await trio.sleep(3600)

    monkeypatch.setattr(files, "fetch_file", trickle)
    clock = trio.testing.MockClock(autojump_threshold=0)
    trio.run(download.attempt, clock=clock)
    assert asked == ["bank-a", "bank-c"]
    assert clock.current_time() < 200
    assert download.neighbors._links.transport.reroute.await_count == 2, "a forwarder may be the cause"


@pytest.mark.parametrize("copies", [1, 0, 2], ids=["right", "shorter", "longer"])
@trio_test
async def test_a_wrong_part_is_deleted(download, copies):
    download.paths["bank-a"].write_bytes(bytes(len(download.content)))
    await download.attempt(2)
    download.paths["bank-a"].write_bytes(download.content * copies)
    await download.attempt(linked=["bank-a"])
    assert [path.name for path in download.path.parent.iterdir()] == ["terms.json"]


def test_a_missed_result_is_bounded_and_resumes(download):
    banks, job = download.banks, download.job
    trio.run(download.attempt)
    for name in ("bank-b", "bank-c"):
        banks[name].job(job.id).approve(tell=print)
    banks.carry()
    for name in ("bank-a", *banks.folders, "bank-a", "bank-c"):  # It starts, all sign, and two end.
        banks.step(name, job)
    average = job.finished().folder / "run" / "average.safetensors"
    average.parent.mkdir()
    average.write_bytes(download.content)
    own = banks["bank-b"].job(job.id).in_force()
    download.path = own.folder / "run" / average.name
    download.fetch = partial(download.neighbors.fetch_result, own, tensors_digest(average), ("bank-a", "bank-c"))
    average.write_bytes(download.content * 3)
    trio.run(download.attempt, 2)
    assert not list(download.path.parent.glob(".*.part"))
    average.write_bytes(download.content)
    for pieces in (2, 3):
        assert trio.run(download.attempt, pieces) == ["bank-a"]
    assert download.is_complete()


def test_many_sources_leave_at_most_two_parts(tmp_path):
    parts = Parts(tmp_path / ("[x]" * 80))
    for size in (9, 1, 2, 3, 0):
        parts.of(str(size)).write_bytes(bytes(size))
        parts.prune()
    assert parts.size("9") == 9
    assert len(list(tmp_path.iterdir())) <= 2


def test_a_part_is_cleaned_with_its_job(download, p2pfl):
    trio.run(download.attempt, 2)
    download.banks["bank-b"].job(download.job.id).refuse()
    p2pfl("clean", download.file.home.path, download.job.id[:8], "--yes")
    assert not list(download.path.parent.glob(".*"))


def test_a_transfer_shows_everywhere_and_an_approval_waits_for_it(download, p2pfl, monkeypatch):
    async def begin():
        await download.attempt(2)
        later = trio.current_time() + transfers.QUIET_SECONDS
        with monkeypatch.context() as patch:
            patch.setattr(trio, "current_time", lambda: later)
            return download.neighbors.meters.read(download.names, [download.job.id])

    folder, job = download.file.home.path, download.job.id
    line = "files from bank-a: 524 kB of 1.3 MB at "
    with exclusive(download.file.folder, "held", SERVE_LOCK):
        write_peer_state(download.file, PeerState(transfers=trio.run(begin)))
        assert line in p2pfl("jobs", folder)
        assert line in p2pfl("status", folder)
        details = p2pfl("jobs", folder, job)
        assert line in details
        assert "bank-b  is still receiving its files" in details
        assert json.loads(p2pfl("jobs", folder, job, "--json"))["transfers"][0]["done"] == 2 * PIECE_BYTES
        page = Browser(folder).enter()
        assert line in page.ask(f"en/jobs/{job}").text
        assert "524 kB / 1.3 MB" in page.ask(f"zh/jobs/{job}").text

        clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)

        def sleep(_):
            clock.now += client.ARRIVAL_SECONDS / 2
            if clock.now > 3 * client.ARRIVAL_SECONDS:
                shutil.copy(download.paths["bank-a"], download.path)

        clock.sleep = sleep
        monkeypatch.setattr(client, "time", clock)
        assert line in p2pfl("approve", folder, job, "--yes")
    assert line not in p2pfl("jobs", folder), "the peer has ended"

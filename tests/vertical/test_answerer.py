"""What a partner gives in one exchange is bounded by the look-ups that it has counted."""

from contextlib import suppress
from types import SimpleNamespace

import numpy as np
import pytest
import trio
import trio.testing

from p2pfl.core.errors import TransportError
from p2pfl.crypto.suite import suite
from p2pfl.vertical.crypto.matching import Key
from p2pfl.vertical.crypto.tag_table import table_cells
from p2pfl.vertical.inference.scoring import ScoringTable
from p2pfl.vertical.job.answerer import Answerer, lookups_today
from p2pfl.vertical.job.lookups import Data, Fetch, Open, Ready, receive, send
from p2pfl.vertical.job.stored_table import StoredTable
from p2pfl.vertical.models import Part
from tests.trio_tools import trio_test
from tests.vertical.trained_pair import Pipe

RUN = bytes([1] * 32)
TABLE = ScoringTable(bytes(32), bytes(48), np.empty(0), np.empty(0), np.zeros((table_cells(0), 1), np.uint64))
POINT = Key(suite("aes"), TABLE.salt, bytes(range(48))).blind([b"C1"])


@pytest.fixture
def answerer(tmp_path, monkeypatch):
    charter = SimpleNamespace(
        vertical=SimpleNamespace(holder="bank", lookups=10),
        security=SimpleNamespace(suite="aes"),
        members=[SimpleNamespace(name="bank", peer_id="bank")],
    )
    monkeypatch.setattr(StoredTable, "current", lambda _: TABLE)
    part = Part(run=RUN.hex(), id=("id",), columns={})
    return Answerer(SimpleNamespace(charter=charter, folder=tmp_path), part, tmp_path)


async def sizes_of_answers(answerer, people, messages):
    """Announce so many people, send the messages, and return the bytes of each answer."""
    near, far = trio.testing.memory_stream_pair()
    stream = Pipe(near, "shop")
    for message in (Open(RUN, people), *messages):
        await send(stream, message)
    await near.send_eof()
    async with far:
        await answerer(Pipe(far, "bank"))
    await receive(stream, Ready)
    sizes = []
    with suppress(TransportError):
        while True:
            sizes.append(len((await receive(stream, Data)).data))
    return sizes


@trio_test
async def test_the_table_is_sent_once_in_an_exchange(answerer):
    assert await sizes_of_answers(answerer, 1, [Fetch(), Data(POINT)]) == [TABLE.cells.nbytes, len(POINT)]
    assert await sizes_of_answers(answerer, 1, [Fetch(), Fetch(), Data(POINT)]) == [TABLE.cells.nbytes]


@trio_test
async def test_no_more_points_are_evaluated_than_were_counted(answerer, tmp_path):
    assert await sizes_of_answers(answerer, 2, [Data(POINT), Data(POINT * 2)]) == [len(POINT)]
    assert lookups_today(tmp_path) == 2

"""Lets a member that has missed the end of a training fetch the final model from the others.

An average is accepted only if more members name it than may collude.
"""

from collections.abc import Callable
from contextlib import suppress

import trio

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig, RemoteError, TransportError
from p2pfl.core.ids import PeerId
from p2pfl.core.trace import Note, PeerFinished
from p2pfl.crypto.identity import Identity
from p2pfl.node.charter.averages import Averages
from p2pfl.node.charter.draft_exchange import RETRY, ignore_lane, ignore_refusal, transport_under
from p2pfl.node.charter.draft_server import DraftServer
from p2pfl.node.charter.protocol import PROTOCOL, fetch_file, fetch_result
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.run_files import AVERAGE_FILE, CARRIED_FILE, FETCHED, FINISHED_FILE, MODEL_FILE
from p2pfl.node.disk.start_file import Start, write_over
from p2pfl.node.disk.store import make_folder, write_atomic
from p2pfl.node.disk.tracefile import TRACE_FILE, TraceWriter
from p2pfl.node.jobs.training.average_fetcher import NO_AVERAGE, PROOF_BYTES, named_by_enough, stream_to
from p2pfl.node.monitoring.status_file import STATUS_FILE

RECEIVED_FILE = "received.safetensors"


async def offer_result(
    home: Home, charter: Charter, identity: Identity, wait: float, tell: Callable[[str], None]
) -> None:
    """Answer members who ask for the result, for `wait` seconds. `tell` gets a line for each download."""
    transport = transport_under(home, charter, identity, is_visit=False)
    server = DraftServer(None, Averages(home, charter), charter)
    reported: set[PeerId] = set()
    async with transport.run(home.config.listen, ignore_lane, ignore_refusal), trio.open_nursery() as nursery:
        transport.set_stream_handler(PROTOCOL, server.serve)
        nursery.start_soon(transport.keep_reachable, home.config.announce)
        nursery.cancel_scope.deadline = trio.current_time() + wait
        while True:
            await trio.sleep(RETRY)
            for member in charter.members:
                if member.peer_id in server.were_sent - reported:
                    reported.add(PeerId(member.peer_id))
                    tell(f"{member.name} has fetched the model")


async def take_result(home: Home, charter: Charter, identity: Identity, wait: float) -> tuple[Start, list[str]]:
    """Ask the others for up to `wait` seconds, and save the result as this member's model.

    Returns:
        The result, and the names of the members that report it. If none was received, `NO_AVERAGE`, and the names of
        those that report any average.

    Raises:
        P2pflError: a file cannot be written, or the network cannot be used at all.
    """
    fetcher = _Fetcher(home, charter, identity)
    result = await fetcher.fetch(wait)
    reports = {fetcher.others[peer].name: start for peer, start in fetcher.answers.items()}
    if result is None:
        return NO_AVERAGE, sorted(name for name, start in reports.items() if start != NO_AVERAGE)
    names = sorted(name for name, start in reports.items() if start == result)
    _finish_run(home, charter, result.rounds, names)
    return result, names


class _Fetcher:
    """Asks the other members for their last average, and downloads the one that enough of them report.

    Attributes:
        others: all members but this one.
        answers: the average that each has reported so far.
    """

    def __init__(self, home: Home, charter: Charter, identity: Identity) -> None:
        self.others = {PeerId(each.peer_id): each for each in charter.members if each.peer_id != identity.peer_id}
        self.answers: dict[PeerId, Start] = {}
        self._charter = charter
        self._transport = transport_under(home, charter, identity)
        self._run_path = home.run_path
        self._initial_model = home.charter_path.parent / charter.model.file

    async def fetch(self, wait: float) -> Start | None:
        """Download the result into `RECEIVED_FILE`, and return it; None if that has not succeeded in `wait` seconds."""
        until = trio.current_time() + wait
        make_folder(self._run_path)
        async with self._transport.run((), ignore_lane, ignore_refusal):  # It only dials, and listens nowhere.
            while True:
                async with trio.open_nursery() as nursery:
                    for peer in self.others:
                        nursery.start_soon(self._ask, peer)
                chosen = named_by_enough(self._charter, NO_AVERAGE, self.answers)
                if chosen != NO_AVERAGE and await self._download(chosen):
                    return chosen
                if trio.current_time() >= until:
                    return None
                await trio.sleep(RETRY)

    async def _ask(self, peer: PeerId) -> None:
        with suppress(RemoteError, TransportError):  # That member may be offline.
            async with stream_to(self._transport, self.others[peer]) as stream:
                self.answers[peer] = await fetch_result(stream)

    async def _download(self, chosen: Start) -> bool:
        """Fetch an average from one of the members that report it; return whether one has sent it."""
        max_bytes = self._initial_model.stat().st_size + PROOF_BYTES
        sources = [peer for peer, start in self.answers.items() if start == chosen]
        for peer in sources:
            with suppress(RemoteError, TransportError, InvalidConfig):  # Then try the next one.
                async with stream_to(self._transport, self.others[peer]) as stream:
                    await fetch_file(stream, AVERAGE_FILE, self._run_path / RECEIVED_FILE, chosen.sha256, max_bytes)
                return True
        return False


def _finish_run(home: Home, charter: Charter, rounds: int, names: list[str]) -> None:
    """Leave the run folder as if this peer had finished the training with the average in `RECEIVED_FILE`.

    `names` are the members that reported that average, for a note in the trace.
    """
    run = home.run_path
    initial = home.charter_path.parent / charter.model.file
    # The tensors that are never averaged come from this member's latest model.
    latest_model = next(path for path in (run / MODEL_FILE, run / CARRIED_FILE, initial) if path.exists())
    about = {"charter": charter.hash().hex(), "member": home.config.name, "rounds": str(rounds)}
    write_over(latest_model, run / RECEIVED_FILE, run / MODEL_FILE, about)
    (run / RECEIVED_FILE).replace(run / AVERAGE_FILE)
    trace = TraceWriter(run / TRACE_FILE, traffic=lambda: (0, 0), max_bytes=home.config.logging.trace_bytes)
    trace.write(Note(f"fetched the result that {', '.join(names)} name"))
    trace.write(PeerFinished("done", rounds, agreed=True, reason=FETCHED))
    trace.close()
    (run / STATUS_FILE).unlink(missing_ok=True)  # A peer that came too late for the training may have left one.
    write_atomic(run / FINISHED_FILE, f"{about['charter']}\n".encode())

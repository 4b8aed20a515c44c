"""The background services of a member's peer, which both `p2pfl peer` and `p2pfl serve` run."""

import time
from collections.abc import Callable, Collection, Sequence

import trio

from p2pfl.core.charter import BaseCharter
from p2pfl.core.ids import PeerId
from p2pfl.core.wire import SPOKEN
from p2pfl.crypto.keyring import Signer
from p2pfl.node.disk.home import Home
from p2pfl.node.monitoring import reach
from p2pfl.node.monitoring.doctor_messages import RELEASE, MemberInfo
from p2pfl.node.monitoring.doctor_protocol import PROTOCOL, DoctorServer
from p2pfl.node.monitoring.paths import keep_paths
from p2pfl.node.network.transport import PeerTransport


class PeerServices:
    """Answers other members' `p2pfl doctor`, keeps the peer reachable, and takes part in changes of the charter.

    Args:
        home: the member's folder and settings.
        charter: the terms that all members have signed, under which the peer runs.
        signer: the member's keys.
        transport: the peer's connections.
        sought: the members with whom the peer keeps a connection.
        stop: lets the peer leave at the end of its round, once the charter's next version is in force.
        note: writes a line into the trace.

    Attributes:
        watcher: handles changes of the charter. It tells the caller whether the peer was stopped for one.
    """

    def __init__(
        self,
        home: Home,
        charter: BaseCharter,
        signer: Signer,
        transport: PeerTransport,
        sought: Collection[PeerId],
        stop: Callable[[], None],
        note: Callable[[str], None],
    ) -> None:
        from p2pfl.node.charter.change_watcher import NextCharterWatcher  # noqa: PLC0415 - a job's process needs no libp2p

        self._home = home
        self._charter = charter
        self._charter_hash = charter.hash()
        self._transport = transport
        self._reach = reach.Reach(transport, charter.roster())
        self._note = note
        others = (member for member in charter.members if member.peer_id != signer.identity.peer_id)
        self._addresses = {PeerId(member.peer_id): member.addresses for member in others}
        self.watcher = NextCharterWatcher(home, charter, signer, transport, sought, stop, note)

    def start(self, nursery: trio.Nursery, bound: Sequence[str], hint: Callable[[PeerId, str], None]) -> None:
        """Start the services, once the transport listens at the addresses `bound`.

        `hint` is called with a member and its address whenever mDNS finds one on the local network, or a draft has one.
        """
        doctor = DoctorServer(self._info, self._addresses, self._transport.probe)
        self._transport.set_stream_handler(PROTOCOL, doctor.serve)
        self._transport.set_stream_handler(reach.PROTOCOL, self._reach.serve)
        nursery.start_soon(self._transport.keep_reachable, self._home.config.announce)
        nursery.start_soon(self.watcher.keep, hint)
        nursery.start_soon(keep_paths, self._home.path, self._charter, self._transport)
        if self._home.config.mdns:
            nursery.start_soon(self._meet_on_lan, bound, hint)

    def _info(self) -> MemberInfo:
        return MemberInfo(RELEASE, SPOKEN, time.time(), self._charter_hash, serves="peer")

    async def _meet_on_lan(self, bound: Sequence[str], hint: Callable[[PeerId, str], None]) -> None:
        from p2pfl.node.network.lan import meet_on_lan  # noqa: PLC0415 - most peers never need zeroconf

        try:
            await meet_on_lan(self._transport.identity, self._addresses, bound, hint)
        except OSError as error:
            self._note(f"mdns: cannot search the local network: {error}; only known addresses are used")

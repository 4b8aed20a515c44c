"""Knows where members can be reached: at addresses from the charter, from signed records, and from the local network.

A member that moves signs a record of its new addresses and sends it to its neighbors, who pass it on. So it has to
reach only one member to be found by all. The newest valid record counts. Addresses from the local network could come
from anybody, so they are tried last. In any case the handshake proves who answers.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence

from p2pfl.core.canonical import canonical
from p2pfl.core.charter import BaseCharter
from p2pfl.core.errors import BadSignature, NotAMember, WrongCharter
from p2pfl.core.ids import PeerId, Round, Seconds
from p2pfl.core.wire import MAX_ADDRESSES, Whereabouts
from p2pfl.crypto.identity import Identity, verify_signature

DOMAIN = "p2pfl/whereabouts/1"
MAX_HINTS = 4
"""Most addresses from the local network and from drafts that are tried for one member."""
MIN_INTERVAL = Seconds(5.0)
"""Shortest time between two new records of a member. Earlier ones are dropped, so that one member cannot flood all."""
MAX_TOLD = 64
"""Most records that are sent on a new link: a quarter of its queue."""


def sign_whereabouts(identity: Identity, charter: bytes, sequence: int, addresses: Sequence[str]) -> Whereabouts:
    """Return a signed record of a member's current addresses.

    Args:
        identity: the member's key.
        charter: the charter's hash.
        sequence: higher than in any earlier record of the member, such as the seconds since 1970.
        addresses: multiaddresses, at most `MAX_ADDRESSES`.
    """
    current = tuple(addresses[:MAX_ADDRESSES])
    signature = identity.sign(DOMAIN, _signed(charter, sequence, current))
    return Whereabouts(charter, Round(0), identity.peer_id, sequence, current, signature)


def address_signer(
    charter: BaseCharter, identity: Identity, announce: Sequence[str]
) -> Callable[[int], Whereabouts] | None:
    """Return a function that signs a member's current addresses, given the record's sequence number.

    Returns None if the charter has these addresses already.
    """
    member = next((each for each in charter.members if each.peer_id == identity.peer_id), None)
    if not announce or member is None or set(announce) == set(member.addresses):
        return None
    return lambda sequence: sign_whereabouts(identity, charter.hash(), sequence, announce)


def verify_whereabouts(record: Whereabouts) -> None:
    """Check that a record was signed by the member it is about.

    Raises:
        BadSignature: the signature is not that member's.
    """
    signed = _signed(record.charter, record.sequence, record.addresses)
    verify_signature(PeerId(record.member), DOMAIN, signed, record.signature)


def _signed(charter: bytes, sequence: int, addresses: Sequence[str]) -> bytes:
    return canonical([charter, sequence, list(addresses)])


class Directory:
    """The addresses of the other members: those in the charter, and newer ones.

    Args:
        me: this peer.
        charter: the charter's hash.
        addresses: the addresses of each other member in the charter.
        sign: signs this peer's addresses, given a sequence number; None if the charter has them.
        sequence: the sequence number of the first such record.
    """

    def __init__(
        self,
        me: PeerId,
        charter: bytes,
        addresses: Mapping[PeerId, Sequence[str]],
        sign: Callable[[int], Whereabouts] | None = None,
        sequence: int = 1,
    ) -> None:
        self._me = me
        self._charter = charter
        self._in_charter = addresses
        self._sign = sign
        self._records: dict[PeerId, Whereabouts] = {}
        self._learned_at: dict[PeerId, Seconds] = {}
        self._hints: dict[PeerId, tuple[str, ...]] = {}
        if sign is not None:
            self._records[me] = sign(sequence)

    @property
    def members(self) -> Iterable[PeerId]:
        """The other members."""
        return self._in_charter

    def addresses(self, peer: PeerId) -> tuple[str, ...]:
        """Return the addresses of a member, the most likely one first."""
        record = self._records.get(peer)
        current = () if record is None else record.addresses
        return tuple(dict.fromkeys((*current, *self._in_charter[peer], *self._hints.get(peer, ()))))

    def records(self) -> list[Whereabouts]:
        """Return the records to send on a new link: this peer's own first, then the newest of others."""
        newest = sorted(self._records.values(), key=lambda each: (each.member != self._me, -each.sequence))
        return newest[:MAX_TOLD]

    def learn(self, record: Whereabouts, sender: PeerId, now: Seconds) -> Whereabouts | None:
        """Store a record; return the record to pass on, or None if there is nothing new.

        Raises:
            RemoteError: the record is invalid, so its sender should not have passed it on.
        """
        member = PeerId(record.member)
        if record.charter != self._charter:
            raise WrongCharter("sent an address record under another charter", sender)
        if member != self._me and member not in self._in_charter:
            raise NotAMember("sent an address record of somebody who is not a member", sender)
        if not self._is_newer(record) or self._is_too_soon(member, now):
            return None
        try:
            verify_whereabouts(record)
        except BadSignature as error:
            raise BadSignature("sent an address record with an invalid signature", sender) from error
        if member == self._me:
            # This peer signed the record before a restart. If its clock has since been set back, that old record has
            # the highest number, and the others would go on using its addresses.
            return self._supersede(record)
        self._records[member] = record
        self._learned_at[member] = now
        return record

    def hint(self, peer: PeerId, address: str) -> bool:
        """Store a member's address from the local network or from a draft; return whether it is new."""
        held = self._hints.get(peer, ())
        if peer not in self._in_charter or address in self.addresses(peer):
            return False
        self._hints[peer] = (address, *held)[:MAX_HINTS]
        return True

    def _is_newer(self, record: Whereabouts) -> bool:
        held = self._records.get(PeerId(record.member))
        return held is None or record.sequence > held.sequence

    def _is_too_soon(self, member: PeerId, now: Seconds) -> bool:
        return member in self._learned_at and now - self._learned_at[member] < MIN_INTERVAL

    def _supersede(self, record: Whereabouts) -> Whereabouts | None:
        """Sign this peer's addresses with a higher number than `record` has; None if the charter has them."""
        if self._sign is None:
            return None
        own = self._records[self._me] = self._sign(record.sequence + 1)
        return own

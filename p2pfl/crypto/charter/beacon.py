"""The beacon: the common random value from which groups and stars are drawn, and which no member can choose.

Each member draws a salt and puts its hash, the commitment, into its entry of the charter. When it signs, it reveals the
salt. So the last member to join does not know the others' salts, and the last one to sign can only refuse.
"""

import hashlib
from collections.abc import Mapping

from p2pfl.core.canonical import canonical
from p2pfl.core.charter import BaseCharter

COMMITMENT_DOMAIN = "p2pfl/salt-commitment/1"


def commitment_to(salt: bytes, federation: str, version: int, peer: str) -> str:
    """Return the commitment to a salt, in hexadecimal.

    Args:
        salt: 32 bytes.
        federation: the charter's name.
        version: the charter's version, so that a salt revealed under one version cannot serve another.
        peer: the member's peer id, so that nobody can copy another member's commitment.
    """
    return hashlib.sha256(canonical([COMMITMENT_DOMAIN, federation, version, peer, salt])).hexdigest()


def beacon_of(charter: BaseCharter) -> bytes:
    """Return the 32-byte beacon.

    It covers the salts but not the charter's terms. Otherwise the last member to sign, who knows all salts, could try
    out terms until it likes the groups.
    """
    salts: Mapping[str, str] = charter.salts
    drawn = [[name, salts.get(name, "")] for name in charter.names()]
    return hashlib.sha256(canonical(["p2pfl/beacon/2", charter.name, charter.version, drawn])).digest()


def drawn_from(charter: BaseCharter) -> str:
    """Return a digest of what decides about the beacon: names, keys and commitments. Addresses and terms may change.

    Whoever knows all salts could replace its own, and have the same version signed again. So a member that has revealed
    its salt signs that version only while this digest stays the same.
    """
    entries = sorted([member.name, member.peer_id, member.salt_commitment or ""] for member in charter.members)
    return hashlib.sha256(canonical(entries)).hexdigest()

"""The beacon from which groups and stars are drawn, by commit and reveal.

No member can choose it: the last to join does not know the others' salts, and the last to sign can only refuse.
"""

import hashlib
from collections.abc import Mapping

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from p2pfl.core.canonical import canonical
from p2pfl.core.charter import BaseCharter, Member
from p2pfl.crypto.identity import Identity

SALT_BYTES = 32


COMMITMENT_DOMAIN = "p2pfl/salt-commitment/1"
_SALT_DOMAIN = "p2pfl/salt/1"


def salt_of(identity: Identity, consortium: str, version: int) -> bytes:
    """Return the 32-byte salt that a member contributes to the beacon of one version of a charter.

    The salt is derived from the identity, so it need not be stored. It is HKDF (RFC 5869, with SHA-256) over an Ed25519
    signature that has no other use and is never published. Ed25519 is deterministic, so the salt is always the same.
    """
    signature = identity.sign(_SALT_DOMAIN, canonical([consortium, version]))
    return HKDF(hashes.SHA256(), SALT_BYTES, salt=None, info=_SALT_DOMAIN.encode()).derive(signature)


def commitment_to(salt: bytes, consortium: str, version: int, peer: str) -> str:
    """Return the commitment to a salt, in hexadecimal.

    Args:
        salt: 32 bytes.
        consortium: the charter's name.
        version: the charter's version, so that a salt revealed under one version cannot serve another.
        peer: the member's peer id, so that nobody can copy another member's commitment.
    """
    return hashlib.sha256(canonical([COMMITMENT_DOMAIN, consortium, version, peer, salt])).hexdigest()


def has_revealed(charter: BaseCharter, member: Member) -> bool:
    """Return whether the charter has the member's salt, and the salt matches the member's commitment."""
    salt = charter.salts.get(member.name)
    if salt is None:
        return False
    return member.salt_commitment == commitment_to(bytes.fromhex(salt), charter.name, charter.version, member.peer_id)


def beacon_of(charter: BaseCharter) -> bytes:
    """Return the 32-byte beacon.

    It covers the salts but not the charter's terms. Otherwise the last member to sign, who knows all salts, could try
    out terms until it likes the groups.
    """
    salts: Mapping[str, str] = charter.salts
    salts_by_name = [[name, salts.get(name, "")] for name in charter.names()]
    return hashlib.sha256(canonical(["p2pfl/beacon/2", charter.name, charter.version, salts_by_name])).digest()


def drawn_from(charter: BaseCharter) -> str:
    """Return a digest of what decides about the beacon: names, keys and commitments. Addresses and terms may change.

    Whoever knows all salts could replace its own, and have the same version signed again. So a member that has revealed
    its salt signs that version only while this digest stays the same.
    """
    entries = sorted([member.name, member.peer_id, member.salt_commitment or ""] for member in charter.members)
    return hashlib.sha256(canonical(entries)).hexdigest()

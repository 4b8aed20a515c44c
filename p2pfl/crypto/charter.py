"""Signing, comparing and merging charters, and the values that are derived from one.

The sections, in order: the beacon, the code to compare by telephone, the keys of invited members, signing, comparing
two copies, merging copies, and drafts of the next charter. Each begins with a comment that explains it.
"""

import base64
import hashlib
import json
from collections.abc import Collection, Iterator, Mapping
from dataclasses import asdict, dataclass
from functools import lru_cache
from typing import Annotated, Any, Literal, NamedTuple

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from pydantic import Field

from p2pfl.core.canonical import canonical
from p2pfl.core.charter import AnyCharter, BaseCharter, Member
from p2pfl.core.errors import BadSignature, InvalidConfig
from p2pfl.core.ids import PeerId
from p2pfl.core.settings import validate
from p2pfl.core.terms import LARGE
from p2pfl.crypto.identity import SEED_BYTES, Identity, verify_signature
from p2pfl.crypto.keyring import Signer, verify_member_keys, verify_statement
from p2pfl.crypto.sm2 import Sm2SigningKey, verify_installed
from p2pfl.crypto.suite import SUITES

# The beacon: the common random value from which groups and stars are drawn, and which no member can choose.
#
# Each member draws a salt and puts its hash, the commitment, into its entry of the charter. When it signs, it reveals
# the salt. So the last member to join does not know the others' salts, and the last one to sign can only refuse.

COMMITMENT_DOMAIN = "p2pfl/salt-commitment/1"


def commitment_to(salt: bytes, consortium: str, version: int, peer: str) -> str:
    """Return the commitment to a salt, in hexadecimal.

    Args:
        salt: 32 bytes.
        consortium: the charter's name.
        version: the charter's version, so that a salt revealed under one version cannot serve another.
        peer: the member's peer id, so that nobody can copy another member's commitment.
    """
    return hashlib.sha256(canonical([COMMITMENT_DOMAIN, consortium, version, peer, salt])).hexdigest()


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


# The code that members read to each other by telephone, before they sign a charter.
#
# It covers all keys and terms. 24 digits have 80 bits. An attacker between the members would have to hand out two
# charters with the same code, and try about 2^40 charters of each kind to find them. scrypt makes each of them cost 32
# MiB of memory and about 0.1 s: together some thousand years of a processor core.

DIGITS = 24
GROUP = 4
_SALT = b"p2pfl/comparison-code/1"
_N, _R, _P = 1 << 15, 8, 1
"""scrypt's parameters (RFC 7914): 128 * N * R bytes of memory."""


def comparison_code(charter: BaseCharter) -> str:
    """Return a charter's code: six groups of four digits."""
    digest = hashlib.scrypt(charter.hash(), salt=_SALT, n=_N, r=_R, p=_P, maxmem=256 * _N * _R, dklen=32)
    digits = f"{int.from_bytes(digest, 'big') % 10**DIGITS:0{DIGITS}}"
    return " ".join(digits[start : start + GROUP] for start in range(0, DIGITS, GROUP))


def is_code(heard: str, charter: BaseCharter) -> bool:
    """Return whether somebody else's code is a charter's; spaces and hyphens do not matter."""
    return "".join(filter(str.isdecimal, heard)) == comparison_code(charter).replace(" ", "")


# The keys with which invited members connect before anybody knows their own keys.
#
# They are derived from the invitation's secret. So the member who invites can list their peer ids, and no connection of
# a stranger is ever accepted. There are several, because one key cannot have two connections for the same purpose.

GUEST_KEYS = 64
"""How many new members can ask at the same moment. Each needs some seconds."""


def guest_key(secret: bytes, number: int) -> Identity:
    """Return key `number` (0 to `GUEST_KEYS` - 1) of an invitation: HKDF (RFC 5869, SHA-256) of its secret."""
    info = f"p2pfl/seat/1/{number}".encode()
    return Identity(HKDF(hashes.SHA256(), SEED_BYTES, salt=None, info=info).derive(secret))


@lru_cache(maxsize=16)
def guest_ids(secret: bytes) -> frozenset[PeerId]:
    """Return the peer ids of all keys of an invitation."""
    return frozenset(guest_key(secret, number).peer_id for number in range(GUEST_KEYS))


# How members sign a charter, and what keeps a charter from being in force.
#
# A signature covers the charter's hash. Beside it, each member reveals the salt to which its entry commits; see
# `beacon_of`.

SALT_BYTES = 32
CHARTER_DOMAIN = "p2pfl/charter-signature/1"
_SALT_DOMAIN = "p2pfl/salt/1"


def salt_of(identity: Identity, consortium: str, version: int) -> bytes:
    """Return the 32-byte salt that a member contributes to the beacon of one version of a charter.

    The salt is derived from the identity, so it need not be stored. It is HKDF (RFC 5869, with SHA-256) over an Ed25519
    signature that has no other use and is never published. Ed25519 is deterministic, so the salt is always the same.
    """
    signature = identity.sign(_SALT_DOMAIN, canonical([consortium, version]))
    return HKDF(hashes.SHA256(), SALT_BYTES, salt=None, info=_SALT_DOMAIN.encode()).derive(signature)


def sign_charter(
    charter: AnyCharter,
    name: str,
    identity: Identity,
    sm2_key: Sm2SigningKey | None = None,
    salt: bytes | None = None,
) -> AnyCharter:
    """Return the charter with the signature and the salt of the member `name`.

    Args:
        charter: the draft.
        name: the member that signs.
        identity: the member's identity.
        sm2_key: the member's SM2 key, if the suite requires one.
        salt: the salt to which the member's entry commits; by default `salt_of` the identity.

    Raises:
        InvalidConfig: there is no such member, or its entry has other keys or commits to another salt.
    """
    member = charter.member(name)
    if member is None:
        raise InvalidConfig(f"{name} is not a member of {charter.name}; run `p2pfl charter join` first")
    if member.peer_id != identity.peer_id:
        raise InvalidConfig(
            f"{name} has peer id {member.peer_id} in the charter, but the key here has {identity.peer_id}; "
            "use the key that joined, or join again"
        )
    try:
        verify_member_keys(charter.security.suite, member)
    except InvalidConfig as error:
        raise InvalidConfig(f"{name}: {error}") from error
    if member.sm2_public_key != (None if sm2_key is None else sm2_key.public.hex()):
        raise InvalidConfig(
            f"{name} has another SM2 key in the charter than here; use the key that joined, or join again"
        )
    salt = salt_of(identity, charter.name, charter.version) if salt is None else salt
    if member.salt_commitment != commitment_to(salt, charter.name, charter.version, member.peer_id):
        raise InvalidConfig(
            f"{name} has not committed to a salt for version {charter.version} of {charter.name}; "
            "each version needs a new one: run `p2pfl charter join` again"
        )
    if charter.awaited():
        raise InvalidConfig(
            f"not signed: {', '.join(charter.awaited())} has not joined, and a signature covers all members; sign when "
            "all have joined"
        )
    signature = Signer(identity, sm2_key).sign(CHARTER_DOMAIN, charter.hash())
    text = base64.b64encode(signature).decode()
    added = {"signatures": {**charter.signatures, name: text}, "salts": {**charter.salts, name: salt.hex()}}
    return charter.model_copy(update=added)


def charter_faults(charter: BaseCharter) -> list[str]:
    """Return what keeps the charter from being in force, one line for each fault; an empty list if nothing does."""
    faults = [] if len(charter.members) > 1 else ["a federation needs at least two members"]
    if SUITES[charter.security.suite].sm2_signatures:
        try:
            verify_installed()
        except InvalidConfig as error:  # would be reported for every member
            return [*faults, str(error)]
    faults += [f"{name} has not joined" for name in charter.awaited()]
    return [*faults, *member_faults(charter).values()]


def member_faults(charter: BaseCharter) -> dict[str, str]:
    """Return what is wrong with members' signatures and salts, by name. Valid entries are left out."""
    digest = charter.hash()
    faults = {}
    for member in charter.members:
        fault = _signature_fault(charter.security.suite, member, digest, charter.signatures.get(member.name))
        fault = fault or ("" if has_revealed(charter, member) else _salt_fault(charter, member))
        if fault:
            faults[member.name] = fault
    return faults


def has_revealed(charter: BaseCharter, member: Member) -> bool:
    """Return whether the charter has the member's salt, and the salt matches the member's commitment."""
    salt = charter.salts.get(member.name)
    if salt is None:
        return False
    return member.salt_commitment == commitment_to(bytes.fromhex(salt), charter.name, charter.version, member.peer_id)


def _salt_fault(charter: BaseCharter, member: Member) -> str:
    if member.salt_commitment is None:
        return f"{member.name} has not committed to a salt; run `p2pfl charter join` again"
    if member.name not in charter.salts:
        return f"{member.name} has not revealed its salt; sign again"
    return f"{member.name}'s salt does not match its commitment for version {charter.version}; sign again"


def _signature_fault(suite: str, member: Member, digest: bytes, text: str | None) -> str:
    """Return what is wrong with a member's keys or with its signature `text`, in base64; empty if nothing is."""
    try:
        verify_member_keys(suite, member)
        if text is None:
            return f"{member.name} has not signed"
        verify_statement(suite, member, CHARTER_DOMAIN, digest, base64.b64decode(text, validate=True))
    except InvalidConfig as error:
        return f"{member.name}: {error}"
    except BadSignature as error:
        reason = error.reason
    except ValueError:  # also raised for text that is not ASCII
        reason = "not base64"
    else:
        return ""
    return f"{member.name}'s signature does not match this charter: it was changed after signing; sign again ({reason})"


# The differences between two copies of a charter: terms, members and signatures.

NOT_THERE = "not there"


@dataclass(frozen=True)
class Difference:
    """A key with different values in the two charters. A value is None if the charter does not have the key."""

    key: str
    first: Any
    second: Any


@dataclass(frozen=True)
class CharterDiff:
    """The differences between two charters.

    Attributes:
        hashes: both hashes, in hexadecimal.
        terms: the differences in what is hashed, in the order of the first charter. A member that only one charter has
            appears as `members.NAME`.
        signatures: the differences in members' signatures. Each is `signed`, `not signed`, or `void` if the signature
            does not match the charter.
    """

    hashes: tuple[str, str]
    terms: tuple[Difference, ...]
    signatures: tuple[Difference, ...]

    @property
    def is_same(self) -> bool:
        """Whether both have the same terms, so that signatures of one are valid for the other."""
        return not self.terms

    def to_json(self) -> dict[str, Any]:
        """Return the differences as plain values."""
        return {"same": self.is_same} | asdict(self)

    def lines(self) -> Iterator[str]:
        """Yield one line for each difference: the key, the first charter's value, the second charter's value."""
        for each in self.terms:
            yield f"{each.key}: {_text(each.first)} -> {_text(each.second)}"
        for each in self.signatures:
            yield f"{each.key}: {each.first or NOT_THERE} -> {each.second or NOT_THERE}"


def compare(first: BaseCharter, second: BaseCharter) -> CharterDiff:
    """Compare two charters or drafts."""
    return CharterDiff(
        (first.hash().hex(), second.hash().hex()),
        tuple(_differences(_flat(first), _flat(second))),
        tuple(_differences(_signed(first), _signed(second))),
    )


def _differences(first: Mapping[str, Any], second: Mapping[str, Any]) -> Iterator[Difference]:
    for key in dict.fromkeys((*first, *second)):
        if first.get(key) != second.get(key):
            yield Difference(key, first.get(key), second.get(key))


def _flat(charter: BaseCharter) -> dict[str, Any]:
    """Return the terms with dotted keys."""
    terms = charter.terms()
    members = terms.pop("members")
    return {**_dotted("", terms), **_dotted("members.", {member["name"]: _entry(member) for member in members})}


def _entry(member: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in member.items() if key != "name"}


def _dotted(prefix: str, values: Mapping[str, Any]) -> dict[str, Any]:
    flat: dict[str, Any] = {}
    for key, value in values.items():
        flat |= _dotted(f"{prefix}{key}.", value) if isinstance(value, dict) else {f"{prefix}{key}": value}
    return flat


def _signed(charter: BaseCharter) -> dict[str, str]:
    faults = member_faults(charter)
    given = {name: "void" if name in faults else "signed" for name in charter.signatures}
    return {f"signatures.{name}": given.get(name, "not signed") for name in charter.names()}


def _text(value: Any) -> str:
    # JSON has only ASCII here, so text from a file that somebody sent is safe to print.
    return NOT_THERE if value is None else json.dumps(value)


# Copies of a draft put together: members joined and signed them separately, in any order.


@dataclass(frozen=True)
class Merged:
    """Copies of a draft put together.

    Attributes:
        charter: the result.
        changed: members whose entries differed. The entry of the later copy counts.
        void: members who signed before others joined, and must sign again.
    """

    charter: BaseCharter
    changed: tuple[str, ...]
    void: tuple[str, ...]


def merge_charters(copies: dict[str, BaseCharter], owner: str = "") -> Merged:
    """Put copies of a draft together: the members, signatures and salts of all of them.

    Args:
        copies: the copies by what errors call them, such as their paths. At least one.
        owner: the peer id of the member who sent the last copy. Of the members who have joined the first copy, it may
            change only its own entry. Empty if the copies have equal rights.

    Raises:
        InvalidConfig: the copies have other settings; two members have one name; or a member joined after another had
            revealed its salt, which could let it choose the groups.
    """
    (first, base), *others = copies.items()
    members: dict[str, Member] = {member.peer_id: member for member in base.members}
    changed: set[str] = set()
    for name, copy in others:
        _verify_same_terms(first, base, name, copy)
        for member in copy.members:
            known = members.get(member.peer_id)
            if known is not None and known != member:
                is_from_before_joining = member.salt_commitment is None
                is_sent_by_another = owner not in ("", member.peer_id)
                # An entry has a commitment once its member has joined. From then on no other owner may change it.
                if is_from_before_joining or (is_sent_by_another and known.salt_commitment):
                    continue
                if known.salt_commitment:
                    changed.add(member.name)
            members[member.peer_id] = member
    _verify_names(copies, members)
    largest = max(copies.values(), key=lambda copy: copy.size)
    values = largest.model_dump() | {"signatures": {}, "salts": {}}
    ordered = sorted(members.values(), key=lambda member: member.name)
    merged = validate(type(base), values | {"members": [member.model_dump() for member in ordered]}, "merged")
    merged = merged.grown(largest.size)
    signatures, salts = dict[str, str](), dict[str, str]()
    signed: set[str] = set()
    for name, copy in copies.items():
        _verify_salts(name, copy, merged)
        salts |= {each.name: copy.salts[each.name] for each in copy.members if has_revealed(copy, each)}
        signed |= copy.signatures.keys()
        valid = set(copy.signatures) - set(member_faults(copy)) if copy.hash() == merged.hash() else set()
        # SM2 signatures differ each time. With the smallest, everybody ends up with the same copy.
        # "~" sorts after every text in base64, and so stands for no signature yet.
        signatures |= {each: min(copy.signatures[each], signatures.get(each, "~")) for each in valid}
    update = {"signatures": dict(sorted(signatures.items())), "salts": dict(sorted(salts.items()))}
    merged = merged.model_copy(update=update)
    return Merged(merged, tuple(sorted(changed)), tuple(sorted(signed - signatures.keys())))


def state_of(charter: BaseCharter) -> bytes:
    """Return a hash of everything in a copy: terms, members, signatures and salts."""
    return hashlib.sha256(canonical([charter.hash(), charter.signatures, charter.salts])).digest()


def _verify_same_terms(first: str, base: BaseCharter, name: str, copy: BaseCharter) -> None:
    has_grown = min(base.size, copy.size) < LARGE <= max(base.size, copy.size)  # see `Charter.grown`
    free = ("members.", "averaging.combine_groups") if has_grown else ("members.",)
    differing = next((each for each in compare(base, copy).terms if not each.key.startswith(free)), None)
    if differing is not None:
        raise InvalidConfig(
            f"{first} and {name} have different settings: {differing.key}; agree on one of them, which "
            "`p2pfl charter diff` helps with, and have the others join a copy of that one"
        )


def _verify_names(copies: dict[str, BaseCharter], members: dict[str, Member]) -> None:
    for member in members.values():
        if any(other.name == member.name and other is not member for other in members.values()):
            where = [name for name, copy in copies.items() if copy.member(member.name) is not None]
            raise InvalidConfig(
                f"{member.name} has different keys in {' and '.join(where)}; leave out the copy with its old key, or "
                "have one of two members choose another name"
            )


def _verify_salts(name: str, copy: BaseCharter, merged: BaseCharter) -> None:
    """Check that nobody joined who could know the salt that a member revealed in this copy; see the beacon."""
    revealed = [member.name for member in copy.members if has_revealed(copy, member)]
    late = list(_committed_later(copy, merged))
    if revealed and late:
        raise InvalidConfig(
            f"{revealed[0]} signed {name} before {late[0]} had joined; write version = {merged.version + 1} into the "
            "draft, and all join again. Sign only when everybody is in the charter"
        )


def _committed_later(copy: BaseCharter, merged: BaseCharter) -> Iterator[str]:
    """Yield the members of `merged` whom this copy lacks, or has with another commitment."""
    known = {member.peer_id: member.salt_commitment for member in copy.members}
    return (member.name for member in merged.members if known.get(member.peer_id, "") != member.salt_commitment)


# Which draft may follow a charter, and what members say about a draft.
#
# A draft has no key for who proposed it, and peers of release 0.1 refuse unknown keys. So members sign their
# `DraftResponse` apart from the draft, and pass it on beside it.

MAX_SKIPPED = 1000
"""By how much a draft's version may exceed the present one."""
LONGEST_REASON = 200
Verb = Literal["propose", "withdraw", "refuse"]
_DOMAIN = "p2pfl/stance/1"


class DraftResponse(NamedTuple):
    """A member of the present charter has proposed, withdrawn or refused a draft. Signed with its Ed25519 key."""

    member: Annotated[str, Field(max_length=63)]
    verb: Verb
    reason: Annotated[str, Field(max_length=LONGEST_REASON)]
    signature: Annotated[str, Field(pattern="^[0-9a-f]{128}$")]


def continues(draft: BaseCharter, present: BaseCharter) -> bool:
    """Return whether a draft is a later version of a charter, for the same task and initial model or for none."""
    return (
        draft.continues == present.hash().hex()
        and all(getattr(draft, key, None) == getattr(present, key, None) for key in ("name", "task", "model"))
        and present.version < draft.version <= present.version + MAX_SKIPPED
    )


def kept_keys(draft: BaseCharter, present: BaseCharter) -> tuple[str, ...]:
    """Return the members of the present charter who are in a draft with the same name and key."""
    keys = {(member.name, member.peer_id) for member in draft.members}
    return tuple(sorted(member.name for member in present.members if (member.name, member.peer_id) in keys))


def has_majority(draft: BaseCharter, present: BaseCharter) -> bool:
    """Return whether more than half of the present members' keys are in a draft."""
    return 2 * len(kept_keys(draft, present)) > len(present.members)


def draft_id(draft: BaseCharter, kept: Collection[str]) -> bytes:
    """Return the 32 bytes that name a draft while members join and sign it.

    Args:
        draft: any copy of it.
        kept: its `kept_keys` when it was proposed. Without them in the name, a member could block a draft with a copy
            that has other keys.
    """
    return hashlib.sha256(canonical(["p2pfl/draft/1", draft.terms() | {"members": sorted(kept)}])).digest()


def sign_response(identity: Identity, member: str, draft: bytes, verb: Verb, reason: str = "") -> DraftResponse:
    """Sign what a member says about the draft with this id."""
    return DraftResponse(member, verb, reason, identity.sign(_DOMAIN, canonical([draft, verb, reason])).hex())


def is_signed(response: DraftResponse, draft: bytes, present: BaseCharter) -> bool:
    """Return whether a member of the present charter has signed this about the draft with this id."""
    member = present.member(response.member)
    if member is None:
        return False
    message = canonical([draft, response.verb, response.reason])
    try:
        verify_signature(PeerId(member.peer_id), _DOMAIN, message, bytes.fromhex(response.signature))
    except BadSignature:
        return False
    return True

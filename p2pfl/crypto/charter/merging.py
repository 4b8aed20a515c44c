"""Merges copies of a draft that members have joined and signed separately, in any order.

Nobody may join after a salt is revealed: it could try salts of its own until it likes the groups.
"""

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass

from p2pfl.core.canonical import canonical
from p2pfl.core.charter import BaseCharter, Member
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import validate
from p2pfl.core.terms import LARGE
from p2pfl.crypto.charter.beacon import has_revealed
from p2pfl.crypto.charter.differences import compare
from p2pfl.crypto.charter.signing import member_faults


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


def merge_charters(copies: dict[str, BaseCharter], sender: str = "") -> Merged:
    """Put copies of a draft together: the members, signatures and salts of all of them.

    Args:
        copies: the copies by what errors call them, such as their paths. At least one.
        sender: the peer id of the member that sent the last copy over the network. That copy cannot change the entry
            of another member who has joined. Empty if all copies are equally trusted, as are files that a user names.

    Raises:
        InvalidConfig: the copies have other settings; two members have one name; or a member joined after another had
            revealed its salt, which could let it choose the groups.
    """
    (first_name, first), *later = copies.items()
    members: dict[str, Member] = {member.peer_id: member for member in first.members}
    changed: set[str] = set()
    for name, copy in later:
        _verify_same_terms(first_name, first, name, copy)
        changed |= _take_entries(members, copy, sender)
    _verify_names(copies, members)

    unsigned = _unsigned_draft(copies, members)
    for name, copy in copies.items():
        _verify_salts(name, copy, unsigned)
    signatures = _valid_signatures(copies, unsigned)
    merged = unsigned.model_copy(update={"signatures": signatures, "salts": _revealed_salts(copies)})
    signers = {signer for copy in copies.values() for signer in copy.signatures}
    return Merged(merged, changed=tuple(sorted(changed)), void=tuple(sorted(signers - signatures.keys())))


def _verify_same_terms(first_name: str, first: BaseCharter, name: str, copy: BaseCharter) -> None:
    """Check that two copies differ only in their members, and in what follows from their number."""
    may_differ = ["members."]
    if min(first.size, copy.size) < LARGE <= max(first.size, copy.size):
        # A draft gets this setting automatically when it reaches `LARGE` members, and only one of the copies has.
        may_differ.append("averaging.combine_groups")
    differences = compare(first, copy).terms
    keys = [each.key for each in differences if not each.key.startswith(tuple(may_differ))]
    if keys:
        raise InvalidConfig(
            f"{first_name} and {name} have different settings: {keys[0]}; agree on one of them, which "
            "`p2pfl charter diff` helps with, and have the others join a copy of that one"
        )


def _take_entries(members: dict[str, Member], copy: BaseCharter, sender: str) -> set[str]:
    """Put a copy's entries into `members`, by peer id. Return the names of joined members whose entry has changed."""
    changed = set()
    for entry in copy.members:
        earlier = members.get(entry.peer_id)
        if earlier is not None and earlier != entry:
            if not _may_replace(entry, earlier, sender):
                continue
            if earlier.salt_commitment:
                changed.add(entry.name)
        members[entry.peer_id] = entry
    return changed


def _may_replace(entry: Member, earlier: Member, sender: str) -> bool:
    """Return whether an entry of a later copy replaces the earlier entry of the same member."""
    if entry.salt_commitment is None:  # The entry is from before its member joined.
        return False
    has_joined = bool(earlier.salt_commitment)
    is_sent_by_another = bool(sender) and sender != entry.peer_id
    return not (has_joined and is_sent_by_another)


def _verify_names(copies: dict[str, BaseCharter], members: dict[str, Member]) -> None:
    """Check that no two members have the same name."""
    for member in members.values():
        if any(other.name == member.name and other is not member for other in members.values()):
            where = [name for name, copy in copies.items() if copy.member(member.name) is not None]
            raise InvalidConfig(
                f"{member.name} has different keys in {' and '.join(where)}; leave out the copy with its old key, or "
                "have one of two members choose another name"
            )


def _unsigned_draft(copies: dict[str, BaseCharter], members: dict[str, Member]) -> BaseCharter:
    """Return the largest copy with these members, and without signatures and salts."""
    first = next(iter(copies.values()))
    largest = max(copies.values(), key=lambda copy: copy.size)
    entries = [member.model_dump() for member in sorted(members.values(), key=lambda member: member.name)]
    values = largest.model_dump() | {"signatures": {}, "salts": {}, "members": entries}
    draft = validate(type(first), values, "merged")
    return draft.grown(largest.size)  # adds `averaging.combine_groups` if the merge has reached `LARGE` members


def _verify_salts(name: str, copy: BaseCharter, merged: BaseCharter) -> None:
    """Check that nobody joined who could know the salt that a member revealed in this copy; see `beacon.py`."""
    revealed = [member.name for member in copy.members if has_revealed(copy, member)]
    late = list(_committed_later(copy, merged))
    if revealed and late:
        raise InvalidConfig(
            f"{revealed[0]} signed {name} before {late[0]} had joined; write version = {merged.version + 1} into the "
            "draft, and all join again. Sign only when everybody is in the charter"
        )


def _committed_later(copy: BaseCharter, merged: BaseCharter) -> Iterator[str]:
    """Yield the members of `merged` whom this copy lacks, or has with another commitment."""
    commitments = {member.peer_id: member.salt_commitment for member in copy.members}
    for member in merged.members:
        if member.peer_id not in commitments or commitments[member.peer_id] != member.salt_commitment:
            yield member.name


def _valid_signatures(copies: dict[str, BaseCharter], merged: BaseCharter) -> dict[str, str]:
    """Return the signatures in all copies that are valid for `merged`, sorted by their members' names."""
    candidates: dict[str, list[str]] = {}
    for copy in copies.values():
        if copy.hash() != merged.hash():  # Signatures are on the hash, which covers the settings and the entries.
            continue
        invalid_signers = set(member_faults(copy))
        for signer in set(copy.signatures) - invalid_signers:
            candidates.setdefault(signer, []).append(copy.signatures[signer])
    # The scheme SM2 is randomized, so one member can have several valid signatures. Everybody keeps the smallest, and
    # so ends up with the same copy.
    return {signer: min(candidates[signer]) for signer in sorted(candidates)}


def _revealed_salts(copies: dict[str, BaseCharter]) -> dict[str, str]:
    """Return the salts in all copies that match their commitments, sorted by their members' names."""
    salts = {}
    for copy in copies.values():
        for member in copy.members:
            if has_revealed(copy, member):
                salts[member.name] = copy.salts[member.name]
    return dict(sorted(salts.items()))


def state_of(charter: BaseCharter) -> bytes:
    """Return a hash of everything in a copy: terms, members, signatures and salts."""
    return hashlib.sha256(canonical([charter.hash(), charter.signatures, charter.salts])).digest()

"""A member's drafts of the next charter, in folders `charter-VERSION`. Commands and the peer use them concurrently.

An `open` draft ends as `in force`, `withdrawn`, `refused`, `replaced` or `lapsed` (another version came first). Each
member may have one open draft, so that none blocks another. Storing one commits this member to nothing; see `settle`.
"""

import re
import shutil
import time
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from pathlib import Path

from pydantic import ValidationError

from p2pfl.core.charter import BaseCharter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ids import PeerId
from p2pfl.crypto.charter.signing import charter_faults, member_faults
from p2pfl.crypto.charter.succession import (
    LONGEST_REASON,
    DraftResponse,
    Verb,
    continues,
    draft_id,
    is_signed,
    kept_keys,
    sign_response,
)
from p2pfl.crypto.identity import Identity
from p2pfl.node.charter.change_record import Change, ChangeState, Record
from p2pfl.node.charter.draft_store import DraftStore
from p2pfl.node.disk.charter_file import CHARTER_FILE, files_of, load_any_charter, parse_any_charter, save_charter
from p2pfl.node.disk.home import Home, change_settings, open_home
from p2pfl.node.disk.locks import locked
from p2pfl.node.disk.next_charter import is_binding
from p2pfl.node.disk.run_files import LEAVING_FILE
from p2pfl.node.disk.store import read_text, write_atomic

RECORD_FILE = "stances.json"
DRAFTS_PER_MEMBER = 4
"""How many drafts of one member stay on the disk: the open one, and the last closed ones. Those are remembered so
that a late copy does not open them again."""
SHORT_ID = 8
"""How many characters of a draft's id people see."""


class Drafts:
    """The drafts that are to follow the charter that a member's `peer.toml` names.

    Args:
        home: the member.
        present: that charter, if it has been read already.

    Raises:
        InvalidConfig: here and in all methods, if a file cannot be read or written.
    """

    def __init__(self, home: Home, present: BaseCharter | None = None) -> None:
        self._home = home
        self.name = home.config.name
        self.present = present or load_any_charter(home.charter_path)

    def all(self) -> list[Change]:
        """Return all drafts, the oldest first."""
        changes = [change for change in map(self._read, self._paths()) if change is not None]
        changes.sort(key=lambda change: (change.charter.version, change.record.arrived))
        # A draft's owners are its proposers, or else its sender. It is replaced once each of them has a newer draft.
        newest_of_owner = {owner: change.id for change in changes for owner in change.owners}  # the last one wins
        for place, change in enumerate(changes):
            if change.state == "open" and change.id not in newest_of_owner.values():
                changes[place] = replace(change, state="replaced")
        return changes

    def _paths(self) -> set[Path]:
        """Return the files of later versions than the present one, and the file that `peer.toml` names as `next`."""
        paths = {self._home.path / self._home.config.next} if self._home.config.next else set()
        for path in self._home.path.glob(f"charter-*/{CHARTER_FILE}"):
            folder_name = re.fullmatch(r"charter-(?P<version>\d+)(-\w+)?", path.parent.name)
            if folder_name and int(folder_name["version"]) > self.present.version:
                paths.add(path)
        return paths

    def open(self) -> list[Change]:
        """Return the drafts that wait for signatures."""
        return [change for change in self.all() if change.state == "open"]

    def find(self, prefix: str) -> Change | None:
        """Return the one draft whose id begins with `prefix`; None if there is none, or several."""
        changes = [change for change in self.all() if prefix and change.id.startswith(prefix.lower())]
        return changes[0] if len(changes) == 1 else None

    def take(
        self,
        copy: BaseCharter,
        sender: PeerId,
        kept: Sequence[str] | None = None,
        stances: Iterable[DraftResponse] = (),
    ) -> Change:
        """Store a draft that a member has sent. If it is here already, add the signatures and stances of the copy.

        Args:
            copy: the sender's copy of the draft.
            sender: a member of the present charter.
            kept: the draft's kept members, as the sender says; None for all who keep their keys.
            stances: what members have said about it. Those without a valid signature are left out.

        Raises:
            InvalidConfig: it is no successor of the present charter, or does not fit the copy that is here.
        """
        with_same_keys = kept_keys(copy, self.present)
        source = next((member.name for member in self.present.members if member.peer_id == sender), None)
        claims_unkept_member = kept is not None and not set(kept) <= set(with_same_keys)
        if source is None or not continues(copy, self.present) or claims_unkept_member:
            raise InvalidConfig(f"version {copy.version} of {copy.name} does not continue {self._home.charter_path}")
        if sender not in copy.roster():
            copy = _terms_only(copy)
        with locked(self._home.path):
            existing = self._same_draft(copy, kept)
            if existing is not None:
                store = existing.store
                record = existing.record
            else:
                kept_members = with_same_keys if kept is None else tuple(kept)
                record = Record(kept=kept_members, source=source, arrived=time.time_ns())
                store = self._create(copy, record)
            change = self._add_stances(store, record, stances)
            self._prune(change)
        if existing is not None:
            store.take(copy, sender)  # merges the signatures
        return self.find(change.id) or change

    def keep_signed(self, charter: BaseCharter) -> None:
        """Store a later version whose signatures the caller has verified, in place of its draft if that is here."""
        with locked(self._home.path):
            store = next((change.store for change in self.all() if change.charter.hash() == charter.hash()), None)
            store = store or self._create(charter, Record(kept=kept_keys(charter, self.present)))
        with store.changing():
            save_charter(store.path, charter)

    def _same_draft(self, copy: BaseCharter, kept: Sequence[str] | None) -> Change | None:
        """Return the draft here of which `copy` is a copy; None if it is new."""
        for change in self.all():
            has_same_id = change.id == draft_id(copy, change.record.kept).hex()
            if has_same_id and (kept is None or set(kept) == set(change.record.kept)):
                return change
        return None

    def propose(self, draft: BaseCharter, identity: Identity) -> Change:
        """Store a draft as this member's proposal. It replaces the one that this member proposed before."""
        stored = self.take(draft, identity.peer_id, kept_keys(draft, self.present))
        change = self.say(stored, identity, "propose")
        if self.name not in change.members:  # This member proposes to leave. An empty file marks that it wants to.
            write_atomic(change.store.path.with_name(LEAVING_FILE), b"")
        return change

    def say(self, change: Change, identity: Identity, verb: Verb, reason: str = "") -> Change:
        """Sign and store this member's stance on a draft; return the draft with its new state."""
        if len(reason) > LONGEST_REASON:
            raise InvalidConfig(f"the reason has {len(reason)} characters; write at most {LONGEST_REASON}")
        response = sign_response(identity, self.name, bytes.fromhex(change.id), verb, reason)
        with locked(self._home.path):
            current = self.find(change.id) or change  # another process may have added to its record
            change = self._add_stances(change.store, current.record, [response])
        if verb != "propose":
            change.store.path.with_name(LEAVING_FILE).unlink(missing_ok=True)
        return change

    def settle(self) -> Change | None:
        """Choose the highest version that this member must follow, and return it; None if there is none.

        Such a version has all signatures. `is_binding` also checks that this member has signed it, or was rightly
        removed.
        """
        for change in reversed(self.all()):
            if change.state == "in force" and is_binding(self._home, change.store.path):
                self.choose(change)
                return change
        return None

    def choose(self, change: Change) -> Home:
        """Name a draft in `peer.toml` as the next charter; return the member with this setting."""
        home = open_home(self._home.path / self._home.file)
        if home.config.next and home.path / home.config.next == change.store.path:
            return home
        return change_settings(home, {"next": str(change.store.path.relative_to(home.path))})

    def highest_signed(self, members: Collection[str], beside: Path | None = None) -> int:
        """Return the highest version that one of these members has signed, leaving out the draft at `beside`."""
        highest = self.present.version
        for change in self.all():
            if beside is not None and change.store.path.samefile(beside):
                continue
            signed_with_present_key = change.signed & set(change.record.kept)
            if signed_with_present_key & set(members):
                highest = max(highest, change.charter.version)
        return highest

    def _read(self, path: Path) -> Change | None:
        """Return the draft in a file, with its state; None if it is damaged, or no longer concerns this member.

        The state is never `replaced`, because that depends on the other drafts; see `all`.
        """
        try:
            draft, signed, is_complete = _parsed(read_text(path, "a draft"), str(path))
        except InvalidConfig:
            return None  # A draft that was deleted or damaged is treated as given up.
        record = Record(kept=kept_keys(draft, self.present))
        with suppress(OSError, ValidationError):  # drafts of release 0.1 have none
            record = Record.model_validate_json(path.with_name(RECORD_FILE).read_bytes())
        change = Change(draft_id(draft, record.kept).hex(), DraftStore(path, self.name), draft, record, signed, "open")
        follows_present = continues(draft, self.present)
        has_predecessor = bool(draft.continues)  # This field is the hash of the charter that the draft follows.
        # The successor of another charter still matters if its version is higher, and this member has signed it.
        is_later_and_signed = has_predecessor and draft.version > self.present.version and self.name in signed
        if not follows_present and not is_later_and_signed:
            return None
        if is_complete:  # Once all have signed, a withdrawal or a refusal no longer counts.
            return replace(change, state="in force")
        if not follows_present:
            return replace(change, state="lapsed")
        return replace(change, state=self._state_by_stances(change))

    def _state_by_stances(self, change: Change) -> ChangeState:
        """Return whether a draft that lacks signatures is still open, after what members have said about it."""
        needed = {self.name, *change.record.kept}  # without one of these members, the draft cannot come into force
        proposers = set(change.proposers)
        withdrawers = set(change.who("withdraw")) & proposers
        all_have_withdrawn = bool(withdrawers) and withdrawers == proposers
        if all_have_withdrawn or withdrawers & needed:
            return "withdrawn"
        if needed & set(change.who("refuse")):
            return "refused"
        return "open"

    def _create(self, draft: BaseCharter, record: Record) -> DraftStore:
        """Make the folder of a new draft, with the present charter's model and task."""
        folder = draft_folder(self._home, draft.version)
        if (folder / CHARTER_FILE).exists():
            folder = folder.with_name(f"{folder.name}-{draft_id(draft, record.kept).hex()[: 2 * SHORT_ID]}")
        try:
            folder.mkdir(exist_ok=True)
            for name in files_of(self.present):
                shutil.copy(self._home.charter_path.parent / name, folder / name)
        except OSError as error:
            raise InvalidConfig(f"{folder}: cannot be written: {error.strerror}") from error
        write_atomic(folder / RECORD_FILE, record.model_dump_json().encode())
        save_charter(folder / CHARTER_FILE, draft)
        return DraftStore(folder / CHARTER_FILE, self.name)

    def _add_stances(self, store: DraftStore, record: Record, stances: Iterable[DraftResponse]) -> Change:
        """Add to a draft's record the responses that are new and validly signed; return the draft."""
        digest = draft_id(store.read(), record.kept)
        by_member_and_verb = {(response.member, response.verb): response for response in record.stances}
        for response in stances:
            key = response.member, response.verb
            if key not in by_member_and_verb and is_signed(response, digest, self.present):
                by_member_and_verb[key] = response
        if len(by_member_and_verb) > len(record.stances):
            record = record.model_copy(update={"stances": tuple(sorted(by_member_and_verb.values()))})
            write_atomic(store.path.with_name(RECORD_FILE), record.model_dump_json().encode())
        change = self._read(store.path)
        if change is None:
            raise InvalidConfig(f"{store.path}: was changed meanwhile; run the command again")
        return change

    def _prune(self, spared: Change) -> None:
        """Delete old drafts, or one member could fill the disk. What this member has signed or chosen stays."""
        counts: Counter[str] = Counter()  # each owner's drafts so far, from the newest
        chosen = self._home.path / self._home.config.next
        for change in reversed(self.all()):
            counts.update(set(change.owners))
            is_surplus = all(counts[owner] > DRAFTS_PER_MEMBER for owner in change.owners)
            has_signed = self.name in change.signed and self.name in change.record.kept
            must_stay = has_signed or change.store.path == chosen or change.id == spared.id
            if is_surplus and not must_stay:
                shutil.rmtree(change.store.path.parent, ignore_errors=True)


def _terms_only(copy: BaseCharter) -> BaseCharter:
    """Return a draft without signatures, salts and commitments to salts, for a copy whose sender is not in the draft.

    Members reveal their salts when they sign. A member that the draft removes could forge these entries for the others,
    and so block its own removal.
    """
    members = tuple(member.model_copy(update={"salt_commitment": None}) for member in copy.members)
    return copy.model_copy(update={"members": members, "signatures": {}, "salts": {}})


def draft_folder(home: Home, version: int) -> Path:
    """Return the folder for a version of the charter in a member's folder."""
    return home.path / f"charter-{version}"


@lru_cache(maxsize=32)  # A running peer looks at each draft for each member, every few seconds.
def _parsed(text: str, where: str) -> tuple[BaseCharter, frozenset[str], bool]:
    """Return a draft, who has signed it, and whether all have."""
    draft = parse_any_charter(text, where)
    return draft, frozenset(draft.names()) - member_faults(draft).keys(), not charter_faults(draft)

"""Writes and parses the file that a member gives to an auditor: its whole ledger, or the passport of one job.

The file is text. Each line is a word, a space, and a value:

    p2pfl ledger 1           or: p2pfl passport 1
    version JSON             each version of the consortium's charter, the present one last
    job JSON                 only in a passport: see `Passport`
    entry ID SIGNATURE BODY
    person ID NAME           only in a ledger: the person at this member who decided on entry ID, if that was recorded
    seal NAME SIGNATURE      the member's signature of the SHA-256 of all bytes before this line

`read_audit_file` checks only the seal. `audit.py` checks the content.
"""

import hashlib
import json
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from pydantic import ValidationError

from p2pfl.core.charter import BaseCharter
from p2pfl.core.errors import InvalidConfig, P2pflError, RemoteError
from p2pfl.core.ledger import TERMS_FILE, Entry, read_entry
from p2pfl.core.settings import Settings
from p2pfl.core.terms import Sha256
from p2pfl.crypto.keyring import Signer, verify_statement
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.results import proof_of
from p2pfl.gossip.consortium.status import job_status
from p2pfl.node.consortium.dataset_choice import lineage
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.job_objects import done_job
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.ledger_versions import read_version
from p2pfl.node.disk.store import read_bytes
from p2pfl.node.disk.tensor_file import tensors_in
from p2pfl.node.jobs.kind import kind_named

PASSPORT_SUFFIX = ".passport"

_DOMAIN = "p2pfl/audit-seal/1"
_HEAD_START = b"p2pfl "
_LEDGER_HEAD = b"p2pfl ledger 1"
_PASSPORT_HEAD = b"p2pfl passport 1"
_SEAL = re.compile(rb"seal ([A-Za-z0-9._-]{1,63}) ((?:[0-9a-f]{128}){1,2})\n")


class NotVerified(P2pflError):
    """A file has been changed, or does not prove what it says."""


class Passport(Settings):
    """What a passport says about its job, beside the entries.

    Attributes:
        id: the job's id.
        terms: the text of the proposal's file of terms.
        files: the SHA-256 of each file that was exported with the passport, by its name.
        tensors: the names of the tensors that the result's digest covers; None if the result is no file of tensors.
        consents: what the sealing member allowed with `--consent`. If None, the key is left out.
    """

    id: Sha256
    terms: str
    files: dict[str, Sha256]
    tensors: list[str] | None
    consents: tuple[str, ...] | None = None


@dataclass(frozen=True)
class AuditFile:
    """The content of a file whose seal is valid. Nothing else in it has been checked."""

    versions: tuple[BaseCharter, ...]
    entries: tuple[Entry, ...]
    passport: Passport | None
    sealed_by: str
    people: dict[str, str]


def ledger_text(file: LedgerFile, signer: Signer) -> bytes:
    """Return a member's whole ledger as a file."""
    return _sealed(file, signer, _versions(file, first=0), passport=None, entries=file.ledger.entries)


def passport_text(file: LedgerFile, signer: Signer, job: JobEntries, exported: Sequence[Path]) -> bytes:
    """Return the passport of a job that is done, for the files that were exported from it.

    Raises:
        InvalidConfig: this member has no result of the job.
    """
    own_job = done_job(file, job)  # the job as this member ran it, with its folders and options
    kind = kind_named(own_job.kind)
    result_file = kind.shared_result  # The name of the file that is the same at all members, if there is one.
    folder = JobFolder(own_job.folder)
    tensors = None
    if result_file and result_file.endswith(".safetensors") and not folder.is_cleaned:
        tensors = sorted(tensors_in(own_job.folder / result_file))
    terms = read_bytes(own_job.files / TERMS_FILE, "the job configuration").decode()
    files = {path.name: sha256_in(path) for path in exported}
    # A folder from a backup made before the job began may lack the options with which it ran.
    consents = kind.consents(own_job) if folder.has_begun else None
    passport = Passport(id=job.id, terms=terms, files=files, tensors=tensors, consents=consents)
    # The signed charges of the jobs that it continues prove the model's total epsilon.
    chain = list(lineage(file, job.id)) if kind.cost(own_job.charter) else [job]
    versions = _versions(file, first=min(file.ledger.versions[each.version].charter.version for each in chain))
    entries = [entry for each in reversed(chain) for entry in _proof(file, each)]
    return _sealed(file, signer, versions, passport, entries)


def _proof(file: LedgerFile, job: JobEntries) -> list[Entry]:
    """Return the entries that go into a passport: only those that show how the job ran.

    If it had all of the job's entries, any member could make it fail the audit by writing a forbidden entry later.
    """
    participants = job_status(file.ledger, job, file.me).participants
    return [] if participants is None else proof_of(job, participants)


def sha256_in(path: Path) -> str:
    """Return the SHA-256 of a file of any size."""
    with path.open("rb") as opened:
        return hashlib.file_digest(opened, "sha256").hexdigest()


def _versions(file: LedgerFile, first: int) -> list[BaseCharter]:
    """Return the charter's versions from the number `first` on, the present one last."""
    earlier = [version.charter for digest, version in file.ledger.versions.items() if digest != file.ledger.present]
    wanted = [charter for charter in earlier if charter.version >= first]
    return [*sorted(wanted, key=lambda charter: charter.version), file.charter]


def _sealed(
    file: LedgerFile, signer: Signer, versions: list[BaseCharter], passport: Passport | None, entries: Iterable[Entry]
) -> bytes:
    lines = [_LEDGER_HEAD if passport is None else _PASSPORT_HEAD]
    lines += [b"version " + charter.model_dump_json(exclude_none=True).encode() for charter in versions]
    if passport is not None:
        lines.append(b"job " + passport.model_dump_json(exclude_defaults=True).encode())
    lines += [b"entry " + entry.line for entry in entries]
    if passport is None:  # a passport travels with its model, and so names nobody
        lines += [f"person {entry_id} {name}".encode() for entry_id, name in sorted(file.people().items())]
    text = b"".join(line + b"\n" for line in lines)
    return text + f"seal {file.me} {signer.sign(_DOMAIN, hashlib.sha256(text).digest()).hex()}\n".encode()


def is_audit_file(path: Path) -> bool:
    """Return whether a file begins like an exported ledger or a passport."""
    with path.open("rb") as opened:
        return opened.read(len(_HEAD_START)) == _HEAD_START


def read_audit_file(text: bytes, where: str) -> AuditFile:
    """Read a file, and check its seal.

    Raises:
        NotVerified: the text is no ledger and no provenance record, or a byte of it has been changed.
    """
    seal_start = text.rfind(b"\n", 0, len(text) - 1) + 1  # Where the last line begins.
    sealed = text[:seal_start]
    lines = sealed.split(b"\n")[:-1]
    seal = _SEAL.fullmatch(text, seal_start)
    if not lines or lines[0] not in (_LEDGER_HEAD, _PASSPORT_HEAD) or seal is None:
        raise NotVerified(
            f"{where}: has been changed, or is no file of `p2pfl ledger --output` or `p2pfl export --passport`; ask "
            "for it again, and have it sent as it is"
        )
    name, signature_hex = (group.decode() for group in seal.groups())
    content = _read_lines(lines[1:], where)
    changed = NotVerified(f"{where}: has been changed since {name} sealed it; ask for the file again")
    member = content.versions[-1].member(name) if content.versions else None
    expected_passports = 1 if lines[0] == _PASSPORT_HEAD else 0
    if member is None or len(content.passports) != expected_passports:
        raise changed
    suite = content.versions[-1].security.suite
    try:
        verify_statement(suite, member, _DOMAIN, hashlib.sha256(sealed).digest(), bytes.fromhex(signature_hex))
    except (RemoteError, InvalidConfig) as error:
        raise changed from error
    passport = content.passports[0] if content.passports else None
    return AuditFile(tuple(content.versions), tuple(content.entries), passport, name, content.people)


@dataclass
class _Lines:
    """What the lines of a file say, by their first word."""

    versions: list[BaseCharter] = field(default_factory=list)
    passports: list[Passport] = field(default_factory=list)
    entries: list[Entry] = field(default_factory=list)
    people: dict[str, str] = field(default_factory=dict)


def _read_lines(lines: list[bytes], where: str) -> _Lines:
    """Read the lines between a file's first line and its seal."""
    content = _Lines()
    for number, line in enumerate(lines, start=2):
        word, _, value = line.partition(b" ")
        unreadable = f"{where}: line {number} has been changed, or needs a later release"
        try:
            if word == b"version":
                content.versions.append(read_version(json.loads(value), where))
            elif word == b"job":
                content.passports.append(Passport.model_validate_json(value))
            elif word == b"entry":
                content.entries.append(read_entry(value))
            elif word == b"person":
                entry_id, person = value.decode().split(" ", 1)
                content.people[entry_id] = person
            else:
                raise NotVerified(unreadable)
        except (RemoteError, InvalidConfig, ValidationError, ValueError, RecursionError) as error:
            raise NotVerified(unreadable) from error
    return content

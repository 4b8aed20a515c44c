"""The file that a member gives to an auditor: its whole ledger, or the passport of one job. `audit` checks it.

It is text. Each line is a word, a space, and a value:

    p2pfl ledger 1           or: p2pfl passport 1
    version JSON             each version of the consortium's charter, the present one last
    job JSON                 only in a passport: see `Passport`
    entry ID SIGNATURE BODY
    seal NAME SIGNATURE      the member's signature of the SHA-256 of all bytes before this line
"""

import hashlib
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from pydantic import ValidationError

from p2pfl.core.charter import BaseCharter
from p2pfl.core.errors import InvalidConfig, P2pflError, RemoteError
from p2pfl.core.ledger import TERMS_FILE, Approve, End, Entry, Sign, Start, read_entry
from p2pfl.core.settings import Settings
from p2pfl.core.terms import Sha256
from p2pfl.crypto.keyring import Signer, verify_statement
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.rules import standing
from p2pfl.node.consortium.decisions import finished_job
from p2pfl.node.consortium.ledger_file import LedgerFile, read_version
from p2pfl.node.disk.store import read_bytes
from p2pfl.node.disk.tensor_file import tensors_in
from p2pfl.node.jobs.kinds import kind_named

PASSPORT_SUFFIX = ".passport"
MAX_BYTES = 1 << 30
"""The largest file that is read: some two million entries."""

_DOMAIN = "p2pfl/audit-seal/1"
_HEADS = {False: b"p2pfl ledger 1", True: b"p2pfl passport 1"}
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
    """

    id: Sha256
    terms: str
    files: dict[str, Sha256]
    tensors: list[str] | None


@dataclass(frozen=True)
class AuditFile:
    """The content of a file whose seal is valid. Nothing else in it has been checked."""

    versions: tuple[BaseCharter, ...]
    entries: tuple[Entry, ...]
    passport: Passport | None
    sealed_by: str


def ledger_text(file: LedgerFile, signer: Signer) -> bytes:
    """Return a member's whole ledger as a file."""
    return _sealed(file, signer, _versions(file, 0), None, file.ledger.entries)


def passport_text(file: LedgerFile, signer: Signer, job: JobEntries, exported: Sequence[Path]) -> bytes:
    """Return the passport of a job that is done, for the files that were exported from it.

    Raises:
        InvalidConfig: this member has no result of the job.
    """
    own = finished_job(file, job)
    shared = kind_named(own.kind).shared_result
    tensors = sorted(tensors_in(own.folder / shared)) if shared and shared.endswith(".safetensors") else None
    terms = read_bytes(own.files / TERMS_FILE, "the job's terms").decode()
    passport = Passport(
        id=job.id, terms=terms, files={each.name: sha256_in(each) for each in exported}, tensors=tensors
    )
    versions = _versions(file, file.ledger.versions[job.version].charter.version)
    return _sealed(file, signer, versions, passport, _proof(file, job))


def _proof(file: LedgerFile, job: JobEntries) -> Iterator[Entry]:
    """Yield the entries that show how a job ran. Else any member could void its passport by breaking a rule later."""
    lineup = standing(file.ledger, job, file.me).lineup
    if lineup is None:
        return
    for entry in job.entries:
        content = entry.body.content
        if isinstance(content, Start | Sign):
            counts = entry.id == lineup.start or content == lineup.signs.get(entry.author)
        elif isinstance(content, Approve | End):
            counts = entry.author in lineup.members
        else:
            counts = True
        if counts:
            yield entry


def sha256_in(path: Path) -> str:
    """Return the SHA-256 of a file of any size."""
    with path.open("rb") as opened:
        return hashlib.file_digest(opened, "sha256").hexdigest()


def _versions(file: LedgerFile, first: int) -> list[BaseCharter]:
    earlier = [version.charter for digest, version in file.ledger.versions.items() if digest != file.ledger.present]
    return [*sorted((each for each in earlier if each.version >= first), key=lambda each: each.version), file.charter]


def _sealed(
    file: LedgerFile, signer: Signer, versions: list[BaseCharter], passport: Passport | None, entries: Iterable[Entry]
) -> bytes:
    lines = [_HEADS[passport is not None]]
    lines += [b"version " + each.model_dump_json(exclude_none=True).encode() for each in versions]
    lines += [] if passport is None else [b"job " + passport.model_dump_json().encode()]
    text = b"".join(line + b"\n" for line in (*lines, *(b"entry " + entry.line for entry in entries)))
    return text + f"seal {file.me} {signer.sign(_DOMAIN, hashlib.sha256(text).digest()).hex()}\n".encode()


def is_audit_file(path: Path) -> bool:
    """Return whether a file begins like one of these."""
    with path.open("rb") as opened:
        return opened.read(6) == b"p2pfl "


def read_audit_file(text: bytes, where: str) -> AuditFile:
    """Read a file, and check its seal.

    Raises:
        NotVerified: it is no such file, or a byte of it has been changed.
    """
    start = text.rfind(b"\n", 0, len(text) - 1) + 1
    lines, seal = text[:start].split(b"\n")[:-1], _SEAL.fullmatch(text, start)
    if not lines or lines[0] not in _HEADS.values() or seal is None:
        raise NotVerified(
            f"{where}: has been changed, or is no file of `p2pfl ledger --output` or `p2pfl export --passport`; ask "
            "for it again, and have it sent as it is"
        )
    versions, entries, passports = [], [], []
    for number, line in enumerate(lines[1:], 2):
        word, _, value = line.partition(b" ")
        try:
            if word == b"version":
                versions.append(read_version(json.loads(value), where))
            elif word == b"job":
                passports.append(Passport.model_validate_json(value))
            else:
                entries.append(read_entry(value if word == b"entry" else b""))
        except (RemoteError, InvalidConfig, ValidationError, ValueError, RecursionError) as error:
            raise NotVerified(f"{where}: line {number} has been changed, or needs a later release") from error
    name = seal[1].decode()
    member = versions[-1].member(name) if versions else None
    try:
        if member is None or len(passports) != (lines[0] == _HEADS[True]):
            raise InvalidConfig(name)  # noqa: TRY301
        signature = bytes.fromhex(seal[2].decode())
        verify_statement(versions[-1].security.suite, member, _DOMAIN, hashlib.sha256(text[:start]).digest(), signature)
    except (RemoteError, InvalidConfig) as error:
        raise NotVerified(f"{where}: has been changed since {name} sealed it; ask for the file again") from error
    return AuditFile(tuple(versions), tuple(entries), next(iter(passports), None), name)

"""Writes and checks the file that a member gives to an auditor: its whole ledger, or the passport of one job.

The file is text. Each line is a word, a space, and a value:

    p2pfl ledger 1           or: p2pfl passport 1
    version JSON             each version of the consortium's charter, the present one last
    job JSON                 only in a passport: see `Passport`
    entry ID SIGNATURE BODY
    seal NAME SIGNATURE      the member's signature of the SHA-256 of all bytes before this line

The check needs no network and no member's folder.

Anybody can make up a consortium with keys of their own. So the check ends with a version's code, which the auditor
must get from a member. And only a second member's copy shows that the newest entries are all there.
"""

import hashlib
import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from pydantic import ValidationError

from p2pfl.core.charter import BaseCharter
from p2pfl.core.errors import InvalidConfig, P2pflError, RemoteError
from p2pfl.core.ledger import TERMS_FILE, Approve, End, Entry, Sign, Start, read_entry
from p2pfl.core.settings import Settings
from p2pfl.core.terms import Sha256
from p2pfl.core.verdict import Judgment
from p2pfl.crypto.charter import charter_faults, comparison_code, is_code
from p2pfl.crypto.keyring import Signer, verify_statement
from p2pfl.gossip.consortium.entries import verify_entry
from p2pfl.gossip.consortium.ledger import JobEntries, Ledger, Version
from p2pfl.gossip.consortium.rules import Participants, proof_of, proposal_of, standing, valid_starts
from p2pfl.node.consortium.decisions import finished_job
from p2pfl.node.consortium.job_folder import job_charter, terms_in
from p2pfl.node.consortium.ledger_file import LedgerFile, read_version
from p2pfl.node.disk.store import read_bytes
from p2pfl.node.disk.tensor_file import tensors_digest, tensors_in
from p2pfl.node.jobs.kind import Job, Summary, kind_named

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


def _proof(file: LedgerFile, job: JobEntries) -> list[Entry]:
    """Return the entries of a passport. With all of them, any member could void it by breaking a rule later."""
    participants = standing(file.ledger, job, file.me).participants
    return [] if participants is None else proof_of(job, participants)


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


@dataclass
class Audit:
    """What a file proves. Its hashes and signatures are valid.

    Attributes:
        consortium: the consortium's name.
        sealed_by: the member that wrote the file.
        members: the members of each version, by its number.
        codes: the code of each version that no later one in the file vouches for. The auditor must compare them.
        entries: how many there are.
        jobs: how many there are in each state.
        notes: what is unusual, and can have an honest cause.
        findings: what only a member that broke the rules, or an incomplete copy, explains.
        job: a passport's job: its id, kind and title.
        summary: its six lines.
        judgment: the verdict on its terms.
        approvals: who approved its terms, and whether a `person` or a `policy` did.
        named_by: the members that name the same result as the one that wrote the file.
        files: for each exported file, what has been checked.
    """

    consortium: str
    sealed_by: str
    members: dict[int, tuple[str, ...]]
    codes: dict[int, str]
    entries: int
    jobs: dict[str, int]
    notes: list[str] = field(default_factory=list)
    findings: list[str] = field(default_factory=list)
    job: dict[str, str] | None = None
    summary: Summary | None = None
    judgment: Judgment | None = None
    approvals: dict[str, str] = field(default_factory=dict)
    named_by: tuple[str, ...] = ()
    files: dict[str, str] = field(default_factory=dict)


def audit(path: Path, model: Path | None = None, codes: Sequence[str] = ()) -> Audit:
    """Check a ledger, a passport, or a model with its passport beside it.

    Args:
        path: the file.
        model: the model that a passport is for; None for the files beside it that it names.
        codes: as a member gave them, the code of the present version, and of each that no later one continues. Without
            any, the comparison is left to the caller.

    Raises:
        InvalidConfig: a file cannot be read.
        NotVerified: a file has been changed, or a signature is wrong.
    """
    if path.is_dir():
        raise InvalidConfig(
            f"{path}: is a folder; a member writes the file to verify with `p2pfl ledger --output FILE`"
        )
    beside = path.with_name(path.name + PASSPORT_SUFFIX)
    if model is None and path.exists() and beside.exists() and not is_audit_file(path):
        path, model = beside, path
    if path.exists() and path.stat().st_size > MAX_BYTES:
        raise InvalidConfig(f"{path}: is larger than {MAX_BYTES} bytes, so it is no ledger; name the right file")
    file = read_audit_file(read_bytes(path, "the file to verify"), str(path))
    if model is not None and file.passport is None:
        raise InvalidConfig(f"{path}: is a ledger, and names no model; use --model with a passport")
    try:
        ledger = _ledger_of(file)
        found = _audit_of(file, ledger)
        if file.passport is not None:
            result = _check_job(found, ledger, file.passport)
            _check_files(found, file.passport, result, path.parent, model)
    except (RemoteError, InvalidConfig) as error:
        raise NotVerified(f"{path}: {error}") from error
    if codes:
        given = {each.version for each in file.versions if any(is_code(code, each) for code in codes)}
        if (present := file.versions[-1].version) not in given:
            raise NotVerified(f"{path}: version {present} in it has another code, so it is of other members")
        found.codes = {number: code for number, code in found.codes.items() if number not in given}
        # The member that seals could have made up such a version, with keys of its own under the others' names.
        found.findings += [
            f"no code that you gave vouches for version {number}; get its code from another member than "
            f"{file.sealed_by}, and add it with --code"
            for number in found.codes
        ]
    return found


def _ledger_of(file: AuditFile) -> Ledger:
    ledger = Ledger()
    for charter in file.versions:
        for fault in charter_faults(charter):
            raise InvalidConfig(f"version {charter.version} is not in force: {fault}")
        ledger.present = charter.hash().hex()
        ledger.versions[ledger.present] = Version(charter, 0.0)
    # Else a made-up version could stand behind the number and the code of a true one.
    if len({charter.version for charter in file.versions}) < len(file.versions):
        raise InvalidConfig("has two versions of the charter with the same number")
    for entry in file.entries:
        if entry.body.version not in ledger.versions:
            raise InvalidConfig(f"entry {entry.id[:8]} belongs to a version of the charter that is not in the file")
        verify_entry(entry, ledger.versions[entry.body.version].charter)
        ledger.add(entry)
    return ledger


def _audit_of(file: AuditFile, ledger: Ledger) -> Audit:
    vouched = {charter.continues for charter in file.versions}
    found = Audit(
        consortium=file.versions[-1].name,
        sealed_by=file.sealed_by,
        members={charter.version: charter.names() for charter in file.versions},
        codes={each.version: comparison_code(each) for each in file.versions if each.hash().hex() not in vouched},
        entries=len(ledger.entries),
        jobs=dict(Counter(standing(ledger, job, "").state.value for job in ledger.proposals())),
    )
    for job in ledger.proposals():
        found.findings += _broken_rules(ledger, job)
    if file.passport is None:
        _check_chains(found, ledger)
    return found


def _check_chains(found: Audit, ledger: Ledger) -> None:
    """Check that each author's entries name one another without a gap or a fork."""
    followers = Counter((entry.body.version, entry.author, entry.body.previous) for entry in ledger.entries)
    gaps, forks = Counter[tuple[str, str]](), set()
    for (version, author, previous), count in followers.items():
        gaps[version, author] += previous is not None and ledger.place(previous) is None
        forks |= {author} if count > 1 else set()
    for (version, author), count in sorted((+gaps).items()):
        text = (
            f"{count} or more entries of {author} under version {ledger.versions[version].charter.version} are missing"
        )
        if version == ledger.present:
            found.findings.append(f"{text}; ask for the ledger again when the peers have been connected")
        else:
            found.notes.append(f"{text}; members complete only the signatures and ends of an earlier version")
    found.notes += [f"the entries of {name} fork, as after a restored backup" for name in sorted(forks)]


def _broken_rules(ledger: Ledger, job: JobEntries) -> Iterator[str]:
    what, valid = f"job {job.id[:8]}", {participants.start: participants for participants in valid_starts(ledger, job)}
    known = {entry.id for entry in job.entries}
    signs = Counter(author for author, _ in {(entry.author, sign.charter) for entry, sign in job.of(Sign)})
    yield from (f"{what}: {name} has signed it {count} times" for name, count in sorted(signs.items()) if count > 1)
    for entry, start in job.of(Start):
        if entry.id not in valid and known.issuperset(start.approvals):
            yield f"{what}: {entry.author} has written a start that the rules do not allow"
    for entry, sign in job.of(Sign):
        if sign.start in valid and entry.author not in valid[sign.start].signs:
            yield f"{what}: {entry.author} has signed another charter than the others, or with a wrong salt"
    for entry, end in job.of(End):
        if end.outcome == "done" and job.first(Sign, entry.author) is None and job.version == ledger.present:
            yield f"{what}: {entry.author} names a result, and has not signed"
    for entry, _ in job.of(Approve):
        if entry.author not in proposal_of(job).invited:
            yield f"{what}: {entry.author} has approved it, and is not invited"


def _check_job(found: Audit, ledger: Ledger, passport: Passport) -> str:
    """Check that all of the job's members signed the passport's terms; return the result that it is for."""
    job = ledger.job(passport.id)
    if job is None or hashlib.sha256(passport.terms.encode()).hexdigest() != proposal_of(job).files[TERMS_FILE].sha256:
        raise InvalidConfig("its terms are not those of the proposal")
    proposal, version = proposal_of(job), ledger.versions[job.version].charter
    participants, end = standing(ledger, job, found.sealed_by).participants, job.first(End, found.sealed_by)
    if participants is None or found.sealed_by not in participants.members or end is None or end.result is None:
        raise InvalidConfig(f"{found.sealed_by} names no result of the job")
    charter = job_charter(version, job, terms_in(passport.terms.encode()), participants)
    for fault in charter_faults(charter):
        raise InvalidConfig(f"the job's charter is not in force: {fault}")
    shown = Job(
        job.id, proposal.kind, charter, job.proposer, len(participants.members), proposal.continues, Path("JOB")
    )
    found.job = {"id": job.id, "kind": proposal.kind, "title": proposal.title, "result": end.result}
    found.summary = kind_named(proposal.kind).summary(shown)
    found.judgment = shown.judgment()
    found.approvals = {
        name: "policy" if each.policy else "person" for name, each in sorted(participants.members.items())
    }
    found.named_by = _naming(job, participants, end.result)
    if others := sorted(participants.members.keys() - {*found.named_by}):
        found.notes.append(f"{', '.join(others)}: no such result is named in this file")
    return end.result


def _naming(job: JobEntries, participants: Participants, result: str) -> tuple[str, ...]:
    return tuple(
        sorted({entry.author for entry, end in job.of(End) if end.result == result} & participants.members.keys())
    )


def _check_files(found: Audit, passport: Passport, result: str, folder: Path, model: Path | None) -> None:
    paths = [model] if model is not None else [folder / Path(name).name for name in passport.files]
    for path in paths:
        if not path.is_file():
            if model is not None:
                raise InvalidConfig(f"there is no file {model}")
            found.files[path.name] = "is not beside the passport, and has not been checked; name it with --model"
            continue
        is_exported, wanted = sha256_in(path) in passport.files.values(), passport.tensors
        if passport.files and not is_exported:
            raise InvalidConfig(f"{path} has been changed, or is not the model that the passport is for")
        if wanted is None or path.suffix.lower() == ".onnx":
            if not is_exported:
                raise InvalidConfig(f"names no file, so it says nothing about {path}")
            found.files[path.name] = f"is as {found.sealed_by} exported it; only that member says that it is the result"
        elif tensors_digest(path, wanted) == result:
            found.files[path.name] = (
                f"has the {len(wanted)} tensors that {', '.join(found.named_by)} name as the result"
            )
        else:
            raise InvalidConfig(f"the tensors of {path} are not the result that the members name")

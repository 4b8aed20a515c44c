"""Writes and checks the file that a member gives to an auditor: its whole ledger, or the passport of one job.

A passport proves who signed a job's terms, and which result they name. It travels with an exported model.

The file is text. Each line is a word, a space, and a value:

    p2pfl ledger 1           or: p2pfl passport 1
    version JSON             each version of the consortium's charter, the present one last
    job JSON                 only in a passport: see `Passport`
    entry ID SIGNATURE BODY
    person ID NAME           only in a ledger whose member records names: who decided its entry with this id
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
from p2pfl.crypto.charter.comparison_code import comparison_code, is_code
from p2pfl.crypto.charter.signing import charter_faults
from p2pfl.crypto.keyring import Signer, verify_statement
from p2pfl.gossip.consortium.entries import verify_entry
from p2pfl.gossip.consortium.ledger import JobEntries, Ledger, Version
from p2pfl.gossip.consortium.rules import Participants, job_status, proof_of, proposal_of, valid_starts
from p2pfl.node.consortium.decisions import done_job
from p2pfl.node.consortium.job_folder import JobFolder, job_charter, terms_in
from p2pfl.node.consortium.ledger_file import LedgerFile, read_version
from p2pfl.node.disk.store import read_bytes
from p2pfl.node.disk.tensor_file import tensors_digest, tensors_in
from p2pfl.node.jobs.kind import Job, Summary, kind_named

PASSPORT_SUFFIX = ".passport"
MAX_BYTES = 1 << 30
"""The largest file that is read: some two million entries."""

_DOMAIN = "p2pfl/audit-seal/1"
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
        consents: `Kind.consents` of the member that seals. For None the key is left out, which release 0.2 needs.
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
    own = done_job(file, job)
    kind = kind_named(own.kind)
    shared = kind.shared_result
    folder = JobFolder(own.folder)
    tensors = None
    if shared and shared.endswith(".safetensors") and not folder.is_cleaned:
        tensors = sorted(tensors_in(own.folder / shared))
    terms = read_bytes(own.files / TERMS_FILE, "the job's terms").decode()
    files = {path.name: sha256_in(path) for path in exported}
    # A folder from a backup made before the job began may lack the options with which it ran.
    consents = kind.consents(own) if folder.has_begun else None
    passport = Passport(id=job.id, terms=terms, files=files, tensors=tensors, consents=consents)
    versions = _versions(file, file.ledger.versions[job.version].charter.version)
    return _sealed(file, signer, versions, passport, _proof(file, job))


def _proof(file: LedgerFile, job: JobEntries) -> list[Entry]:
    """Return the entries of a passport. With all of them, any member could void it by breaking a rule later."""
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
        return opened.read(6) == b"p2pfl "


def read_audit_file(text: bytes, where: str) -> AuditFile:
    """Read a file, and check its seal.

    Raises:
        NotVerified: the text is no ledger and no passport, or a byte of it has been changed.
    """
    seal_start = text.rfind(b"\n", 0, len(text) - 1) + 1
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
    for number, line in enumerate(lines, 2):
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
        datasets: each member's own name for the data set that it gave.
        named_by: the members that name the same result as the one that wrote the file.
        files: for each exported file, what has been checked.
        people: the decisions for which the member that wrote the file names a person: `job`, `type` and `person`.
        consents: what that member says it gave with `--consent`; None unless it is a partner in vertical trees.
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
    datasets: dict[str, str] = field(default_factory=dict)
    people: list[dict[str, str]] = field(default_factory=list)
    consents: tuple[str, ...] | None = None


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
    is_path_of_model = model is None and path.exists() and beside.exists() and not is_audit_file(path)
    if is_path_of_model:
        model = path
        path = beside
    if path.exists() and path.stat().st_size > MAX_BYTES:
        raise InvalidConfig(f"{path}: is larger than {MAX_BYTES} bytes, so it is no ledger; name the right file")
    file = read_audit_file(read_bytes(path, "the file to verify"), str(path))
    if model is not None and file.passport is None:
        raise InvalidConfig(f"{path}: is a ledger, and names no model; use --model with a passport")
    try:
        ledger = _ledger_of(file)
        report = _audit_of(file, ledger)
        if file.passport is not None:
            result = _check_job(report, ledger, file.passport)
            _check_files(report, file.passport, result, path.parent, model)
    except (RemoteError, InvalidConfig) as error:
        raise NotVerified(f"{path}: {error}") from error
    if codes:
        _check_codes(report, file, codes, path)
    return report


def _check_codes(report: Audit, file: AuditFile, codes: Sequence[str], path: Path) -> None:
    """Compare the codes that members gave with the file's versions; leave in `report.codes` those without one."""
    confirmed = {charter.version for charter in file.versions if any(is_code(code, charter) for code in codes)}
    present = file.versions[-1].version
    if present not in confirmed:
        raise NotVerified(f"{path}: version {present} in it has another code, so it is of other members")
    report.codes = {number: code for number, code in report.codes.items() if number not in confirmed}
    # The member that seals could have made up such a version, with keys of its own under the others' names.
    report.findings += [
        f"no code that you gave vouches for version {number}; get its code from another member than "
        f"{file.sealed_by}, and add it with --code"
        for number in report.codes
    ]


def _ledger_of(file: AuditFile) -> Ledger:
    """Return the ledger in a file, with the signatures of all its versions and entries checked."""
    ledger = Ledger()
    for charter in file.versions:
        if faults := charter_faults(charter):
            raise InvalidConfig(f"version {charter.version} is not in force: {faults[0]}")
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
    """Return the report on a file's entries."""
    # A version names the hash of the one that it continues, and so vouches for it.
    vouched = {charter.continues for charter in file.versions}
    report = Audit(
        consortium=file.versions[-1].name,
        sealed_by=file.sealed_by,
        members={charter.version: charter.names() for charter in file.versions},
        codes={each.version: comparison_code(each) for each in file.versions if each.hash().hex() not in vouched},
        entries=len(ledger.entries),
        jobs=dict(Counter(job_status(ledger, job, "").state.value for job in ledger.proposals())),
    )
    report.people = [
        {"job": entry.job, "type": entry.body.content.type, "person": file.people[entry.id]}
        for entry in ledger.entries
        if entry.id in file.people and entry.author == file.sealed_by  # a member speaks only for its own people
    ]
    for job in ledger.proposals():
        report.findings += _broken_rules(ledger, job)
    if file.passport is None:
        _check_chains(report, ledger)
    return report


def _check_chains(report: Audit, ledger: Ledger) -> None:
    """Check that each author's entries name one another without a gap or a fork."""
    # Each entry names its author's previous one. If that is missing, there is a gap; if two name the same, a fork.
    followers = Counter((entry.body.version, entry.author, entry.body.previous) for entry in ledger.entries)
    gaps: Counter[tuple[str, str]] = Counter()
    forks = set()
    for (version, author, previous), count in followers.items():
        if previous is not None and ledger.place(previous) is None:
            gaps[version, author] += 1
        if count > 1:
            forks.add(author)
    for (version, author), count in sorted(gaps.items()):
        number = ledger.versions[version].charter.version
        text = f"{count} or more entries of {author} under version {number} are missing"
        if version == ledger.present:
            report.findings.append(f"{text}; ask for the ledger again when the peers have been connected")
        else:
            report.notes.append(f"{text}; members complete only the signatures and ends of an earlier version")
    report.notes += [f"the entries of {name} fork, as after a restored backup" for name in sorted(forks)]


def _broken_rules(ledger: Ledger, job: JobEntries) -> Iterator[str]:
    """Yield a line for each entry of a job that an honest member would not have written."""
    what = f"job {job.id[:8]}"
    allowed_starts = {participants.start: participants for participants in valid_starts(ledger, job)}
    entry_ids = {entry.id for entry in job.entries}
    signed_charters = {(entry.author, sign.charter) for entry, sign in job.of(Sign)}
    for name, count in sorted(Counter(author for author, _ in signed_charters).items()):
        if count > 1:
            yield f"{what}: {name} has signed it {count} times"
    for entry, start in job.of(Start):
        has_its_approvals = entry_ids.issuperset(start.approvals)  # else this copy cannot tell
        if entry.id not in allowed_starts and has_its_approvals:
            yield f"{what}: {entry.author} has written a start that the rules do not allow"
    for entry, sign in job.of(Sign):
        if sign.start in allowed_starts and entry.author not in allowed_starts[sign.start].signs:
            yield f"{what}: {entry.author} has signed another charter than the others, or with a wrong salt"
    for entry, end in job.of(End):
        if end.outcome == "done" and job.first(Sign, entry.author) is None and job.version == ledger.present:
            yield f"{what}: {entry.author} names a result, and has not signed"
    for entry, _ in job.of(Approve):
        if entry.author not in proposal_of(job).invited:
            yield f"{what}: {entry.author} has approved it, and is not invited"


def _check_job(report: Audit, ledger: Ledger, passport: Passport) -> str:
    """Check that all of the job's members signed the passport's terms; return the result that it is for."""
    job = ledger.job(passport.id)
    if job is None or hashlib.sha256(passport.terms.encode()).hexdigest() != proposal_of(job).files[TERMS_FILE].sha256:
        raise InvalidConfig("its terms are not those of the proposal")
    proposal = proposal_of(job)
    version = ledger.versions[job.version].charter
    participants = job_status(ledger, job, report.sealed_by).participants
    end = job.first(End, report.sealed_by)
    if participants is None or report.sealed_by not in participants.members or end is None or end.result is None:
        raise InvalidConfig(f"{report.sealed_by} names no result of the job")
    charter = job_charter(version, job, terms_in(passport.terms.encode()), participants)
    if faults := charter_faults(charter):
        raise InvalidConfig(f"the job's charter is not in force: {faults[0]}")
    shown = Job(
        job.id, proposal.kind, charter, job.proposer, len(participants.members), proposal.continues, Path("JOB")
    )
    report.job = {"id": job.id, "kind": proposal.kind, "title": proposal.title, "result": end.result}
    report.summary = kind_named(proposal.kind).summary(shown)
    report.judgment = shown.judgment()
    report.approvals = {
        name: "policy" if each.policy else "person" for name, each in sorted(participants.members.items())
    }
    report.datasets = participants.datasets
    report.consents = passport.consents
    report.named_by = _members_naming(job, participants, end.result)
    if others := sorted(participants.members.keys() - {*report.named_by}):
        report.notes.append(f"{', '.join(others)}: no such result is named in this file")
    return end.result


def _members_naming(job: JobEntries, participants: Participants, result: str) -> tuple[str, ...]:
    """Return the job's members whose end names this result."""
    authors = {entry.author for entry, end in job.of(End) if end.result == result}
    return tuple(sorted(authors & participants.members.keys()))


def _check_files(report: Audit, passport: Passport, result: str, folder: Path, model: Path | None) -> None:
    """Check `model`, or else the files in `folder` that the passport names, against their hashes and the result."""
    paths = [model] if model is not None else [folder / Path(name).name for name in passport.files]
    for path in paths:
        if not path.is_file():
            if model is not None:
                raise InvalidConfig(f"there is no file {model}")
            report.files[path.name] = "is not beside the passport, and has not been checked; name it with --model"
            continue
        is_exported = sha256_in(path) in passport.files.values()
        tensor_names = passport.tensors
        if passport.files and not is_exported:
            raise InvalidConfig(f"{path} has been changed, or is not the model that the passport is for")
        # The members' digest covers tensors. Of any other file, only the exporter's hash can be checked.
        if tensor_names is None or path.suffix.lower() == ".onnx":
            if not is_exported:
                raise InvalidConfig(f"names no file, so it says nothing about {path}")
            report.files[path.name] = (
                f"is as {report.sealed_by} exported it; only that member says that it is the result"
            )
        elif tensors_digest(path, tensor_names) == result:
            report.files[path.name] = (
                f"has the {len(tensor_names)} tensors that {', '.join(report.named_by)} name as the result"
            )
        else:
            raise InvalidConfig(f"the tensors of {path} are not the result that the members name")

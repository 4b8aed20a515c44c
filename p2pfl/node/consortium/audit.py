"""Verifies an exported ledger or passport, and reports what it proves. Needs no network and no member's folder.

A ledger is checked for missing and dishonest entries. A passport must show that all of the job's members signed its
terms, and the exported files are compared with the result that they name.

Signatures are checked against the file's own charters, which anybody can make up. So the auditor must get a version's
code from a member. And only a second member's copy shows that the newest entries are all there.
"""

import hashlib
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from p2pfl.core.errors import InvalidConfig, RemoteError
from p2pfl.core.ledger import TERMS_FILE, Approve, End, Sign, Start
from p2pfl.core.text import rounded_up
from p2pfl.core.total_epsilon import Total, named
from p2pfl.core.verdict import Judgment
from p2pfl.crypto.charter.comparison_code import comparison_code, is_code
from p2pfl.crypto.charter.signing import charter_faults
from p2pfl.gossip.consortium.entries import verify_entry
from p2pfl.gossip.consortium.ledger import JobEntries, Ledger, Version
from p2pfl.gossip.consortium.participants import Participants, proposal_of, valid_starts
from p2pfl.gossip.consortium.results import ReportedModels, agreeing_members
from p2pfl.gossip.consortium.status import job_status
from p2pfl.node.consortium.audit_file import (
    PASSPORT_SUFFIX,
    AuditFile,
    NotVerified,
    Passport,
    is_audit_file,
    read_audit_file,
    sha256_in,
)
from p2pfl.node.consortium.chain_epsilon import chain_epsilon
from p2pfl.node.consortium.job_folder import terms_in
from p2pfl.node.consortium.job_objects import job_charter
from p2pfl.node.disk.store import read_bytes
from p2pfl.node.disk.tensor_file import tensors_digest
from p2pfl.node.jobs.kind import Fact, Family, Job, Summary, approved_person, family_of, judgment_of, kind_named
from p2pfl.node.jobs.training.participation import Count

MAX_BYTES = 1 << 30
"""The largest file that is read: some two million entries."""


@dataclass
class Audit:
    """What a file proves. Its hashes and signatures are valid.

    Attributes:
        consortium: the consortium's name.
        sealed_by: the member that wrote the file.
        members: the members of each version, by its number.
        codes: the codes that the auditor must still compare, by version. A version needs none if the next one is in the
            file, since that contains its hash.
        entries: the number of entries.
        jobs: the number of jobs in each state.
        notes: what is unusual, and can have an honest cause.
        findings: what only a member that broke the rules, or an incomplete copy, explains.
        job: for a passport, the job's id, kind, title, note and result. The fields up to `datasets` are about that job.
        summary, facts: what the job reads, sends and reveals, for programs and as approvers were shown it.
        judgment: what its terms can reveal about one person.
        approvals: who approved its terms, and whether a `person` or a `policy` did.
        named_by: the members that name the same result as the one that wrote the file.
        files: for each exported file, what has been checked.
        datasets: each member's own name for the dataset that it gave.
        people: the decisions for which the member that wrote the file names a person: `job`, `type` and `person`.
        consents: what that member says it gave with `--consent`; None unless it is a partner in a vertical job.
        rounds: for a training, in how many rounds each member states that it took part: `least` to `most` of `rounds`.
        warnings: for each training whose members report different models, who reports which.
        total_epsilon: of a job with DP together with those that it continues, at the member where that is largest.
            None if it continues none, or if a job is `uncovered`.
        uncovered: the jobs of that chain for which the file shows no bound, or only one for another unit.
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
    facts: list[Fact] = field(default_factory=list, kw_only=True)
    judgment: Judgment | None = None
    approvals: dict[str, str] = field(default_factory=dict)
    named_by: tuple[str, ...] = ()
    files: dict[str, str] = field(default_factory=dict)
    datasets: dict[str, str] = field(default_factory=dict)
    people: list[dict[str, str]] = field(default_factory=list)
    consents: tuple[str, ...] | None = None
    rounds: dict[str, dict[str, int]] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    total_epsilon: float | None = None
    uncovered: list[str] = field(default_factory=list)


def audit(path: Path, model: Path | None = None, codes: Sequence[str] = ()) -> Audit:
    """Check a ledger, a passport, or a model with its passport beside it.

    Args:
        path: the file.
        model: the model that a passport is for; None for the files beside it that it names.
        codes: the codes that the auditor has got from a member; see `Audit.codes`. Without any, the comparison is left
            to the caller.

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
        raise InvalidConfig(f"{path}: is a ledger, and names no model; use --model with a provenance record")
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
    """Confirm the file's versions by the `codes` that members gave. Only unconfirmed ones stay in `report.codes`."""
    confirmed = {charter.version for charter in file.versions if any(is_code(code, charter) for code in codes)}
    present = file.versions[-1].version
    if present not in confirmed:
        raise NotVerified(f"{path}: version {present} in it has another fingerprint, so it is of other members")
    report.codes = {number: code for number, code in report.codes.items() if number not in confirmed}
    # The file's author, `sealed_by`, could have made up an unconfirmed version, with own keys under the others' names.
    report.findings += [
        f"no fingerprint that you gave vouches for version {number}; get its fingerprint from another member than "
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
        ledger.versions[ledger.present] = Version(charter, since=0.0)
    # Codes are reported by version number, so a forged version could hide behind a true one with the same number.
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
    no_member = ""  # The auditor sees the jobs from outside.
    states = Counter(job_status(ledger, job, no_member).state.value for job in ledger.proposals())
    report = Audit(
        consortium=file.versions[-1].name,
        sealed_by=file.sealed_by,
        members={charter.version: charter.names() for charter in file.versions},
        codes={each.version: comparison_code(each) for each in file.versions if each.hash().hex() not in vouched},
        entries=len(ledger.entries),
        jobs=dict(states),
    )
    report.people = [
        {"job": entry.job, "type": entry.body.content.type, "person": file.people[entry.id]}
        for entry in ledger.entries
        if entry.id in file.people and entry.author == file.sealed_by  # a member speaks only for its own people
    ]
    for job in ledger.proposals():
        report.findings += _broken_rules(ledger, job)
        participants = job_status(ledger, job, file.sealed_by).participants
        is_training = family_of(proposal_of(job).kind) is Family.TRAINING
        if participants and is_training and (warning := ReportedModels.of(job, participants.members).warning):
            report.warnings.append(f"job {job.id[:8]}: {warning}")
    if file.passport is None:
        _check_chains(report, ledger)
    return report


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
        has_its_approvals = entry_ids.issuperset(start.approvals)  # Without them, this copy cannot judge the start.
        if entry.id not in allowed_starts and has_its_approvals:
            yield f"{what}: {entry.author} has written a start that the rules do not allow"
    for entry, sign in job.of(Sign):
        participants = allowed_starts.get(sign.start)
        if participants is not None and entry.author not in participants.signs:  # `signs` has only the valid ones.
            yield f"{what}: {entry.author} has signed another charter than the others, or with a wrong salt"
    for entry, end in job.of(End):
        has_signed = job.first(Sign, entry.author) is not None
        # A copy may lack entries of an earlier version, so only under the present one is this a finding.
        if end.outcome == "done" and not has_signed and job.version == ledger.present:
            yield f"{what}: {entry.author} names a result, and has not signed"
    for entry, _ in job.of(Approve):
        if entry.author not in proposal_of(job).invited:
            yield f"{what}: {entry.author} has approved it, and is not invited"


def _check_chains(report: Audit, ledger: Ledger) -> None:
    """Report gaps and forks in each author's chain of entries."""
    # Each entry has the id of its author's previous one. If that is missing, there is a gap; if two share it, a fork.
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


def _check_job(report: Audit, ledger: Ledger, passport: Passport) -> str:
    """Check that all of the job's members signed the passport's terms, and fill in the report's fields on the job.

    Returns:
        The digest of the result, as the member that wrote the passport names it.
    """
    job = ledger.job(passport.id)
    if job is None or hashlib.sha256(passport.terms.encode()).hexdigest() != proposal_of(job).files[TERMS_FILE].sha256:
        raise InvalidConfig("its settings are not those of the proposal")
    proposal = proposal_of(job)
    consortium_charter = ledger.versions[job.version].charter
    participants = job_status(ledger, job, report.sealed_by).participants
    end = job.first(End, report.sealed_by)
    if participants is None or report.sealed_by not in participants.members or end is None or end.result is None:
        raise InvalidConfig(f"{report.sealed_by} names no result of the job")
    charter = job_charter(consortium_charter, job, terms_in(passport.terms.encode()), participants)
    if faults := charter_faults(charter):
        raise InvalidConfig(f"the job's charter is not in force: {faults[0]}")

    files = Path("JOB")  # A placeholder, since the auditor does not have the proposal's files.
    audited = Job(job.id, proposal.kind, charter, job.proposer, len(participants.members), proposal.continues, files)
    # Each member chooses its own unit, so the verdict speaks of persons only if all have.
    persons = {name: approved_person(each) for name, each in sorted(participants.members.items())}
    with_persons = [name for name, person in persons.items() if person is not None]
    if len(with_persons) == len(persons):
        audited = replace(audited, person=persons[report.sealed_by])
    elif with_persons:
        report.notes.append(f"epsilon holds for each person at {', '.join(with_persons)}, and for each row elsewhere")
    report.job = {
        "id": job.id,
        "kind": proposal.kind,
        "title": proposal.title,
        "note": proposal.note,
        "result": end.result,
    }
    report.summary = kind_named(proposal.kind).summary(audited)
    report.facts = kind_named(proposal.kind).facts(audited)
    report.judgment = judgment_of(audited)
    if proposal.continues is not None and kind_named(proposal.kind).cost(charter):
        total = chain_epsilon(ledger, job.id, report.sealed_by)
        report.total_epsilon, report.uncovered = total.epsilon, list(total.uncovered)
        report.facts.append(_total_fact(total, job.id))
    report.approvals = {
        name: "policy" if each.policy else "person" for name, each in sorted(participants.members.items())
    }
    report.datasets = participants.datasets
    report.consents = passport.consents
    for name, stated in sorted(job.firsts(End).items()):
        if name in participants.members and (count := Count.stated_in(stated.figures)) is not None:
            report.rounds[name] = asdict(count)
    report.named_by = _members_naming(job, participants, end.result)
    if others := sorted(participants.members.keys() - {*report.named_by}):
        report.notes.append(f"{', '.join(others)}: no such result is named in this file")
    # Substitution: a member can settle honestly, and then name any model. The others do not vouch for that one.
    if set(agreeing_members(job, participants.members, report.sealed_by)) - {*report.named_by}:
        report.notes.append(
            "on a graph, results can differ within averaging.tolerance; that this one is so close to the others "
            f"rests on the word of {', '.join(report.named_by)}"
        )
    return end.result


def _total_fact(total: Total, job: str) -> Fact:
    if total.epsilon is not None:
        return Fact("noise", "in total", f"epsilon {rounded_up(total.epsilon)} with the jobs that it continues")
    if f"job {job[:8]}" in total.uncovered:
        return Fact("noise", "in total", f"no bound: this file shows none for {named(total.uncovered)}")
    earlier = named(total.uncovered)
    return Fact("noise", "in total", f"no bound: it continues {earlier}, for which this file shows none of this unit")


def _members_naming(job: JobEntries, participants: Participants, result: str) -> tuple[str, ...]:
    """Return the job's members whose end names this result."""
    authors = {entry.author for entry, end in job.of(End) if end.result == result}
    return tuple(sorted(authors & participants.members.keys()))


def _check_files(report: Audit, passport: Passport, result: str, folder: Path, model: Path | None) -> None:
    """Check `model`, or else the files in `folder` that the passport names, against their hashes and the result."""
    if model is not None:
        if not model.is_file():
            raise InvalidConfig(f"there is no file {model}")
        report.files[model.name] = _checked_file(model, report, passport, result)
        return
    for name in passport.files:
        path = folder / Path(name).name
        if path.is_file():
            report.files[path.name] = _checked_file(path, report, passport, result)
        else:
            report.files[path.name] = (
                "is not beside the provenance record, and has not been checked; name it with --model"
            )


def _checked_file(path: Path, report: Audit, passport: Passport, result: str) -> str:
    """Check one exported file, and return what is proved about it, as the end of a sentence."""
    has_listed_hash = sha256_in(path) in passport.files.values()
    if passport.files and not has_listed_hash:
        raise InvalidConfig(
            f"{path} has been changed, or is not the model that the provenance record is for; if that has another "
            "name, give it with --model"
        )

    # The digest that all members name is one of tensors. For other files, there is only the exporter's own hash.
    if passport.tensors is None or path.suffix.lower() == ".onnx":
        if not has_listed_hash:  # After the check above, this means that the passport lists no files.
            raise InvalidConfig(f"names no file, so it says nothing about {path}")
        return f"is as {report.sealed_by} exported it; only that member says that it is the result"
    if tensors_digest(path, passport.tensors) != result:
        raise InvalidConfig(f"the tensors of {path} are not the result that the members name")
    return f"has the {len(passport.tensors)} tensors that {', '.join(report.named_by)} name as the result"

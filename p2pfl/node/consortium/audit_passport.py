"""Checks a *passport*: the extract of the ledger about one job, which travels with an exported model.

It proves that all of the job's members signed its terms. In its last entry, `End`, a member *names a result*: it states
the digest of what it has computed. The exported files are compared with that digest. `audit.py` calls `check_job` and
then `check_files`, and both add what they have proved to its report.
"""

import hashlib
from dataclasses import asdict
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import TERMS_FILE, End
from p2pfl.crypto.charter.signing import charter_faults
from p2pfl.gossip.consortium.ledger import JobEntries, Ledger
from p2pfl.gossip.consortium.participants import Participants, proposal_of
from p2pfl.gossip.consortium.status import job_status
from p2pfl.node.consortium.audit_file import Passport, sha256_in
from p2pfl.node.consortium.audit_report import Audit
from p2pfl.node.consortium.job_folder import terms_in
from p2pfl.node.consortium.job_objects import job_charter
from p2pfl.node.disk.tensor_file import tensors_digest
from p2pfl.node.jobs.kind import judgment_of, kind_named
from p2pfl.node.jobs.kind_inputs import Job
from p2pfl.node.jobs.training.participation import Count


def check_job(report: Audit, ledger: Ledger, passport: Passport) -> str:
    """Check that all of the job's members signed the passport's terms, and fill in the report's fields on the job.

    Returns:
        The digest of the result, as the member that wrote the passport names it.
    """
    job = ledger.job(passport.id)
    if job is None or hashlib.sha256(passport.terms.encode()).hexdigest() != proposal_of(job).files[TERMS_FILE].sha256:
        raise InvalidConfig("its terms are not those of the proposal")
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
    report.job = {
        "id": job.id,
        "kind": proposal.kind,
        "title": proposal.title,
        "note": proposal.note,
        "result": end.result,
    }
    report.summary = kind_named(proposal.kind).summary(audited)
    report.judgment = judgment_of(audited)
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
    return end.result


def _members_naming(job: JobEntries, participants: Participants, result: str) -> tuple[str, ...]:
    """Return the job's members whose end names this result."""
    authors = {entry.author for entry, end in job.of(End) if end.result == result}
    return tuple(sorted(authors & participants.members.keys()))


def check_files(report: Audit, passport: Passport, result: str, folder: Path, model: Path | None) -> None:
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
            report.files[path.name] = "is not beside the passport, and has not been checked; name it with --model"


def _checked_file(path: Path, report: Audit, passport: Passport, result: str) -> str:
    """Check one exported file, and return what is proved about it, as the end of a sentence."""
    has_listed_hash = sha256_in(path) in passport.files.values()
    if passport.files and not has_listed_hash:
        raise InvalidConfig(f"{path} has been changed, or is not the model that the passport is for")

    # The digest that all members name is one of tensors. For other files, there is only the exporter's own hash.
    if passport.tensors is None or path.suffix.lower() == ".onnx":
        if not has_listed_hash:  # After the check above, this means that the passport lists no files.
            raise InvalidConfig(f"names no file, so it says nothing about {path}")
        return f"is as {report.sealed_by} exported it; only that member says that it is the result"
    if tensors_digest(path, passport.tensors) != result:
        raise InvalidConfig(f"the tensors of {path} are not the result that the members name")
    return f"has the {len(passport.tensors)} tensors that {', '.join(report.named_by)} name as the result"

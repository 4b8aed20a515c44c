"""Writes the evidence with which a member shows an auditor that its reported value is true, and checks that evidence.

A member's *value* says what its data is worth to a training: it is how well the model that it has trained alone does on
a synthetic test set. The evidence is a folder with three files:

- that model;
- the *basis*, which is the same at all members. It has the statistics from which the test set is drawn, and the hash of
  each member's model, which was fixed before anybody knew the test set;
- the job's *passport*, an extract of the members' shared log of signed entries. A member's last entry, its `End`, has
  its value and the hash of the basis.
"""

import json
import shutil
from dataclasses import dataclass
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import End
from p2pfl.core.settings import validate
from p2pfl.core.table_terms import TableTerms
from p2pfl.node.consortium.audit import audit
from p2pfl.node.consortium.audit_file import PASSPORT_SUFFIX, NotVerified, read_audit_file
from p2pfl.node.consortium.client import JobHandle
from p2pfl.node.consortium.job_folder import terms_in
from p2pfl.node.disk.store import make_folder, privately, read_bytes, sha256_of
from p2pfl.node.jobs.training.contributions.record import BASIS_FILE, FOLDER, MODEL_FILE, read_record

PASSPORT_FILE = f"job{PASSPORT_SUFFIX}"
TOLERANCE = 1e-3
"""How far the value that is computed again may be from the reported one. Another processor rounds differently, so a few
rows of the test set may get another class."""


@dataclass(frozen=True)
class CheckedValue:
    """A value that has passed the check.

    Attributes:
        member: whose value it is.
        value: the value, as it was computed again.
        witnesses: the other members that signed the same basis.
        codes: a short fingerprint of each version of the members' agreement, by its number. The auditor asks a member
            to confirm them, because the folder cannot show that its keys are those of the real members.
    """

    member: str
    value: float
    witnesses: tuple[str, ...]
    codes: dict[int, str]


def write_evidence(job: JobHandle, folder: Path) -> None:
    """Write this member's own model, the basis and the job's passport into a new folder.

    Raises:
        InvalidConfig: this member has no value, or the folder is not empty.
    """
    job.contributions()  # Raises if the job has none.
    job_folder = job.in_force().folder
    if read_record(job_folder).value is None:
        raise InvalidConfig(f"job {job.id[:8]}: this member has no value, so there is nothing to check")
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise InvalidConfig(f"{folder}: is not an empty folder; name a new one")
    make_folder(folder)
    with privately():
        for name in (MODEL_FILE, BASIS_FILE):
            shutil.copyfile(job_folder / FOLDER / name, folder / name)
    job.passport(folder / PASSPORT_FILE)


def check_evidence(folder: Path) -> CheckedValue:
    """Compute a member's value again from what `write_evidence` wrote. Needs no network, and runs no member's code.

    Raises:
        InvalidConfig: a file cannot be read.
        NotVerified: the model is not the one that the basis names, or has another value than was reported.
    """
    from p2pfl.learning.tasks.tabular import Tabular  # noqa: PLC0415 - loads torch
    from p2pfl.studies.job.contribution_estimate import value_of  # noqa: PLC0415 - loads torch

    path = folder / PASSPORT_FILE
    audited = audit(path)
    file = read_audit_file(read_bytes(path, "the passport"), str(path))
    if audited.findings:
        raise NotVerified(f"{path}: {audited.findings[0]}")
    if file.passport is None:
        raise NotVerified(f"{path}: is no passport")
    member = file.sealed_by  # who has written and signed the passport
    ends = [(entry.author, entry.body.content) for entry in file.entries if isinstance(entry.body.content, End)]
    own_ends = [end for author, end in ends if author == member]

    # Most of the job's members must have signed this basis. Else the member could make up one that suits its model.
    signers = _signers_of_basis(folder / BASIS_FILE, file.passport.id, ends)
    job_members = set(audited.approvals)
    witnesses = tuple(sorted((signers & job_members) - {member}))
    is_majority = 2 * (len(witnesses) + 1) > len(job_members)  # with the member itself
    if len(own_ends) != 1 or member not in signers or not is_majority:
        raise NotVerified(f"{folder / BASIS_FILE}: is not the one that {member} and most of the job's members signed")

    basis = json.loads(read_bytes(folder / BASIS_FILE, "the basis"))
    if basis["models"].get(member) != sha256_of(folder / MODEL_FILE, "the model"):
        raise NotVerified(f"{folder / MODEL_FILE}: is not the model that {member} named before the sum")

    job_terms = terms_in(file.passport.terms.encode())
    table = validate(TableTerms, job_terms["task"]["table"], str(path))
    value = value_of(Tabular(table), folder / MODEL_FILE, basis)
    reported = own_ends[0].figures.get("value", 0.0)
    if abs(value - reported) > TOLERANCE:
        raise NotVerified(f"{folder}: {member} has reported the value {reported:.4f}, but its model has {value:.4f}")
    return CheckedValue(member, value, witnesses, audited.codes)


def _signers_of_basis(basis: Path, job_id: str, ends: list[tuple[str, End]]) -> set[str]:
    """Return the members whose `End` of the job has the hash of this file. `ends` has each with its author."""
    digest = sha256_of(basis, "the basis")
    return {author for author, end in ends if end.job == job_id and end.digests.get("basis") == digest}

"""Checks a file that a member has given to an auditor, and reports what it proves. `audit` is the entry point.

The file has either the member's whole *ledger*, the consortium's log of signed entries about jobs, or the *passport* of
one job, an extract that travels with an exported model. `audit_file.py` writes and parses both. The check needs no
network and no member's folder.

`audit_rules.py` looks for missing and dishonest entries, and `audit_passport.py` checks a passport's job and files.

All signatures are checked against the keys in the file's own versions of the *charter*, the consortium's contract. But
anybody can make up a charter. So the auditor must also get a version's *code*, a fingerprint of 24 digits, from a
member, and compare it. And only a second member's copy shows that the newest entries are all there.
"""

from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from p2pfl.core.errors import InvalidConfig, RemoteError
from p2pfl.crypto.charter.comparison_code import comparison_code, is_code
from p2pfl.crypto.charter.signing import charter_faults
from p2pfl.gossip.consortium.entries import verify_entry
from p2pfl.gossip.consortium.ledger import Ledger, Version
from p2pfl.gossip.consortium.status import job_status
from p2pfl.node.consortium.audit_file import PASSPORT_SUFFIX, AuditFile, NotVerified, is_audit_file, read_audit_file
from p2pfl.node.consortium.audit_passport import check_files, check_job
from p2pfl.node.consortium.audit_report import Audit
from p2pfl.node.consortium.audit_rules import broken_rules, check_chains
from p2pfl.node.disk.store import read_bytes

MAX_BYTES = 1 << 30
"""The largest file that is read: some two million entries."""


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
        raise InvalidConfig(f"{path}: is a ledger, and names no model; use --model with a passport")
    try:
        ledger = _ledger_of(file)
        report = _audit_of(file, ledger)
        if file.passport is not None:
            result = check_job(report, ledger, file.passport)
            check_files(report, file.passport, result, path.parent, model)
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
        raise NotVerified(f"{path}: version {present} in it has another code, so it is of other members")
    report.codes = {number: code for number, code in report.codes.items() if number not in confirmed}
    # The file's author, `sealed_by`, could have made up an unconfirmed version, with own keys under the others' names.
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
        report.findings += broken_rules(ledger, job)
    if file.passport is None:
        check_chains(report, ledger)
    return report

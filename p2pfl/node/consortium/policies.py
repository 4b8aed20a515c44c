"""Which job a policy approves. A policy is a rule in `peer.toml` by which a peer approves jobs without a person.

Policies are numbered from 1, in the file's order. The first that has no objection to a job, and whose check passes,
approves it. If there is none, the job waits for a person.

A policy looks only at the job's terms, the ledger (the members' signed record of all jobs) and the names of columns.
It never looks at rows: the proposer sees whether and when a job is approved, so it could find out a single value by
proposing job after job. Checks that need the rows run only when the job starts, after all members have signed it. If
such a check fails, that too tells something about the rows. So policies then approve no job on that data set until a
person has approved one.

An objection is a text, which is empty if there is none. `policy_terms.py` and `policy_history.py` find them.
"""

from contextlib import suppress
from typing import Any

from p2pfl.core.config import Policy
from p2pfl.core.errors import InvalidConfig
from p2pfl.crypto.keyring import Signer
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.participants import proposal_of
from p2pfl.node.consortium import decisions
from p2pfl.node.consortium.approving import approve
from p2pfl.node.consortium.job_objects import open_job
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.policy_history import beyond_daily_limit, beyond_total, count_failed_check, failure_on_rows
from p2pfl.node.consortium.policy_terms import against_job, against_proposal, other_dataset
from p2pfl.node.disk.home import Home
from p2pfl.node.jobs.kind import kind_named, kind_names
from p2pfl.node.jobs.kind_inputs import OwnJob
from p2pfl.node.jobs.kind_outputs import Checked, Scope

NAMED_COLUMNS = 4
"""The most absent columns that a refusal names."""


def verify_policies(home: Home) -> None:
    """Check a member's data sets and policies, so that a misspelled one does not pass unnoticed.

    Raises:
        InvalidConfig: a data set or a policy is wrong.
    """
    # `home.dataset` raises if a data set is wrong. The table `[data]` alone is checked only if a policy names it: else
    # it may just be the settings of a user's task, whose keys can mean anything.
    for name in (*home.config.datasets, *(policy.dataset for policy in home.config.approve)):
        home.dataset(name)
    if unknown := {kind for policy in home.config.approve for kind in policy.kinds} - {*kind_names()}:
        raise InvalidConfig(
            f"{home.path / home.file}: approve.kinds: {min(unknown)!r} is no kind of job; the kinds are "
            f"{', '.join(kind_names())}"
        )


def policy_for(file: LedgerFile, job: JobEntries, *, reads_terms: bool = True) -> int | None:
    """Return the number of the first policy that approves a job, from 1; None if no policy is for its kind.

    Without `reads_terms`, only the ledger is looked at, and the policy may yet object to the terms. The long-running
    peer asks in that way, because reading terms that another member has made up could use up its memory.

    Raises:
        InvalidConfig: policies are for its kind, and none approves it. The message says why the first does not.
    """
    return next(iter(_willing_policies(file, job, reads_terms=reads_terms)), None)


def apply_policies(file: LedgerFile, signer: Signer, job: JobEntries) -> None:
    """Approve a job by the first policy that allows it. Refuse it if no data set of this member has its columns.

    Raises:
        InvalidConfig: policies are for its kind, and it needs a person. The message says why.
    """
    objections = []
    for number in _willing_policies(file, job, reads_terms=True):
        try:
            _approve(file, signer, job, number)
        except InvalidConfig as error:
            count_failed_check(file, job, number)
            objections.append(f"policy {number} does not approve it: {error}")
        else:
            return
    if objections:
        raise InvalidConfig(objections[0])


def _approve(file: LedgerFile, signer: Signer, job: JobEntries, number: int) -> None:
    """Approve a job by a policy that has no objection; raise if a column is absent, or the check fails or warns."""
    terms = open_job(file, job)
    dataset = file.home.config.approve[number - 1].dataset
    scope = kind_named(terms.kind).scope(terms)
    if absent := absent_columns(file.home, dataset, scope):
        reason = f"its data set has no column {', '.join(absent[:NAMED_COLUMNS])}"
        # A refusal is for good, so a person or another policy keeps the choice of a data set that fits.
        if not _some_dataset_has(file.home, scope):
            decisions.refuse(file, signer, job, f"policy {number}: {reason}")
        raise InvalidConfig(reason)
    approve(file, signer, job, dataset, {}, _stop_at_warnings, number)


def _stop_at_warnings(_: OwnJob[Any], checked: Checked) -> None:
    if checked.warnings:
        raise InvalidConfig(checked.warnings[0])


def _willing_policies(file: LedgerFile, job: JobEntries, *, reads_terms: bool) -> list[int]:
    """Return the numbers of the policies that allow a job; raise if some are for its kind, and none allows it."""
    objections = {
        number: _objection(file, job, policy, number, reads_terms=reads_terms)
        for number, policy in enumerate(file.home.config.approve, 1)
        if proposal_of(job).kind in policy.kinds
    }
    willing = [number for number, objection in objections.items() if not objection]
    if objections and not willing:
        first = min(objections)
        raise InvalidConfig(f"policy {first} does not approve it: {objections[first]}")
    return willing


def _objection(file: LedgerFile, job: JobEntries, policy: Policy, number: int, *, reads_terms: bool) -> str:
    """Return a policy's first objection: to what the ledger says of the job, and then to its terms."""
    objection = (
        against_proposal(policy, job, file.me)
        or other_dataset(file.home, policy, job)
        or beyond_daily_limit(file, job, policy, number)
    )
    if objection or not reads_terms:
        return objection
    terms = open_job(file, job)
    return against_job(policy, terms) or beyond_total(file, policy, terms) or failure_on_rows(file, policy)


def absent_columns(home: Home, dataset: str, scope: Scope) -> tuple[str, ...]:
    """Return a job's columns that the header of a data set's table lacks. A derived column needs its sources."""
    from p2pfl.node.disk.kept_answers import with_kept_answers  # noqa: PLC0415 - the peer itself reads no tables
    from p2pfl.tables import strict, translate  # noqa: PLC0415
    from p2pfl.tables.expressions import sources_of  # noqa: PLC0415
    from p2pfl.tables.read_options import options_of  # noqa: PLC0415

    if not scope.columns:
        return ()
    path = home.dataset(dataset).table_path()
    # The "kept answers" say how to read the file, such as which line is the header. They were guessed from the rows, so
    # a job with differential privacy must not depend on them.
    if scope.epsilon is not None:
        options = options_of(home.dataset(dataset).data)
        return tuple(strict.absent_from(strict.strict_names(path, options), scope.columns, options))
    options = options_of(with_kept_answers(home.path, home.dataset(dataset).data))
    return translate.absent_columns(path, sources_of(scope.columns, options.derive), options)


def _some_dataset_has(home: Home, scope: Scope) -> bool:
    for name in home.dataset_names():
        with suppress(InvalidConfig):  # not every data set is a table
            if not absent_columns(home, name, scope):
                return True
    return False

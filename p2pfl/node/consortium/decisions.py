"""What a member decides about jobs. Each function checks under the ledger's lock, and then adds entries.

The *ledger* is the log of signed entries about jobs that all members share; `file` is always this member's copy on the
disk. The member's *peer* is its running process. A *policy* is a rule in its settings that approves without a person.

Commands, notebooks, the web page and the peer all come here, so every rule holds for all of them. A job's steps:

1. One member calls `propose`. It can `withdraw` the proposal until the job runs.
2. Each invited member calls `approve`, after a check of its own data, or `refuse`.
3. The proposer calls `start`, which fixes who takes part.
4. The peer of each of these calls `sign`, which spends privacy budget. With all signatures, the job runs.
5. Each of these peers calls `end`.
"""

import hashlib
import json
import os
import tempfile
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from p2pfl.core.charter import BaseCharter, Charter
from p2pfl.core.config import DEFAULT_DATASET
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import MAX_NOTE, TERMS_FILE, Approve, Content, End, File, Propose, Refuse, Sign, Withdraw
from p2pfl.core.settings import validate
from p2pfl.crypto.charter.signing import sign_charter
from p2pfl.crypto.keyring import Signer
from p2pfl.gossip.consortium import rules
from p2pfl.gossip.consortium.costs import RHO, units_of, verify_budget
from p2pfl.gossip.consortium.entries import commitment_for
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.rules import Duty, State, job_status, proposal_of
from p2pfl.node.consortium.budgets import (
    CHARGE,
    CHARGED_ORDERS,
    missing_spending,
    remember_datasets,
    spending_with,
    spent_on,
    unlimited_names,
    unseen_jobs_without_noise,
)
from p2pfl.node.consortium.dataset_choice import dataset_for, other_name, usual_dataset
from p2pfl.node.consortium.job_folder import JOBS_FOLDER, JobFolder, job_in_force, open_job, own_job, with_own_part
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.peer_state import read_peer_state
from p2pfl.node.disk.home import Dataset
from p2pfl.node.disk.store import KEY_MODE, make_folder, sync_folder, write_atomic
from p2pfl.node.jobs.kind import CannotStart, kind_named
from p2pfl.node.jobs.kind_inputs import OwnJob, Request
from p2pfl.node.jobs.kind_outputs import Checked

RESERVE = 100
"""A member may write only so many entries a day. This many are kept for the peer, to sign and end the open jobs."""

_NO_ID_YET = "0" * 64
"""Stands for the id of a job that is being drafted. Its id is the hash of the proposal, which is signed last."""

Confirm = Callable[[OwnJob[Any], Checked], None]
"""Shows a person what the check of the data found, before anything is signed. It raises to call that off."""


@dataclass(frozen=True)
class JobRequest:
    """A job that a member wants to propose.

    Attributes:
        kind: the kind of job.
        values: its settings; see `p2pfl.node.jobs.kind_inputs.Request`.
        beside: the folder of the files that they name.
        title: None for the kind's own.
        note: the proposer's words for the others.
        members: whom to invite; None for all.
        min_members: None for all who are invited.
        continues: the beginning of the id of a job with whose model to begin.
        dataset: the proposer's data set; None for its usual one.
        options: the proposer's options as an approver.
        like: the id of a job whose terms to take; `values` then has only what is to differ. See `proposing_again`.
    """

    kind: str
    values: Mapping[str, Any]
    beside: Path = Path()
    title: str | None = None
    note: str = ""
    members: tuple[str, ...] | None = None
    min_members: int | None = None
    continues: str | None = None
    dataset: str | None = None
    options: Mapping[str, Any] = field(default_factory=dict)
    like: str | None = None


def propose(
    file: LedgerFile, signer: Signer, request: JobRequest, tell: Callable[[str], None], confirm: Confirm
) -> str:
    """Propose a job, and approve it for this member; return its id. After an error, nothing has changed.

    Raises:
        InvalidConfig: a setting is wrong, this member's data does not fit, or a limit is reached.
    """
    home = file.home
    kind = kind_named(request.kind)
    version = file.ledger.present
    file.create()
    file.verify_not_restored()
    invited = _invited(file, request.members)
    dataset = home.dataset(request.dataset or usual_dataset(home))
    fewest = len(invited) if request.min_members is None else request.min_members
    if not 2 <= fewest <= len(invited):
        raise InvalidConfig(f"min_members is {fewest}; it must be from 2 to {len(invited)}, the number of the invited")
    options = validate(kind.options, dict(request.options), f"the options of a job of the kind {request.kind}")
    earlier = None if request.continues is None else _continued(file, request.kind, request.continues)
    make_folder(home.path / JOBS_FOLDER)
    with tempfile.TemporaryDirectory(prefix=".draft-", dir=home.path / JOBS_FOLDER) as made:
        folder = JobFolder(Path(made, "job"))
        folder.create()
        drafting = Request(
            kind=request.kind,
            values=request.values,
            beside=request.beside,
            files=folder.files,
            home=home,
            dataset=dataset,
            options=options,
            invited=invited,
            continues=earlier,
            tell=tell,
            min_members=fewest,
            # Peers after release 0.2 always send their contact details, even if these are empty. So a member that has
            # sent none may still run 0.2.
            maybe_0_2=tuple(sorted({*invited} - {file.me, *read_peer_state(file).contacts})),
        )
        proposal = _draft(file, request, drafting)
        drafted = open_job(file, JobEntries(_NO_ID_YET, version, [], proposal, file.me), folder)
        rules.verify_room(rules.open_proposals(file.ledger, file.me), proposal, file.me)
        own = with_own_part(file, drafted, dataset.name, request.options)
        checked = _check(file, own)
        confirm(own, checked)
        folder.keep_options(request.options)
        with file.locked():
            # Again, because the ledger may have changed during the check and the confirmation.
            rules.verify_room(rules.open_proposals(file.ledger, file.me), proposal, file.me)
            _verify_daily_entries(file)
            proposed = file.entry(proposal, signer, version)
            approval = _approval(proposed.id, signer, dataset, checked, policy=None)
            approved = file.entry(approval, signer, version, after=proposed)
            folder.path.rename(JobFolder.of(home, proposed.id).path)
            sync_folder(home.path / JOBS_FOLDER)
            remember_datasets(file)
            file.write(proposed, approved)
    return proposed.id


def _draft(file: LedgerFile, request: JobRequest, drafting: Request) -> Propose:
    """Let the kind of job draft the terms, write them beside its other files, and return the proposal of these."""
    kind = kind_named(request.kind)
    if request.like is None:
        title, terms = kind.draft(drafting)
    else:
        original = file.find(request.like)
        title, terms = kind.draft_again(drafting, open_job(file, original))
        if not request.values:  # only the same terms keep the title; others may ask another question
            title = proposal_of(original).title
    # Members that are not invited see the file's hash, and without the random part could guess the terms.
    content = json.dumps({"terms": terms, "random": os.urandom(16).hex()}, allow_nan=False)
    write_atomic(drafting.files / TERMS_FILE, content.encode(), KEY_MODE)
    values = {
        "kind": request.kind,
        "title": title[:200] if request.title is None else request.title,
        "note": request.note,
        "invited": drafting.invited,
        "min_members": drafting.min_members,
        "continues": None if drafting.continues is None else drafting.continues.id,
        "files": {path.name: _described(path) for path in sorted(drafting.files.iterdir()) if path.is_file()},
    }
    return validate(Propose, values, "the proposal")


def _invited(file: LedgerFile, members: tuple[str, ...] | None) -> tuple[str, ...]:
    names = file.charter.names()
    invited = names if members is None else tuple(sorted({file.me, *members}))
    if strangers := {*invited} - {*names}:
        raise InvalidConfig(f"{min(strangers)} is not a member; the members are {', '.join(names)}")
    if len(invited) < 2:
        raise InvalidConfig(f"a job needs another member beside {file.me}; the members are {', '.join(names)}")
    if without_jobs := {*invited} & {*read_peer_state(file).without_jobs}:
        raise InvalidConfig(
            f"{min(without_jobs)} takes no jobs: it runs `p2pfl peer` or an older release; ask it to run "
            "`p2pfl serve`, or leave it out"
        )
    return invited


def _continued(file: LedgerFile, kind: str, prefix: str) -> OwnJob[Any]:
    job = file.find(prefix)
    if not kind_named(kind).can_continue or proposal_of(job).kind != kind:
        raise InvalidConfig(f"--continue {prefix}: only a training can begin with the model of another training")
    return finished_job(file, job)


def finished_job(file: LedgerFile, job: JobEntries) -> OwnJob[Any]:
    """Return a job whose result this member has.

    Raises:
        InvalidConfig: this member has no result of the job, or has removed it.
    """
    own = done_job(file, job)
    if JobFolder(own.folder).is_cleaned:
        raise InvalidConfig(
            f"job {job.id[:8]} was cleaned, so its result is no longer here; use what you exported, or a backup"
        )
    return own


def done_job(file: LedgerFile, job: JobEntries) -> OwnJob[Any]:
    """Return a job that has ended well for this member, also if its result has been removed since.

    Raises:
        InvalidConfig: it has not.
    """
    end = job.first(End, file.me)
    if end is None or end.outcome != "done":
        status = job_status(file.ledger, job, file.me)
        is_in = status.participants is None or file.me in status.participants.members
        why = f"its state is {status.state}" if is_in else f"{file.me} takes no part in it"
        if problem := JobFolder.of(file.home, job.id).problem:
            why += f": {problem}"
        raise InvalidConfig(f"job {job.id[:8]} has no result here: {why}")
    return job_in_force(file, job)


def _described(path: Path) -> File:
    """Make a file durable, and return its hash and size."""
    with path.open("rb") as opened:
        os.fsync(opened.fileno())
        return File(sha256=hashlib.file_digest(opened, "sha256").hexdigest(), size=path.stat().st_size)


def approve(
    file: LedgerFile,
    signer: Signer,
    job: JobEntries,
    dataset: str | None,
    options: Mapping[str, Any],
    confirm: Confirm,
    policy: int | None = None,
) -> None:
    """Check this member's data, and approve a job. Until this member has signed, a second call changes the options.

    Args:
        file: the ledger.
        signer: the member's keys.
        job: the job.
        dataset: the data set to give; None for that of `dataset_for`.
        options: see `p2pfl.node.jobs.kind.Kind.options`.
        confirm: see `Confirm`.
        policy: the number of the policy that approves; None for a person.

    Raises:
        InvalidConfig: the job takes no approval, the data does not fit, or a limit is reached.
    """
    folder = JobFolder.of(file.home, job.id)
    earlier_approval = job.first(Approve, file.me)
    _verify_may_approve(file, job)
    if missing := folder.missing(proposal_of(job)):
        raise InvalidConfig(
            f"job {job.id[:8]}: {missing[0]} has not arrived; `p2pfl serve` fetches it from a member that is up"
        )
    name = dataset or dataset_for(file.home, job)
    own = with_own_part(file, open_job(file, job), name, options)
    # A person may add options to a policy's approval, but its conditions stay as they are.
    is_by_policy = policy is not None or (earlier_approval is not None and earlier_approval.policy is not None)
    try:
        checked = _check(file, own, is_by_policy=is_by_policy)
    except InvalidConfig as error:
        folder.note_failed_check(str(error))
        raise
    folder.note_failed_check("")
    if difference := other_name(job, name):
        # No warning, which would stop every policy: members often have different names for one cohort.
        checked = replace(checked, notes=(difference, *checked.notes))
    confirm(own, checked)
    _write_approval(file, signer, job, _approval(job.id, signer, own.dataset, checked, policy), options)


def _write_approval(
    file: LedgerFile, signer: Signer, job: JobEntries, approval: Approve, options: Mapping[str, Any]
) -> None:
    """Write an approval and its options. If this member has approved the job before, no entry is added."""
    folder = JobFolder.of(file.home, job.id)
    with file.locked():
        # Again, because the ledger may have changed during the check and the confirmation.
        _verify_may_approve(file, job)
        earlier = job.first(Approve, file.me)
        if earlier is not None:
            if approval.policy is not None:
                return  # a person was quicker than this policy
            if (earlier.dataset, earlier.conditions) != (approval.dataset, approval.conditions):
                raise InvalidConfig(
                    f"{file.me} has approved job {job.id[:8]} with the data set {earlier.dataset}, and that and its "
                    "conditions cannot change; refuse the job, and have it proposed again"
                )
            _replace_approval(file, job, options)
        else:
            folder.keep_options(options)
            remember_datasets(file)
            _write(file, signer, job, approval)
        folder.note_problem("")


def _replace_approval(file: LedgerFile, job: JobEntries, options: Mapping[str, Any]) -> None:
    """Change the options of this member's approval, and its recorded person: what runs is what that one approved."""
    folder = JobFolder.of(file.home, job.id)
    entry = next(entry for entry, _ in job.of(Approve) if entry.author == file.me)
    # In this order, a crash may leave no name, but never a name beside another person's options.
    earlier_person = file.remove_person(entry)
    folder.keep_options(options)
    file.record_person(entry)
    line = f"approved again by {file.person}" if file.person else "approved again"
    folder.log(f"{line}; this replaces the approval of {earlier_person}" if earlier_person else line)


def _approval(job: str, signer: Signer, dataset: Dataset, checked: Checked, policy: int | None) -> Approve:
    conditions = json.loads(json.dumps(dict(checked.conditions)))  # as the ledger will give them back
    commitment = commitment_for(job, signer)
    return Approve(job=job, commitment=commitment, dataset=dataset.name, conditions=conditions, policy=policy)


def _verify_may_approve(file: LedgerFile, job: JobEntries) -> None:
    me = file.me
    status = job_status(file.ledger, job, me)
    what = f"job {job.id[:8]}"
    file.verify_not_restored()
    if me not in proposal_of(job).invited:
        raise InvalidConfig(f"{what}: {me} is not invited")
    if not status.state.is_open or job.first(End, me) is not None:
        state = status.state if not status.state.is_open else State.LAPSED
        raise InvalidConfig(f"{what} takes no approval: its state is {state}; {job.proposer} can propose it again")
    if status.participants is not None and me not in status.participants.members:
        raise InvalidConfig(f"{what} has started without {me}")
    if job.first(Sign, me) is not None:
        raise InvalidConfig(f"{what}: {me} has approved and signed it already")
    if job.first(Approve, me) is None:
        _verify_daily_entries(file)
        _verify_open_jobs(file)


def _verify_open_jobs(file: LedgerFile) -> None:
    taken = rules.open_jobs(file.ledger, file.me)
    if len(taken) >= rules.MAX_OPEN_JOBS:
        raise InvalidConfig(
            f"{file.me} has {len(taken)} open jobs, the most allowed: {', '.join(job[:8] for job in taken)}; wait "
            "until one has ended, or refuse one"
        )


def _verify_daily_entries(file: LedgerFile) -> None:
    if rules.allowance(file.ledger, file.ledger.present, file.me, time.time()) <= RESERVE:
        raise InvalidConfig(
            f"{file.me} has nearly reached the limit of {rules.ENTRIES_A_DAY} entries a day; go on tomorrow"
        )


def _check(file: LedgerFile, job: OwnJob[Any], *, is_by_policy: bool = False) -> Checked:
    """Check the budget, the data and the members before an approval; return the notes, warnings and conditions.

    The *conditions* are values that go into the approval's entry. If a policy approves, no row is read.
    """
    kind = kind_named(job.kind)
    cost = kind.cost(job.charter)
    _verify_budget(file, job.dataset, cost)
    checked = kind.check_terms(job) if is_by_policy else kind.check(job)
    if not kind.gives_settings_to_task(job.charter):
        job.dataset.verify_keys()
    warnings = [*checked.warnings]
    if cost:
        warnings += missing_spending(file, job.dataset.name)
    notes = [*checked.notes]
    is_noisy_study = RHO in cost  # Only these have a cost in zero-concentrated differential privacy.
    if is_noisy_study:
        # The approval may ask for more colluders than the terms, and then fewer members' noise counts.
        as_approved = kind.charter(job.charter.terms(), job.proposer, {job.member: checked.conditions})
        notes.append(spending_with(file, job.dataset, kind.cost(as_approved)))
        warnings += unseen_jobs_without_noise(file, job.dataset.name)
    if not is_by_policy:  # A policy's author has chosen its data set, and `p2pfl doctor` gives this warning there.
        warnings += unlimited_names(file, job.dataset.name)
    try:
        kind.verify_members(job)
    except InvalidConfig as error:  # fewer may take part in the end, so only the start decides
        if job.min_members == len(job.charter.members):
            raise
        warnings.append(f"if all who are invited take part: {error}")
    conditions = dict(checked.conditions)
    # Policies have a privacy limit of their own, and the *charge* is what this job takes of it. It is stored in the
    # approval itself, so no approval can reach other members without having been counted.
    if is_by_policy and (divergences := kind.divergences(job.charter, CHARGED_ORDERS)):
        conditions[CHARGE] = divergences
    return replace(checked, notes=tuple(notes), warnings=tuple(warnings), conditions=conditions)


def _verify_budget(file: LedgerFile, dataset: Dataset, cost: Mapping[str, float], but: str = "") -> None:
    """Check that a data set's privacy budget, if it has one, covers `cost` on top of what has been spent.

    `but` is the hash of a charter's version whose own training does not count as spent, because `cost` is for it.
    """
    if dataset.limits.epsilon is not None:
        verify_budget(spent_on(file, dataset.name, but), cost, dataset.name, dataset.limits.epsilon)


def charge_own_training(file: LedgerFile) -> None:
    """Charge the training that the consortium's charter itself may have, and that is no job, to the data set `default`.

    Call it before that training runs.

    Raises:
        InvalidConfig: that data set's privacy budget does not cover it.
    """
    charter: BaseCharter = file.charter
    if isinstance(charter, Charter) and charter.rounds and DEFAULT_DATASET in file.home.config.datasets:
        cost = kind_named("training").cost(charter)
        try:
            _verify_budget(file, file.home.dataset(), cost, but=file.ledger.present)
        except InvalidConfig as error:
            raise InvalidConfig(
                f"version {charter.version} does not train here: {error.problem}", advice="agree on more noise"
            ) from error
    with file.locked():
        remember_datasets(file)


def refuse(file: LedgerFile, signer: Signer, job: JobEntries, reason: str) -> None:
    """Refuse a job. If it runs, this member's peer leaves it; if it is done, the peer answers no more requests.

    Raises:
        InvalidConfig: there is nothing to refuse.
    """
    with file.locked():
        status = job_status(file.ledger, job, file.me)
        is_left_out = status.participants is not None and file.me not in status.participants.members
        if file.me not in proposal_of(job).invited or is_left_out:
            raise InvalidConfig(f"job {job.id[:8]}: {file.me} takes no part in it, so there is nothing to refuse")
        if job.first(Refuse, file.me) is not None:
            return
        answers_requests = status.state is State.DONE and kind_named(proposal_of(job).kind).answers
        if not status.state.is_open and not answers_requests:
            raise InvalidConfig(f"job {job.id[:8]}: its state is {status.state}, so there is nothing to refuse")
        _write(file, signer, job, validate(Refuse, {"job": job.id, "reason": reason}, "the refusal"))


def withdraw(file: LedgerFile, signer: Signer, job: JobEntries, reason: str) -> None:
    """Take a proposal back.

    Raises:
        InvalidConfig: the proposal is another member's, or the job has begun or ended.
    """
    with file.locked():
        state = _state_of_own_proposal(file, job, "withdraw")
        if state is State.WITHDRAWN:
            return
        if state not in (State.WAITING, State.SIGNING):
            advice = "; `p2pfl refuse` ends this member's part in it" if state is State.RUNNING else ""
            raise InvalidConfig(f"job {job.id[:8]} cannot be withdrawn: its state is {state}{advice}")
        _write(file, signer, job, validate(Withdraw, {"job": job.id, "reason": reason}, "the withdrawal"))
        if state is State.SIGNING:  # the last signature may be on its way, and the job must not run here even then
            _write(file, signer, job, Refuse(job=job.id, reason=reason))


def start(file: LedgerFile, signer: Signer, job: JobEntries) -> None:
    """Start a job with those who have approved so far. Does nothing if it has started.

    Raises:
        InvalidConfig: the proposal is another member's, or too few have approved.
    """
    with file.locked():
        state = _state_of_own_proposal(file, job, "start")
        if state is State.WAITING:
            _verify_open_jobs(file)
            _write(file, signer, job, rules.start_of(file.ledger, job))
        elif state not in (State.SIGNING, State.RUNNING, State.DONE):
            raise InvalidConfig(f"job {job.id[:8]} cannot start: its state is {state}; propose it again")


def _state_of_own_proposal(file: LedgerFile, job: JobEntries, verb: str) -> State:
    """Return the state of a job that this member has proposed; raise if it is another member's."""
    if job.proposer != file.me:
        raise InvalidConfig(f"job {job.id[:8]}: only {job.proposer}, who proposed it, can {verb} it")
    return job_status(file.ledger, job, file.me).state


def sign(file: LedgerFile, signer: Signer, job: JobEntries) -> None:
    """Sign a job's charter, if that is this member's duty now.

    Raises:
        InvalidConfig: the privacy budget does not cover the job, or its terms do not work with those who take part.
    """
    with file.locked():
        participants = job_status(file.ledger, job, file.me).participants
        if participants is None or rules.duty(file.ledger, job, file.me, time.time()) is not Duty.SIGN:
            return
        own = own_job(file, job)
        kind = kind_named(own.kind)
        cost = kind.cost(own.charter)
        # Checked here, and not only at the approval: else two jobs that are approved together could each use it all.
        _verify_budget(file, own.dataset, cost)
        try:
            kind.verify_members(own)
        except CannotStart as error:
            _write(file, signer, job, Refuse(job=job.id, reason=str(error)[:MAX_NOTE]))
            raise
        signed = sign_charter(own.charter, file.me, signer.identity, signer.sm2_key)
        values = {
            "job": job.id,
            "start": participants.start,
            "charter": signed.hash().hex(),
            "dataset": own.dataset.name,
            "signature": signed.signatures[file.me],
            "salt": signed.salts[file.me],
            "cost": units_of(cost),
        }
        remember_datasets(file)
        _write(file, signer, job, validate(Sign, values, "the signature"))


def end(file: LedgerFile, signer: Signer, job: JobEntries, content: End) -> None:
    """Write that this member's part in a job is over, unless that is written."""
    with file.locked():
        if job.first(End, file.me) is None:
            _write(file, signer, job, content)


def _write(file: LedgerFile, signer: Signer, job: JobEntries, content: Content) -> None:
    file.write(file.entry(content, signer, job.version))

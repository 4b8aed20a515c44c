"""Proposes a job: drafts its terms, checks this member's data, and writes the proposal with its own approval.

Until then the job is in a temporary folder, so a failure leaves nothing behind.
"""

import hashlib
import json
import os
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from p2pfl.core.errors import InvalidConfig, about_settings
from p2pfl.core.ledger import SERIES_FILE, TERMS_FILE, Entry, File, Propose
from p2pfl.core.script_pack import ScriptPack
from p2pfl.core.settings import validate
from p2pfl.core.terms.series import Parameters, combinations
from p2pfl.crypto.keyring import Signer
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.limits import open_proposals, verify_room
from p2pfl.gossip.consortium.participants import proposal_of
from p2pfl.node.consortium.approval import approval_of, verify_daily_entries
from p2pfl.node.consortium.approval_check import Confirm, check_for_approval
from p2pfl.node.consortium.budgets import verify_budget_covers
from p2pfl.node.consortium.dataset_choice import kept_dataset, reads_own_data, usual_dataset
from p2pfl.node.consortium.dataset_names import remember_datasets
from p2pfl.node.consortium.dialects import unconfirmed_dialects
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.job_objects import finished_job, is_unfinished, open_job, with_own_part
from p2pfl.node.consortium.job_script import with_script
from p2pfl.node.consortium.lapsed_jobs import lapsed_parameters
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.peer_state import read_peer_state
from p2pfl.node.consortium.script_length import earlier_length
from p2pfl.node.consortium.script_runs import blocking_jobs
from p2pfl.node.disk.run_files import JOBS_FOLDER
from p2pfl.node.disk.script_choices import Choices
from p2pfl.node.disk.script_notes import Length, write_note
from p2pfl.node.disk.store import KEY_MODE, link, make_folder, sync_folder, write_atomic
from p2pfl.node.disk.trial_files import TrialCommand, write_command
from p2pfl.node.jobs.kind import Job, OwnJob, Request, kind_named
from p2pfl.node.jobs.training.unfinished import write_unfinished

_NO_ID_YET = "0" * 64
"""Stands for the id of a job that is being drafted. Its id is the hash of the proposal, which is signed last."""


@dataclass(frozen=True)
class JobRequest:
    """A job that a member wants to propose.

    Attributes:
        kind: the kind of job.
        values: its settings; see `p2pfl.node.jobs.kind.Request`.
        beside: the folder of the files that they name.
        title: empty for the kind's own; None for that of an earlier job, if it still fits, or else the kind's own.
        note: the proposer's words for the others; None if not given.
        members: whom to invite; None for all.
        min_members: None for all who are invited.
        continues: the beginning of the id of a job with whose model to begin.
        dataset: the proposer's dataset; None for that of `like` or `continues`, or else its usual one.
        options: the proposer's options as an approver.
        like: the id of a job whose terms to take; `values` then has only what is to differ.
        unfinished: whether `continues` may be a training that has failed.
        length: that of the proposer's script in a trial. It stays with the proposer.
        command: that of the trial from which a survey is proposed. It stays with the proposer, too.
        script: the code to send; None for that of `like` or `continues`, if any; False for none.
        script_choices: what the proposer has said of that code's files. It stays with the proposer.
    """

    kind: str
    values: Mapping[str, Any]
    beside: Path = Path()
    title: str | None = None
    note: str | None = None
    members: tuple[str, ...] | None = None
    min_members: int | None = None
    continues: str | None = None
    dataset: str | None = None
    options: Mapping[str, Any] = field(default_factory=dict)
    like: str | None = None
    unfinished: bool = False
    length: Length | None = None
    command: TrialCommand | None = None
    script: ScriptPack | Literal[False] | None = None
    script_choices: Choices | None = None


def propose(
    file: LedgerFile, signer: Signer, request: JobRequest, tell: Callable[[str], None], confirm: Confirm
) -> str:
    """Propose a job, and approve it for this member; return its id. After an error, nothing has changed.

    Several values of a parameter make a series, and the id is that of its first job.

    Raises:
        InvalidConfig: a setting is wrong, this member's data does not fit, or a limit is reached.
    """
    home = file.home
    kind = kind_named(request.kind)
    with about_settings("parameters"):
        variants = combinations(request.values.get("parameters", {}))
    if request.like is not None and not any(variants):
        variants = lapsed_parameters(file, file.find(request.like)) or variants
    charter_version = file.ledger.present
    file.create()
    file.verify_not_restored()  # from a backup, which may lack this member's latest entries
    invited = _invited(file, request.members)
    min_members = _min_members(request, invited)
    options = validate(kind.options, dict(request.options), f"the options of a job of the kind {request.kind}")
    continued_job = _continued(file, signer, request)
    earlier_id = request.like
    if earlier_id is None and continued_job is not None:
        earlier_id = continued_job.id
        if request.note is None:
            request = replace(request, note=proposal_of(file.find(earlier_id)).note)
    dataset = home.dataset(request.dataset or kept_dataset(file, earlier_id) or usual_dataset(file))
    with _temporary_job_folder(home.path / JOBS_FOLDER) as folder:
        # The request as the kind of job gets it: with defaults filled in, and names looked up.
        kind_request = Request(
            kind=request.kind,
            values={key: value for key, value in request.values.items() if key != "parameters"},
            beside=request.beside,
            files=folder.files,
            home=home,
            dataset=dataset,
            options=options,
            invited=invited,
            continues=continued_job,
            tell=tell,
            min_members=min_members,
        )
        drafts = _drafts(file, request, kind_request, variants)
        proposal = drafts[folder.path]

        # The proposer's data is checked like that of any approver, as if the job were in the ledger already.
        entries = JobEntries(id=_NO_ID_YET, version=charter_version, proposal=proposal, proposer=file.me)
        job = replace(open_job(file, entries, folder), variants=variants if len(variants) > 1 else ())
        _verify_proposal_limits(file, *drafts.values())
        job_with_data = with_own_part(file, job, dataset.name, request.options)
        _keep_notes(file, request, job_with_data)
        checked = check_for_approval(file, job_with_data, jobs=len(drafts))
        confirm(job_with_data, checked)  # shows the result to the user, and raises if they decline
        for dialect in unconfirmed_dialects(job_with_data):
            dialect.confirm()
        _keep_choices(file, request, job, drafts)

        with file.locked():
            # Again, because the ledger may have changed during the check and the confirmation.
            _verify_proposal_limits(file, *drafts.values())
            verify_daily_entries(file)
            verify_budget_covers(file, dataset, kind, job.charter, is_proposer=True, jobs=len(drafts))
            signed: list[Entry] = []
            for path, proposal in drafts.items():
                entry = file.entry(proposal, signer, charter_version, after=signed[-1] if signed else None)
                approval = approval_of(entry.id, signer, dataset, checked, policy=None)
                signed += entry, file.entry(approval, signer, charter_version, after=entry)
                path.rename(JobFolder.of(home, entry.id).path)
            sync_folder(home.path / JOBS_FOLDER)
            remember_datasets(file)
            file.write(*signed)
    if JobFolder.of(home, signed[0].id).has_script():
        for advice in blocking_jobs(file).values():
            tell(f"WARNING: {advice}")
    for note in read_peer_state(file).upgrade_notes(file.me, invited):
        tell(note)
    return signed[0].id


def _keep_notes(file: LedgerFile, request: JobRequest, job: OwnJob[Any]) -> None:
    """Write what the proposer knows of its script into the job's folder. No other member gets it."""
    if length := request.length or earlier_length(file, job, request.like):
        write_note(job.folder, length)
    if request.command is not None:
        write_command(job.folder, request.command)


def _keep_choices(file: LedgerFile, request: JobRequest, job: Job[Any], drafts: Iterable[Path]) -> None:
    """Write what the proposer's approval has chosen into the folder of each job of the series."""
    command = JobFolder(job.folder).command  # `confirm` may have allowed one, and has seen only the first job.
    for each in map(JobFolder, drafts):
        each.keep_options(request.options)
        if request.script_choices is not None:
            request.script_choices.write(each.path)
        if command:
            each.allow_command(command)
        if reads_own_data(file, job, request.dataset):
            each.note_own_data()


def _min_members(request: JobRequest, invited: tuple[str, ...]) -> int:
    fewest = len(invited) if request.min_members is None else request.min_members
    if not 2 <= fewest <= len(invited):
        brief = f"must be from 2 to {len(invited)}, the number of the invited"
        raise InvalidConfig(f"min_members is {fewest}; it {brief}", settings=("min_members",), brief=brief)
    return fewest


@contextmanager
def _temporary_job_folder(jobs: Path) -> Iterator[JobFolder]:
    """Yield a new folder for a job. It is removed at the end, unless it has been renamed."""
    make_folder(jobs)
    with tempfile.TemporaryDirectory(prefix=".draft-", dir=jobs) as temporary:
        folder = JobFolder(Path(temporary, "job"))
        folder.create()
        yield folder


def _verify_proposal_limits(file: LedgerFile, proposal: Propose, *further: Propose) -> None:
    """Check that this member's open proposals, with these, are neither too many nor too large."""
    drafted = [JobEntries(_NO_ID_YET, file.ledger.present, proposal=each) for each in further]
    verify_room([*open_proposals(file.ledger, file.me), *drafted], proposal, file.me)


def _drafts(
    file: LedgerFile, request: JobRequest, kind_request: Request, variants: list[Parameters]
) -> dict[Path, Propose]:
    """Draft the terms once, and return a proposal for each variant of the parameters, by its temporary folder."""
    title, terms = _title_and_terms(file, request, kind_request)
    earlier = kind_request.continues if request.like is None else open_job(file, file.find(request.like))
    terms = with_script(terms, request.script, earlier, kind_request.files, kind_request.tell)
    inherited = terms.get("parameters", {})  # from `--like` or `--continue`
    if inherited and request.values.get("parameters") and terms.get("training", {}).get("clip_norm"):
        kind_request.tell("WARNING: training.clip_norm may not suit other parameters; choose it anew with --set")
    first = kind_request.files
    if len(variants) > 1:
        write_atomic(first / SERIES_FILE, os.urandom(16).hex().encode(), KEY_MODE)
    files = {path.name: _described(path) for path in sorted(first.iterdir()) if path.is_file()}
    origin = {} if request.like is None else {"like": request.like}
    drafts = {}
    for number, variant in enumerate(variants, start=1):
        folder = JobFolder(first.parent)
        if number > 1:
            folder = JobFolder(first.parent.with_name(str(number)))
            folder.create()
            for name in files:
                link(first / name, folder.files / name)
        if variant:
            terms = {**terms, "parameters": inherited | variant}
        if len(variants) > 1:
            terms = {**terms, "series": {"number": number, "size": len(variants)}}
        # Members that are not invited see the file's hash, and without the random part could guess the terms.
        content = json.dumps({"terms": terms, **origin, "random": os.urandom(16).hex()}, allow_nan=False)
        write_atomic(folder.files / TERMS_FILE, content.encode(), KEY_MODE)
        own_files = files | {TERMS_FILE: _described(folder.files / TERMS_FILE)}
        own_title = f"{title} ({number} of {len(variants)})" if len(variants) > 1 else title
        drafts[folder.path] = _proposal(request, kind_request, own_title, own_files)
    return drafts


def _title_and_terms(file: LedgerFile, request: JobRequest, kind_request: Request) -> tuple[str, Mapping[str, Any]]:
    """Let the kind of job draft the terms, and write its files."""
    kind = kind_named(request.kind)
    if request.like is None:
        title, terms = kind.draft(kind_request)
        earlier = kind_request.continues
        is_named = "name" in request.values or request.title is not None
        if earlier is not None and terms["training"]["rounds"] and not is_named:
            title = proposal_of(file.find(earlier.id)).title
            if (place := earlier.charter.series) is not None:
                title = title.removesuffix(f" ({place.number} of {place.size})")
    else:
        original = file.find(request.like)
        title, terms = kind.draft_again(kind_request, open_job(file, original))
        # Only the same terms keep the title; others may ask another question.
        if not request.values and original.series is None and request.title is None:
            title = proposal_of(original).title
    return title, terms


def _proposal(request: JobRequest, kind_request: Request, title: str, files: dict[str, File]) -> Propose:
    values = {
        "kind": request.kind,
        "title": request.title or title[:200],
        "note": request.note or "",
        "invited": kind_request.invited,
        "min_members": kind_request.min_members,
        "continues": None if kind_request.continues is None else kind_request.continues.id,
        "files": dict(sorted(files.items())),
    }
    return validate(Propose, values, "the proposal")


@about_settings("members")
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


def _continued(file: LedgerFile, signer: Signer, request: JobRequest) -> OwnJob[Any] | None:
    kind = request.kind
    if (prefix := request.continues) is None:
        if request.unfinished:
            raise InvalidConfig("--unfinished applies only with --continue; add that, or remove it")
        return None
    job = file.find(prefix)
    if not kind_named(kind).can_continue or proposal_of(job).kind != kind:
        raise InvalidConfig(f"--continue {prefix}: only a training job can begin with the model of another")
    earlier = finished_job(file, job, or_unfinished=request.unfinished)
    if is_unfinished(file, job):
        from p2pfl.node.jobs.training.job import home_of  # noqa: PLC0415 - kinds are loaded on demand

        write_unfinished(home_of(earlier), signer)
    return earlier


def _described(path: Path) -> File:
    """Make a file durable, and return its hash and size."""
    with path.open("rb") as opened:
        os.fsync(opened.fileno())
        return File(sha256=hashlib.file_digest(opened, "sha256").hexdigest(), size=path.stat().st_size)

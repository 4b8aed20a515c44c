"""`p2pfl.Consortium`: what the commands do, for notebooks and programs. It needs the member's folder and its key.

Nothing here uses the network. The standing peer exchanges the entries and runs the jobs, so waiting polls the folder.
"""

import math
import os
import sys
import time
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal, NamedTuple

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.core.ledger import TERMS_FILE, Approve, End
from p2pfl.core.script_pack import ScriptPack
from p2pfl.core.settings import Settings, merged, parse_toml, validate
from p2pfl.core.terms import Names
from p2pfl.core.text import printable
from p2pfl.core.verdict import Judgment
from p2pfl.crypto.keyring import Signer
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.participants import proposal_of
from p2pfl.gossip.consortium.results import DIFFERENT, ReportedModels
from p2pfl.gossip.consortium.status import State
from p2pfl.gossip.overlay.settle import MAY_DIFFER
from p2pfl.node.charter.change_record import Change
from p2pfl.node.charter.drafts import Drafts
from p2pfl.node.consortium import decisions
from p2pfl.node.consortium.approval import approve, approve_series
from p2pfl.node.consortium.approval_check import Confirm
from p2pfl.node.consortium.audit_file import is_audit_file, ledger_text, passport_text
from p2pfl.node.consortium.comparison_state import ComparisonState, comparison_state
from p2pfl.node.consortium.continuation_notes import change_facts
from p2pfl.node.consortium.dataset_choice import dataset_for
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.job_objects import (
    done_job,
    finished_job,
    holder_advice,
    is_unfinished,
    job_in_force,
    open_job,
    unfinished_advice,
)
from p2pfl.node.consortium.job_proposal import JobRequest, propose
from p2pfl.node.consortium.job_script import JobCode, choices_of, code_of, decide
from p2pfl.node.consortium.ledger_file import MIN_PREFIX, LedgerFile
from p2pfl.node.consortium.like_trial import names_trial, settings_like, survey_like
from p2pfl.node.consortium.other_copies import follower_warnings
from p2pfl.node.consortium.peer_state import PeerState, read_peer_state
from p2pfl.node.consortium.retry_command import command_to_go_on
from p2pfl.node.consortium.script_news import tell_members
from p2pfl.node.consortium.series import SeriesRow, place_of, series_of, series_rows, unanswered
from p2pfl.node.consortium.views import SHORT, JobView, job_view, job_views
from p2pfl.node.disk.home import Home, open_home
from p2pfl.node.disk.mistakes_file import Mistake
from p2pfl.node.disk.model_comparison import Comparison
from p2pfl.node.disk.next_charter import upcoming
from p2pfl.node.disk.port_lock import has_peer
from p2pfl.node.disk.run_files import RUN_FOLDER
from p2pfl.node.disk.script_choices import Choices
from p2pfl.node.disk.script_notes import Length, read_note
from p2pfl.node.disk.start_file import metadata_in
from p2pfl.node.disk.store import read_text, write_atomic
from p2pfl.node.disk.tracefile import TRACE_FILE
from p2pfl.node.disk.trial_files import read_command
from p2pfl.node.jobs.kind import Checked, Family, Job, Kind, OwnJob, Summary, family_of, judgment_of, kind_named
from p2pfl.node.jobs.training.contributions.statement import Statement, statement_of
from p2pfl.node.jobs.training.ending import model_warning
from p2pfl.node.jobs.training.participation import Figures, Participation, participation_in
from p2pfl.node.jobs.training.result_fault import result_fault
from p2pfl.node.jobs.training.unfinished import write_unfinished
from p2pfl.node.monitoring.round_lines import RoundLines
from p2pfl.node.monitoring.shared_metrics import means_of, shared_json
from p2pfl.node.network.transfers import transfers_text

PROGRESS_SECONDS = 5.0
"""The shortest time between two lines of `JobHandle.wait` about the same step."""
Tell = Callable[[str], None]
"""Shows a line to the user, as `print` does."""

POLL_SECONDS = 0.1
"""The pause before the folder is read again, while waiting."""
COMPARISON_POLL_SECONDS = 0.5
"""The same for the comparison, where each look checks the job's signatures."""
ARRIVAL_SECONDS = 10.0
"""How long a proposal that has just been made, and its files, are waited for while the peer runs. A guess."""


class JobEnded(P2pflError):
    """A job has ended without a result for this member."""


def silently(_: str) -> None:
    """Print nothing."""


class Consortium:
    """A member's side of its consortium. Its `p2pfl serve` sends each decision to the others, as soon as it runs.

    Args:
        folder: the member's folder, or the `peer.toml` in it.
        signer: its keys, if they have been read already.
        saves_memory: whether to leave ended jobs on the disk, which is slower. For a program that runs for months.

    Raises:
        InvalidConfig: the folder is no member's, or its charter is not in force.
    """

    def __init__(
        self, folder: str | os.PathLike[str] = ".", *, signer: Signer | None = None, saves_memory: bool = False
    ) -> None:
        self._saves_memory = saves_memory
        self._file = self._open(Path(folder))
        self._config_path = self._file.home.path.absolute() / self._file.home.file
        self._config_bytes = self._read_config()
        """The content of `peer.toml` when `_file` was opened."""
        self._signer = signer
        self._person = ""

    def _open(self, config: Path) -> LedgerFile:
        return LedgerFile(self._current_home(config), saves_memory=self._saves_memory, has_index=not self._saves_memory)

    def __repr__(self) -> str:
        charter = self.file.charter
        return f"<{self.name} in {charter.name}, version {charter.version}, with {len(charter.members)} members>"

    def _read_config(self) -> bytes:
        return self._config_path.read_bytes()

    def _open_home(self, config: Path) -> Home:
        return open_home(config)

    def _current_home(self, config: Path) -> Home:
        home = self._open_home(config)
        # A running peer changes to the next version itself. Without one, take the version under which it would start.
        return home if has_peer(home) else upcoming(home)

    @property
    def file(self) -> LedgerFile:
        """The member's ledger and settings as they are now."""
        config_bytes = self._read_config()
        # Open the folder anew if `peer.toml` has changed, as it also does with a new version of the charter; if a
        # notebook has changed the working directory, which breaks relative paths; or if the ledger was replaced.
        has_changed_directory = self._file.home.path.absolute() != self._config_path.parent
        if config_bytes != self._config_bytes or has_changed_directory or self._file.is_replaced:
            self._file = self._open(self._config_path)
            self._config_bytes = config_bytes
        self._file.person = self._person if self._file.home.config.page.record_names else ""
        self._file.refresh()
        return self._file

    def act_for(self, person: str) -> None:
        """Name the person who decides from now on; empty for nobody. With `page.record_names`, the ledger keeps it."""
        self._person = person

    @property
    def name(self) -> str:
        """The name of this member."""
        return self._file.me

    @property
    def members(self) -> tuple[str, ...]:
        """The names of all members."""
        return self.file.charter.names()

    @property
    def peer(self) -> PeerState:
        """Whether `p2pfl serve` runs at this member, and whom it reaches."""
        return read_peer_state(self._file)

    @property
    def contacts(self) -> dict[str, str]:
        """Whom to ask at each member that gives a contact, as it last told this member's peer. Show it as text."""
        given = {**self.peer.contacts, self.name: self.file.home.config.contact}
        return {name: given[name] for name in self.members if given.get(name)}

    @property
    def signer(self) -> Signer:
        """The member's keys. A passphrase is asked for once."""
        self._signer = self._signer or self.file.signer()
        return self._signer

    def jobs(self) -> list[JobHandle]:
        """Return all jobs: first those that wait for this member, then other open ones, each the newest first."""
        return [JobHandle(self, view.id) for view in self.views()]

    def views(self) -> list[JobView]:
        """Return the same jobs as they are at this moment."""
        return job_views(self.file)

    def job(self, prefix: str, patience: float = 0.0) -> JobHandle:
        """Return the job whose id begins with `prefix`; wait up to `patience` seconds for its proposal to arrive.

        It waits even if this member's peer is not up, since the peer may be starting.

        Raises:
            InvalidConfig: no job has such an id, or more than one.
        """
        until = time.monotonic() + patience
        while True:
            try:
                return JobHandle(self, self.file.find(prefix).id)
            except InvalidConfig:
                if time.monotonic() >= until:
                    raise
            time.sleep(POLL_SECONDS)

    def changes(self) -> list[Change]:
        """Return the drafts of the charter's next version. People sign them with `p2pfl sign`."""
        return Drafts(self.file.home, self.file.charter).all()

    def change(self, prefix: str) -> Change | None:
        """Return the draft whose id begins with `prefix`, unless a job's id does."""
        jobs = self.file.ledger.index.proposals()
        if len(prefix) < MIN_PREFIX or any(job.id.startswith(prefix.lower()) for job in jobs):
            return None
        return Drafts(self.file.home, self.file.charter).find(prefix)

    def propose_change(self, setting: str, *more: str, tell: Tell = silently) -> Change:
        """Propose the charter's next version with other settings, such as `"forwarding=true"`, and return the draft.

        It replaces this member's open draft. All members, this one too, then sign it with `p2pfl sign`.

        Raises:
            InvalidConfig: a setting is wrong.
        """
        from p2pfl.node.consortium.change_proposal import propose_change  # noqa: PLC0415 - most callers draft no charter

        return propose_change(self.file.home, (setting, *more), tell=tell, identity=self.signer.identity)

    def export_ledger(self, path: str | os.PathLike[str]) -> Path:
        """Write the whole ledger to a file for `p2pfl verify`, and return its path."""
        return _write_audit_file(Path(path), ledger_text(self.file, self.signer))

    def propose(
        self,
        job: str | os.PathLike[str] | Mapping[str, Any] | None = None,
        *,
        dataset: str | None = None,
        members: Sequence[str] | None = None,
        min_members: int | None = None,
        title: str | None = None,
        note: str | None = None,
        continues: str | JobHandle | None = None,
        options: Mapping[str, Any] | None = None,
        tell: Tell = silently,
        confirm: Confirm | None = None,
        settings: Mapping[str, Any] | None = None,
        like: str | os.PathLike[str] | JobHandle | None = None,
        unfinished: bool = False,
        survey: bool = False,
        send_script: bool | str | os.PathLike[str] | None = None,
        with_files: Sequence[str | os.PathLike[str]] = (),
        own_files: Sequence[str | os.PathLike[str]] = (),
        send_arguments: bool = False,
        **keys: Any,
    ) -> JobHandle:
        """Propose a job, and approve it for this member.

        Args:
            job: a job's TOML file, or its content, or a study; None if `settings` say all.
            dataset: this member's dataset; by default `[data]`, or the only one.
            members: whom to invite; by default all.
            min_members: the fewest members with which it may start; by default all who are invited.
            title: its name in lists.
            note: words for the other members.
            continues: a finished training with whose model this one begins. Its dataset, title and note stay.
            options: what this member gives as an approver.
            tell: called with lines about the draft and this member's data.
            confirm: called before anything is signed; it raises to call the proposal off.
            settings: the same as `keys`.
            like: a job that this member has approved, to propose again, or the folder of a trial of `p2pfl run`. The
                other arguments say what is to differ.
            unfinished: let `continues` be a training job that failed or that you left; its last average is taken.
            survey: with a trial in `like`, train nothing, but find the union of the members' classes and categories.
                `JobHandle.result` then has them by the names of their lists. Its only keys are `size` and `lists`.
            send_script: True sends the code that the trial in `like` has run, and a trial's folder sends that one's.
                None keeps the script of an earlier job in `like` or `continues`, and False drops it.
            with_files: further files of text, or folders, to send with the script, such as a configuration.
            own_files: files or folders of which each site has its own, such as data. Each file that the trial has
                read, apart from modules, has to be in one of the two. A later job keeps both.
            send_arguments: whether the others are also shown the trial's arguments.
            **keys: further keys of a job's file, such as `target="default"` or `training={"rounds": 20}`. A training
                job on a table has record-level DP (DP-SGD) at `epsilon=3`; give another number, or `epsilon="none"`.
                `weighted=50_000` weights members by their training examples, of which none has more than that.
                `topology="ring"` lets members gossip with their neighbors on that graph, or on one in a file of edges.
                `share_metrics=True` opens a script's metrics over all members; with 0 rounds, a job does only that.
                `parameters={"lr": 0.1}` gives all scripts that value. A list of values makes a series, of which the
                first job is returned.

        Raises:
            InvalidConfig: a setting is wrong, this member's data does not fit, or a limit is reached.
        """
        members = [members] if isinstance(members, str) else members
        invited = None if members is None else list(members)
        named = {"dataset": dataset, "members": invited, "min_members": min_members, "title": title, "note": note}
        arguments = keys | {key: value for key, value in named.items() if value is not None}
        length = None
        command = None
        trial = Path(like) if isinstance(like, os.PathLike) or (isinstance(like, str) and names_trial(like)) else None
        earlier = continues.id if isinstance(continues, JobHandle) else continues
        like = like.id if isinstance(like, JobHandle) else like
        follows = earlier if trial is not None or like is None else str(like)
        paths = (_paths(with_files), _paths(own_files))
        script, script_choices = _script_to_send(
            self.file, trial, follows, paths, tell, send=send_script, send_arguments=send_arguments
        )
        if trial is not None:
            if isinstance(job, str | os.PathLike):
                raise InvalidConfig(f"--like {like} takes the place of {job}; remove one, and give changes with --set")
            changes = merged(merged(_values_of(job)[0], settings or {}), keys)
            if survey:
                job = survey_like(trial, changes)
                command = read_command(trial)
            else:
                security, is_continued = self.file.charter.security, continues is not None
                job = settings_like(trial, changes, security, tell, is_continued=is_continued, sends_code=bool(script))
                if "parameters" not in changes:  # They may set the epochs.
                    length = read_note(trial, Length)
            like = None
        elif survey:
            raise InvalidConfig("--survey takes the names of its lists from a trial; add --like and the trial's folder")
        common, of_kind, folder_of_files = _job_settings(job, settings or {}, arguments)
        request = JobRequest(
            values=of_kind,
            beside=folder_of_files,
            continues=earlier,
            unfinished=unfinished,
            length=length,
            command=command,
            script=script,
            script_choices=script_choices,
            options=options or {},
            **dict(common),
        )
        if like is not None:
            original = self.file.find(str(like))
            if "kind" in common.model_fields_set and common.kind != proposal_of(original).kind:
                raise InvalidConfig("--like keeps the kind of job; remove it, or kind")
            request = _request_like(self.file, original, request)
        return JobHandle(self, propose(self.file, self.signer, request, tell, confirm or confirm_without_asking(tell)))


def _paths(given: Sequence[str | os.PathLike[str]]) -> list[Path]:
    return [Path(each) for each in ([given] if isinstance(given, str | os.PathLike) else given)]


def _script_to_send(
    file: LedgerFile,
    trial: Path | None,
    earlier: str | None,
    with_and_own: tuple[list[Path], list[Path]],
    tell: Tell,
    *,
    send: bool | str | os.PathLike[str] | None,
    send_arguments: bool,
) -> tuple[ScriptPack | Literal[False] | None, Choices | None]:
    """Return `JobRequest.script` and `script_choices` for the arguments of `Consortium.propose`."""
    if send is None or send is False:
        if any(with_and_own) or send_arguments:
            raise InvalidConfig("--with, --own and --send-arguments go with a trial's script; add --send-script")
        return send, None if send is False or earlier is None else choices_of(file, earlier)
    if (source := trial if send is True else Path(send)) is None:
        raise InvalidConfig("--send-script needs the trial that has run it; name that with --script-from TRIAL")
    decision = decide(file, source, earlier, *with_and_own)
    return decision.pack(tell, with_arguments=send_arguments), decision.choices


def _write_audit_file(path: Path, text: bytes) -> Path:
    """Write an exported ledger or a passport, and return its path. It never overwrites a file of another kind."""
    if path.is_file() and path.stat().st_size and not is_audit_file(path):
        raise InvalidConfig(f"{path}: exists, and is no ledger and no provenance record; choose another name")
    write_atomic(path, text)
    return path


class JobHandle:
    """One job. Its attributes are those of `p2pfl.node.consortium.views.JobView`, as they are at each moment."""

    def __init__(self, consortium: Consortium, job: str) -> None:
        self.consortium = consortium
        self.id = job

    def __repr__(self) -> str:
        view = self.view()
        return printable(f"<job {self.id[:SHORT]}: {view.kind}, {view.state}: {view.title}>")

    def __getattr__(self, name: str) -> Any:
        if name not in JobView.__dataclass_fields__:
            raise AttributeError(f"a job has no attribute {name!r}")
        return getattr(self.view(), name)

    def _entries(self) -> tuple[LedgerFile, JobEntries]:
        """Return the ledger as it is now, and the job's entries in it. Raises if it has none."""
        file = self.consortium.file
        return file, file.ledger.job(self.id) or file.find(self.id)  # `find` is only there to raise the usual error

    def view(self) -> JobView:
        """Return the job as it is now."""
        return job_view(*self._entries(), self.consortium.peer)

    @property
    def implementation(self) -> Kind[Any]:
        """The job's kind."""
        _, job = self._entries()
        return kind_named(proposal_of(job).kind)

    def await_files(self, *, only_terms: bool, tell: Tell = silently) -> None:
        """Wait a moment for the files of a proposal that has just arrived, and for as long as bytes of them come in."""
        progress = _ProgressFilter()
        until = time.monotonic() + ARRIVAL_SECONDS
        while time.monotonic() < until and self.consortium.peer.is_serving:
            file, job = self._entries()
            missing = JobFolder.of(file.home, self.id).missing(proposal_of(job))
            has_arrived = TERMS_FILE not in missing if only_terms else not missing
            if has_arrived:
                return
            view = self.view()
            can_arrive = file.me in view.invited and view.state.is_open and not view.problem
            if not can_arrive:
                return
            for transfer in view.transfers:
                if transfer.direction == "receiving" and transfer.rate:
                    until = time.monotonic() + ARRIVAL_SECONDS
                    if progress.lets_pass(transfer.what, str(transfer), time.monotonic()):
                        tell(str(transfer))
            time.sleep(POLL_SECONDS)

    def terms(self, dataset: str | None = None) -> Job[Any]:
        """Return the job with its charter and its files; before an approval, as if this member gave `dataset`.

        Raises:
            InvalidConfig: this member is not invited, or the job configuration has not arrived or is wrong.
        """
        self.await_files(only_terms=True)
        return open_job(*self._entries(), dataset=dataset)

    def summary(self) -> Summary:
        """Return the six lines: what the job reads, sends and reveals, its noise, its code, and who takes part."""
        return self.implementation.summary(self.terms())

    def code(self) -> JobCode | None:
        """Return the script that the job carries, to read, compare or write out; None if it carries none.

        `script.files` has each file's bytes by its name, `files()` the lines that differ from the script that this
        member last approved from the proposer, `files(against=folder)` those that differ from a checkout, and
        `write(folder)` writes the files out. Nothing of it is run.

        Raises:
            InvalidConfig: it has not arrived, has changed, or is refused.
        """
        self.await_files(only_terms=False)
        return code_of(self.consortium.file, self.terms())

    def judgment(self) -> Judgment:
        """Return the job's `verdict` with its `reason`, and in `weaker` each setting that weakens a protection."""
        return judgment_of(self.terms())

    def dataset(self) -> str:
        """Return the dataset that `approve` gives by default.

        Raises:
            InvalidConfig: this member has several others, and must choose.
        """
        file, job = self._entries()
        return dataset_for(file, job)

    def approve(
        self,
        dataset: str | None = None,
        *,
        tell: Tell = silently,
        confirm: Confirm | None = None,
        options: Mapping[str, Any] | None = None,
        series: bool | Sequence[JobHandle] = False,
        **keys: Any,
    ) -> JobHandle:
        """Check this member's data, and approve the job. That runs a task's file, if the job has one.

        Args:
            dataset: the dataset to give; by default the one given to the job that this one continues, or that of the
                proposer's name, or `[data]`, or the only one.
            tell: called with `WEAKER` and `WARNING` lines, else written to stderr, and with lines about the data.
            confirm: called before anything is signed, in place of showing those; it raises to call the approval off.
            options: the same as `keys`.
            series: True approves all jobs of its series that wait for this member, or none. A list names which.
            **keys: what the kind of job asks of an approver, such as `id=["phone"]`.

        Raises:
            InvalidConfig: the job takes no approval, the data does not fit, or a limit is reached.
        """
        self.await_files(only_terms=False, tell=tell)
        with suppress(InvalidConfig):  # The approval itself says why the settings cannot be read.
            terms = open_job(*self._entries())
            if confirm is None:  # A caller that asks a person has shown the verdict.
                _tell_weaker(judgment_of(terms), tell)
            for fact in change_facts(self.consortium.file, terms, dataset):
                tell(printable(f"{fact.label}: {fact.text}"))
            if confirm is None:
                for line in follower_warnings(self.consortium.file, terms, dataset or self.dataset()):
                    _tell_aloud(printable(f"WARNING: {line}"), tell)
        if series is not False:
            listed = [each.id for each in (self.unanswered(tell) if series is True else series)]
            file, job = self._entries()
            chosen = {**(options or {}), **keys}
            approve_series(
                file, self.consortium.signer, job, listed, dataset, chosen, confirm or confirm_without_asking(tell)
            )
            return self
        file, job = self._entries()
        approve(
            file,
            self.consortium.signer,
            job,
            dataset,
            {**(options or {}), **keys},
            confirm or confirm_without_asking(tell),
        )
        return self

    def refuse(self, reason: str = "", *, series: bool = False) -> JobHandle:
        """Refuse the job, or end this member's part in it. All members see the reason.

        With `series`, refuse all jobs of its series that do not run yet.
        """
        file, job = self._entries()
        for each in self._rest_of_series() if series else [job]:
            decisions.refuse(file, self.consortium.signer, each, reason)
        return self

    def withdraw(self, reason: str = "", *, series: bool = False) -> JobHandle:
        """Take this member's proposal back; with `series`, all jobs of its series that do not run yet."""
        file, job = self._entries()
        for each in self._rest_of_series() if series else [job]:
            decisions.withdraw(file, self.consortium.signer, each, reason)
        return self

    def tell(self, line: str) -> JobHandle:
        """Send a line of up to 500 characters to the job's members, who find it in `lines`. It replaces an earlier one.

        Raises:
            InvalidConfig: the line is empty or too long, or this is no running job of scripts without DP.
        """
        tell_members(*self._entries(), line)
        return self

    def _rest_of_series(self) -> list[JobEntries]:
        """Return the jobs that do not run yet, the last first, so that ending one does not start the next."""
        file, job = self._entries()
        own = [each for each in series_of(file, job) if decisions.takes_part(file, each)]
        rest = [each for each in own if file.states()[each.id] in (State.WAITING, State.SIGNING)]
        if not rest:
            raise InvalidConfig("no job of this series waits; to leave one that runs, refuse it without --series")
        return rest[::-1]

    def series(self) -> list[JobHandle]:
        """Return the jobs of this job's series in their order; only this job if it is in none."""
        return [JobHandle(self.consortium, each.id) for each in series_of(*self._entries())]

    def series_results(self) -> list[SeriesRow]:
        """Return each `series` job's `id`, `state`, `parameters` and `mistake`, and the metrics `shared` and `own`."""
        return series_rows(*self._entries())

    def unanswered(self, tell: Tell = silently) -> list[JobHandle]:
        """Wait a moment for the whole series to arrive, and return its jobs that wait for this member's answer.

        Raises:
            InvalidConfig: the job is in no series, one is missing, or they differ in more than their parameters.
        """
        self.terms()
        place = place_of(*self._entries())
        until = time.monotonic() + (ARRIVAL_SECONDS if self.consortium.peer.is_serving else 0)
        while place is not None and len(self.series()) < place.size and time.monotonic() < until:
            time.sleep(POLL_SECONDS)
        for each in self.series():
            each.await_files(only_terms=False, tell=tell)
        return [JobHandle(self.consortium, each.id) for each in unanswered(*self._entries())]

    def start(self) -> JobHandle:
        """Start this member's proposal with those who have approved so far."""
        file, job = self._entries()
        decisions.start(file, self.consortium.signer, job)
        return self

    def wait(self, timeout: float | None = None, tell: Tell = silently) -> JobHandle:
        """Wait until the job has ended for this member, in whatever way. `tell` is called with what it waits for.

        For a training job, it also gets a line for each round, with this member's loss and metrics. After training on a
        table, this goes on waiting for the `comparison`, while this member's peer is up and until `timeout`.

        Raises:
            TimeoutError: it has not ended after `timeout` seconds. The job goes on.
        """
        began = time.monotonic()
        progress = _ProgressFilter()
        rounds: RoundLines | None = None
        while True:
            view = self.view()
            if tell is not silently and (rounds := rounds or self._round_lines()):
                for line in rounds.new(has_ended=not view.state.is_open):
                    tell(printable(line))
            if not view.state.is_open:
                self._await_comparison(math.inf if timeout is None else began + timeout, tell)
                return self
            now = time.monotonic()
            status = view.problem or view.status()
            if not self.consortium.peer.is_serving:
                status = f"waits for this member's peer: run `p2pfl serve {self.consortium.file.home.path}`"
            # While the job runs, its status is a step with a counter. That step is one phase, whatever the count.
            phase = view.step.text if view.step is not None and not view.problem else status
            if view.transfers:
                status += f"; {transfers_text(view.transfers)}"
            if progress.lets_pass(phase, status, now):
                tell(f"{view.state}: {status}")
            if timeout is not None and now - began > timeout:
                raise TimeoutError(printable(f"job {self.id[:SHORT]} is still {view.state}: {status}"))
            time.sleep(POLL_SECONDS)

    def _await_comparison(self, until: float, tell: Tell) -> None:
        """Wait while this member's peer works on the comparison, at most `until` that time of `time.monotonic`."""

        def is_running() -> bool:
            comparing = self.comparison_state()
            return comparing is not None and comparing.state == "running"

        if is_running():
            tell("done: compares the model with local-only training, at this member only")
        while is_running() and time.monotonic() < until:
            time.sleep(COMPARISON_POLL_SECONDS)

    def _round_lines(self) -> RoundLines | None:
        """Return a reader of the job's rounds; None unless it is a training that has begun here."""
        trace = JobFolder.of(self.consortium.file.home, self.id).path / RUN_FOLDER / TRACE_FILE
        with suppress(InvalidConfig):  # The job's state says what is wrong with its terms.
            if trace.exists() and isinstance(charter := self.terms().charter, Charter):
                return RoundLines(trace, charter.rounds, means_of(charter))
        return None

    def in_force(self) -> OwnJob[Any]:
        """Return the job with this member's part, once all its members have signed.

        Raises:
            InvalidConfig: a signature is missing, or this member takes no part.
        """
        return job_in_force(*self._entries())

    def finished(self) -> OwnJob[Any]:
        """Return the job with this member's part, once it is done.

        Raises:
            JobEnded: the job has ended in another way.
            InvalidConfig: the job has not ended, this member took no part, or it was cleaned.
        """
        self._require_done()
        return finished_job(*self._entries())

    def _require_done(self) -> OwnJob[Any]:
        """Return the job if it is done, or raise like `finished`. Its files may have been removed by `p2pfl clean`."""
        view = self.view()
        if not view.state.is_open and view.state is not State.DONE:
            advice = unfinished_advice(*self._entries())
            if advice and (command := command_to_go_on(self.consortium.file, view)):
                advice += f"; to go on: {command}"
            raise JobEnded(printable(_why_no_result(view)) + holder_advice(*self._entries()) + advice)
        return done_job(*self._entries())

    def unfinished(self) -> OwnJob[Any] | None:
        """Return the job with this member's part if it is a training that failed here or was left; else None."""
        file, job = self._entries()
        return finished_job(file, job, or_unfinished=True) if is_unfinished(file, job) else None

    def result(self, *, unfinished: bool = False) -> Any:
        """Return the result of a job that is done: a global model, an answer or a survey's lists; see `finished`.

        With `unfinished`, a training job that failed or that you left gives its last average, and warns of its round.
        A result that this member's data rejects raises `InvalidConfig` without `unfinished`.
        It also warns of what is wrong with this member's table, and of what `participation` warns of; and if the
        `comparison` finds the model clearly worse than the local-only one, or is due and has not been made.
        """
        failed = self.unfinished() if unfinished else None
        if failed is None:
            finished = self.finished()
            if not unfinished and (fault := self._fault_of(finished)):
                raise InvalidConfig(f"job {self.id[:SHORT]}: {fault.text}; result(unfinished=True) gives the result")
            result = self.implementation.result(finished)
            if warning := self.disagreement():
                warnings.warn(f"job {self.id[:SHORT]}: {warning}", stacklevel=2)
        else:
            from p2pfl.node.jobs.training.job import KIND, home_of  # noqa: PLC0415 - kinds are loaded on demand

            path = write_unfinished(home_of(failed), self.consortium.signer)
            result = KIND.model_in(failed, path)
            warnings.warn(f"job {self.id[:SHORT]}: {metadata_in(path)['warning']}", stacklevel=2)
        for warning in self.view().warnings:
            warnings.warn(f"job {self.id[:SHORT]}: your table: {warning}", stacklevel=2)
        if (participation := self.participation()) is not None:
            for warning in participation.warnings:
                warnings.warn(f"job {self.id[:SHORT]}: {warning}", stacklevel=2)
        if (comparing := self.comparison_state()) is not None and comparing.warning:
            warnings.warn(f"job {self.id[:SHORT]}: {comparing.warning}", stacklevel=2)
        return result

    def reported_models(self) -> ReportedModels:
        """Return which members of a training report which model; nothing for other kinds of job."""
        view = self.view()
        _, job = self._entries()
        return ReportedModels.of(job, view.members) if family_of(view.kind) is Family.TRAINING else ReportedModels()

    def _fault_of(self, finished: OwnJob[Any]) -> Mistake | None:
        is_training = family_of(self.kind) is Family.TRAINING
        return result_fault(finished.folder / RUN_FOLDER, finished.charter) if is_training else None

    def model_warning(self) -> str:
        """Return the warning about this member's model, and who reports which model if they differ; else empty."""
        run = JobFolder.of(self.consortium.file.home, self.id).path / RUN_FOLDER
        return self.reported_models().amended(model_warning(run))

    def disagreement(self) -> str:
        """Return `model_warning` if it says that the members' models differ, or may differ; else empty."""
        warning = self.model_warning()
        return warning if DIFFERENT in warning or MAY_DIFFER in warning else ""

    def comparison(self) -> Comparison | None:
        """Return how the local-only, global and personalized models do on this member's held-out rows.

        The member's peer makes it after training on a table, and `wait` waits for it. It never leaves the member.
        None for other jobs, and while there is none; `result` and `p2pfl jobs` then say why.
        """
        comparing = self.comparison_state()
        return None if comparing is None else comparing.comparison

    def comparison_state(self) -> ComparisonState | None:
        """Return the comparison, or why there is none; None unless the result of a table's training is here."""
        return comparison_state(*self._entries())

    def participation(self) -> Participation | None:
        """Return in how many rounds of a training job each member took part so far, and what was clipped here.

        None for other kinds of jobs, before the start, after `p2pfl clean`, and for runs of release 0.3 or earlier.
        """
        file, job = self._entries()
        is_done = (end := job.first(End, file.me)) is not None and end.outcome == "done"
        run = JobFolder.of(file.home, self.id).path / RUN_FOLDER
        return participation_in(run, self.figures(), is_done=is_done)

    def shared_metrics(self) -> dict[str, Any] | None:
        """Return a script's metrics over all members so far, as `p2pfl jobs --json` has them; None if it shares none.

        `final` has the `metrics` of the final model, and `evaluations` those of each evaluated average.
        """
        job = self.terms()
        return shared_json(job.charter, job.folder / RUN_FOLDER) if isinstance(job.charter, Charter) else None

    def figures(self) -> dict[str, Figures]:
        """Return the numbers that each member has published with its end of the job."""
        _, job = self._entries()
        return {name: end.figures for name, end in job.firsts(End).items()}

    def contributions(self) -> Statement:
        """Return each member's value, cost and payment in a training job that has contributions; see `finished`."""
        own = self._require_done()
        _, job = self._entries()
        ends = {name: end for name in self.members if (end := job.first(End, name))}
        return statement_of(own, own.folder / "run", ends)

    def passport(self, path: str | os.PathLike[str], exported: Sequence[Path] = ()) -> Path:
        """Write a finished job's signed provenance record, for the files `exported` from it; return its path."""
        self._require_done()
        self.await_ends()  # A passport should record each member's result.
        file, job = self._entries()
        return _write_audit_file(Path(path), passport_text(file, self.consortium.signer, job, exported))

    def await_ends(self) -> None:
        """Wait a moment for members that still run, and may be connected directly or through others."""
        until = time.monotonic() + ARRIVAL_SECONDS
        while time.monotonic() < until:
            view = self.view()
            running = set(view.members) - view.ended.keys()
            peer = self.consortium.peer
            lost = set(peer.fetched) - set(peer.linked)  # One that never had a link may be behind a neighbor.
            if not peer.linked or running <= lost:
                break
            time.sleep(POLL_SECONDS)


class _CommonSettings(Settings):
    """The keys of a job's file that all kinds have."""

    kind: str = "training"
    title: str | None = None
    note: str | None = None
    members: Names | None = None
    min_members: int | None = None
    dataset: str | None = None


class _JobSettings(NamedTuple):
    """A job's settings.

    Attributes:
        common: those that all kinds have.
        of_kind: the others, unchecked.
        folder: where to look for the files that they name.
    """

    common: _CommonSettings
    of_kind: dict[str, Any]
    folder: Path


def _job_settings(job: Any, settings: Mapping[str, Any], arguments: Mapping[str, Any]) -> _JobSettings:
    """Return the settings of `job`, overridden by `settings`, and these by `arguments`.

    `job` is the path of a TOML file, or its content as a mapping, or a study, or None.

    Raises:
        InvalidConfig: the file cannot be read, or a common setting is wrong.
    """
    values, folder, where = _values_of(job)
    values = merged(values, settings)
    values = merged(values, arguments)
    common, of_kind = _split_off_common(values)
    return _JobSettings(validate(_CommonSettings, common, where), of_kind, folder)


def _values_of(job: Any) -> tuple[dict[str, Any], Path, str]:
    """Return a job's settings, the folder of the files that they name, and what errors call them."""
    if isinstance(job, str | os.PathLike):
        path = Path(job)
        return parse_toml(read_text(path, "the job's file"), str(path)), path.parent, str(path)
    values = job.as_job() if hasattr(job, "as_job") else job or {}
    return dict(values), Path(), "the job"


def _split_off_common(values: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return a job's settings in two parts: the keys of `_CommonSettings`, and those that depend on the kind of job."""
    rest = dict(values)
    if "invited" in rest:  # A charter has this name for the key `members`.
        rest.setdefault("members", rest.pop("invited"))
    common = {key: rest.pop(key) for key in _CommonSettings.model_fields if key in rest}
    return common, rest


def _request_like(file: LedgerFile, original: JobEntries, changes: JobRequest) -> JobRequest:
    """Return the request for a job like `original`, with all that `changes` gives in place of what that had.

    Raises:
        InvalidConfig: this member has not approved that job, or `changes` names another model to begin with.
    """
    proposal = proposal_of(original)
    approval = original.first(Approve, file.me)
    if approval is None:  # Proposing approves too, and would run that job's code before anybody here has seen it.
        raise InvalidConfig(
            f"--like {original.id[:8]}: {file.me} has not approved that job; {original.proposer} can propose it again"
        )
    if changes.continues is not None:
        raise InvalidConfig("--like keeps the model with which a job begins; remove it, or --continue")
    members = changes.members
    min_members = changes.min_members
    if members is None:
        members = tuple(name for name in proposal.invited if name in file.charter.names())
    if min_members is None and proposal.min_members < len(proposal.invited):
        min_members = min(proposal.min_members, len({file.me, *members}))
    folder = JobFolder.of(file.home, original.id)
    options = folder.options
    options.pop("consent", None)  # It was given for that job, and perhaps by another person.
    return replace(
        changes,
        kind=proposal.kind,
        note=proposal.note if changes.note is None else changes.note,
        members=members,
        min_members=min_members,
        continues=proposal.continues,
        unfinished=proposal.continues is not None,
        dataset=changes.dataset or (approval.dataset if folder.uses_dataset else None),
        options={**options, **changes.options},
        like=original.id,
        command=read_command(folder.path),
    )


def confirm_without_asking(tell: Tell) -> Confirm:
    """Return the default for `confirm`, which shows the notes and warnings from the check of this member's data.

    If the caller gave no `tell`, warnings are shown as Python's warnings.
    """

    def confirm(_: OwnJob[Any], checked: Checked) -> None:
        for line in checked.warnings:
            if tell is silently:
                warnings.warn(printable(line), stacklevel=4)
            else:
                tell(f"warning: {line}")
        for line in checked.notes:
            tell(line)

    return confirm


def _tell_weaker(judgment: Judgment, tell: Tell) -> None:
    """Name each protection that a job lacks. That is no Python warning, since most jobs have such a line."""
    for each in judgment.weaker:
        _tell_aloud(f"WEAKER: {each.consequence} ({each.setting})", tell)


def _tell_aloud(line: str, tell: Tell) -> None:
    if tell is silently:
        sys.stderr.write(f"{line}\n")
    else:
        tell(line)


def _why_no_result(view: JobView) -> str:
    """Return a line about a job that has ended without a result: its state, and the reasons that are known."""
    refusals = [f"{name}: {reason}" if reason else f"by {name}" for name, reason in view.refused.items()]
    reasons = [view.problem] if view.problem else refusals
    if causes := view.why_ended():
        reasons.append(causes)
    message = f"job {view.id[:SHORT]} has no result: {view.state}"
    return f"{message} ({'; '.join(reasons)})" if reasons else message


class _ProgressFilter:
    """Chooses the lines that `JobHandle.wait` shows: each new phase at once, and progress within it now and then."""

    def __init__(self) -> None:
        self._shown_phase = ""
        self._shown_status = ""
        self._shown_at = 0.0

    def lets_pass(self, phase: str, status: str, now: float) -> bool:
        """Return whether to show this status. If so, remember it as the last one shown."""
        is_progress_due = status != self._shown_status and now - self._shown_at > PROGRESS_SECONDS
        if phase == self._shown_phase and not is_progress_due:
            return False
        self._shown_phase = phase
        self._shown_status = status
        self._shown_at = now
        return True

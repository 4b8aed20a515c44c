"""Connects a script to a job that `p2pfl serve` runs."""

import os
import sys
import time
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.survey import SurveyCharter
from p2pfl.core.text import elapsed_text, quoted, time_text
from p2pfl.gossip.consortium.status import State
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.peer_state import SERVE_LOCK
from p2pfl.node.consortium.script_client import LastingConsortium
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.installation import via_setting
from p2pfl.node.disk.locks import Host, other_host, this_host
from p2pfl.node.disk.own_statistics import carry_statistics
from p2pfl.node.disk.run_files import RUN_FOLDER, SOCKET_FILE
from p2pfl.node.disk.shared_values import TOTALS, Values
from p2pfl.node.jobs.training.job import home_of
from p2pfl.node.jobs.training.job_shared import link_warning
from p2pfl.node.jobs.training.participation import Participation
from p2pfl.node.jobs.training.script.channel import Channel, connect
from p2pfl.script.links.job_choice import is_for_scripts
from p2pfl.script.links.survey_link import send_to_survey
from p2pfl.script.links.transfer_lines import TransferLines
from p2pfl.script.role import CODE

POLL_SECONDS = 0.2
CONNECT_SECONDS = 0.05
"""Shorter, because each script waits so at the end of its job."""
REFUSED_SECONDS = 10.0
"""How long the socket may refuse before the script asks where its peer runs. A guess: a job's process restarts."""


class JobPeer:
    """A script's handle on the job's process, used like a `PeerProcess`. The constructor waits for all signatures.

    Args:
        folder: the member's folder.
        job: the beginning of the job's id.

    Raises:
        P2pflError: there is no such job for scripts, this member has not approved it, or it has ended without a result.
    """

    def __init__(self, folder: Path, job: str) -> None:
        self._folder = folder.absolute()
        self._consortium = LastingConsortium(self._folder)
        self._job = handle = self._consortium.job(job)
        charter = handle.terms().charter
        self.survey = charter if isinstance(charter, SurveyCharter) else None
        """The job's charter if it is a survey, which has no socket and takes only `send_to_survey`."""
        if self.survey is None and not is_for_scripts(charter):
            raise InvalidConfig(
                f'job {job} needs no script; propose a training job with task = "script" for p2pfl.join'
            )
        self._absent_seconds = None if self.survey else charter.deadlines.absent
        self._has_seen_peer = False
        self._has_named_host = False
        transfers = TransferLines("p2pfl.join")
        told = ""
        while handle.state.is_open and not self._is_in_force():
            if self._consortium.file.me not in handle.approved:
                raise InvalidConfig(f"this member has not approved job {job}; run p2pfl approve {job} first")
            self._await_peer()
            view = handle.view()
            if view.state in (State.WAITING, State.SIGNING) and view.status() != told:
                told = view.status()
                sys.stderr.write(f"p2pfl.join: job {job[:8]} has not begun: it {told}\n")
            transfers.show(view.transfers)
            time.sleep(POLL_SECONDS)
        own_job = handle.in_force() if handle.state.is_open else handle.finished()  # The latter raises if it failed.
        self._own_job = own_job
        if self.survey:
            self.person = own_job.dataset.person_column()
            self._home = Home(own_job.folder, own_job.home.config, run=own_job.folder / RUN_FOLDER)
            return
        self._home = home_of(own_job)
        self._charter = own_job.charter
        self.is_continued = own_job.continues is not None
        if own_job.continues is not None and handle.state.is_open:
            earlier = JobFolder.of(self._consortium.file.home, own_job.continues)
            carry_statistics(earlier.path / RUN_FOLDER, self._home.run_path)

    def home(self) -> Home:
        """Return the job's folder and settings, in the form that a member's own folder has."""
        return self._home

    def send_to_survey(self, values: Values) -> None:
        send_to_survey(self._job, self._own_job, values)

    def connect(self) -> Channel | None:
        """Return a connection to the job's process; None if the job is done.

        Raises:
            P2pflError: the job has ended without a result, or `p2pfl serve` does not run on this machine.
        """
        transfers = TransferLines("p2pfl.join")
        refused_since = time.monotonic()
        while (view := self._job.view()).state.is_open:  # also while `serve` starts the job's process again
            self._await_peer()
            if (channel := connect(self._home.run_path)) is not None:
                return channel
            if not (self._home.run_path / SOCKET_FILE).exists():
                refused_since = time.monotonic()
            elif time.monotonic() - refused_since >= REFUSED_SECONDS:
                self._verify_same_machine()
            transfers.show(view.transfers)  # A member that has missed the end fetches the result.
            time.sleep(CONNECT_SECONDS)
        self._job.finished()  # This raises if the job has ended without a result.
        return None

    def link_warning(self) -> str:
        """Return why the job's statistics cannot be summed over the present connections; else an empty text."""
        if (self._home.run_path / TOTALS).exists():
            return ""
        return link_warning(self._charter, self._consortium.peer.indirect)

    def model_warning(self) -> str:
        """Return `JobHandle.model_warning`, after waiting a moment for the others to report their models."""
        self._job.await_ends()
        return self._job.model_warning()

    def participation(self) -> Participation | None:
        """Return who took part. Call `model_warning` first, which waits for the others' counts."""
        return self._job.participation()

    def baseline_command(self) -> str:
        """Return the command that compares the job's model with training alone."""
        is_own_process = sys.argv[0].endswith(".py") and Path(sys.argv[0]).name != "__main__.py"
        script = quoted(os.path.relpath(sys.argv[0])) if is_own_process else "SCRIPT"
        arguments = " -- ARGUMENTS" if is_own_process and sys.argv[1:] else ""  # They may have secrets.
        folder = quoted(os.path.relpath(self._folder))
        run = "p2pfl run" if CODE in os.environ else f"p2pfl run {script}"
        return f"{run} --config {folder} --job {self._job.id[:8]} --alone{arguments}"

    def close(self) -> None:
        """Leave the job's process running: it waits for the next script."""

    def _is_in_force(self) -> bool:
        try:
            self._job.in_force()
        except InvalidConfig:
            return False
        return True

    def _peers_host(self) -> Host | None:
        return other_host(self._consortium.file.folder / SERVE_LOCK)

    def _via(self, host: Host) -> str:
        return f"set {via_setting(host.name, self._folder, self._job.id[:8])}"

    def _verify_same_machine(self) -> None:
        """Refuse a peer under another kernel. Another host name alone may be a container's, so that only warns."""
        host = self._peers_host()
        if host is None or self._has_named_host:
            return
        if host.boot != this_host().boot:
            raise InvalidConfig(f"this member's peer runs on another machine, {host.name}; {self._via(host)}")
        self._has_named_host = True
        sys.stderr.write(
            f"p2pfl.join: this member's peer runs on {host.name}, and its socket does not answer here; if that is "
            f"another machine, {self._via(host)}\n"
        )

    def _await_peer(self) -> None:
        """Require `p2pfl serve` at the script's start. Later, wait up to `deadlines.absent` for its restart."""
        if self._consortium.peer.is_serving:
            self._has_seen_peer = True
            return
        step = f"start p2pfl serve {quoted(self._folder)}"
        if not self._has_seen_peer:
            if host := self._peers_host():  # Some shared file systems keep each machine's locks apart.
                raise InvalidConfig(
                    f"this member's peer was started on {host.name}; if it still runs there, {self._via(host)}, "
                    f"or else {step}"
                )
            raise InvalidConfig(f"this member's peer does not run; {step}")
        seconds = self._absent_seconds
        until = "" if seconds is None else f" until {time_text(time.time() + seconds)}"
        sys.stderr.write(f"p2pfl.join: this member's peer has stopped, and the script waits for it{until}; {step}\n")
        began = time.monotonic()
        while not self._consortium.peer.is_serving:
            if not self._job.state.is_open:  # The member has refused the job meanwhile.
                return
            if seconds is not None and time.monotonic() - began >= seconds:
                raise InvalidConfig(
                    f"this member's peer has not returned in {elapsed_text(seconds)} (deadlines.absent); {step}, "
                    "and then this script"
                )
            time.sleep(POLL_SECONDS)
        sys.stderr.write("p2pfl.join: this member's peer is back\n")

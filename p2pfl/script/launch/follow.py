"""`p2pfl run --follow`: starts the operator's script for one job after the other, as approvals allow it.

The member's folder has all lasting state, so a new start goes on. It also tries again what was passed over.
"""

import re
import shlex
import shutil
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import Sign
from p2pfl.core.text import printable, quoted
from p2pfl.gossip.consortium.status import State
from p2pfl.node.consortium.client import JobHandle
from p2pfl.node.consortium.followed_commands import dataset_to_follow, following
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.script_client import LastingConsortium
from p2pfl.node.consortium.script_runs import ScriptRun, keep_run, missed_job, working_on
from p2pfl.node.disk.home import open_home
from p2pfl.node.disk.mistakes_file import forget_stops, last_stop
from p2pfl.node.disk.run_files import RUN_FOLDER
from p2pfl.node.disk.script_stage import Stage, read_stage, write_stage
from p2pfl.script.arguments import named_in
from p2pfl.script.launch.carried import uses_job_code
from p2pfl.script.launch.child_process import POLL_SECONDS
from p2pfl.script.launch.job_run import Exit, output_path, remaining, run_job, verify_outputs
from p2pfl.script.links.job_choice import needs_script
from p2pfl.script.runner import JOB_SCRIPT, Script
from p2pfl.script.stops import error_for

ATTEMPTS = 3
RETRY_SECONDS = 20.0
"""A script that crashes is started so often in one round, with this pause. Both are guesses."""
_SHELL_OPERATOR = re.compile(r"&&?|\|[|&]?|;|<|[12&]?>.*")


def command_words(text: str) -> list[str]:
    """Split `--command` by a shell's rules for quotes. Raises `InvalidConfig` if it cannot run without a shell."""
    try:
        words = shlex.split(text)
    except ValueError as error:
        raise InvalidConfig(f"--command: {str(error).lower()}; check its quotes and backslashes") from error
    if not words:
        raise InvalidConfig('--command is empty; write it as in --command "srun python train.py"')
    if operators := [word for word in words if _SHELL_OPERATOR.fullmatch(word)]:
        raise InvalidConfig(f"--command runs without a shell, but has {operators[0]!r}; move it into a shell script")
    if shutil.which(words[0]) is None:
        step = "export that variable instead" if "=" in words[0] else "give the path of an executable file"
        raise InvalidConfig(f"--command: cannot find the program {words[0]!r}; {step}")
    return words


def command_text(script: Script | None, arguments: Sequence[str]) -> str:
    """Return the command as approvers read it. Raises `InvalidConfig` if it cannot be shown as it is."""
    if script is not None:
        target = [str(script.absolute())] if isinstance(script, Path) else ["-m", script]
        arguments = ["python", *([JOB_SCRIPT] if script == JOB_SCRIPT else target), *arguments]
    text = f"cd {shlex.quote(str(Path.cwd()))} && {shlex.join(arguments)}"
    if printable(text) != text:
        raise InvalidConfig("--follow: the command has a control character, which no approval can show; remove it")
    return text


@dataclass
class _Turn:
    """What has happened to a job since a person last allowed the command for it.

    Attributes:
        allowed_at: when that was; see `JobFolder.allowed_at`.
        problem: why the job is passed over; empty if it is not.
        crashes, rounds: how often the script has crashed after so many rounds.
        retry_at: when it may be started again, by the monotonic clock.
    """

    allowed_at: int
    problem: str = ""
    crashes: int = 0
    rounds: int = 0
    retry_at: float = 0.0


class Follower:
    """Follows the jobs on one dataset of the member in `config`; with None, on its usual one.

    Without a `script`, the `arguments` are the operator's whole command.
    """

    def __init__(
        self,
        config: Path,
        dataset: str | None,
        script: Script | None,
        arguments: Sequence[str],
        tell: Callable[[str], None],
    ) -> None:
        self._config = config
        open_home(config)  # Whoever starts the follower has to see a mistake in the settings.
        verify_outputs()
        self._consortium = LastingConsortium(config, saves_memory=True)
        self._dataset = dataset_to_follow(self._consortium.file, dataset)
        self._script = script
        self._arguments = arguments
        self._command = command_text(script, arguments)
        self._tell = tell
        self._turns: dict[str, _Turn] = {}
        self._waited_for = ""
        self._last_missed = ""

    def run(self) -> None:
        """Stay up until a signal ends the process. Raises `InvalidConfig` if the dataset has a follower."""
        with following(self._consortium.file.home, self._dataset, self._command):
            self._tell(f"following {self._consortium.name} on the dataset {self._dataset}, with: {self._command}")
            while True:
                self.advance()
                time.sleep(POLL_SECONDS)

    def advance(self) -> None:
        """Run the script for the next job, if one is ready."""
        waits_for = self._waits_for()
        if waits_for != self._waited_for:
            self._tell(f"waiting for {waits_for or 'approved jobs'}")
        self._waited_for = waits_for
        ready = self._ready()
        if waits_for:
            return
        missed = missed_job(self._consortium.file, self._dataset)
        if missed and missed != self._last_missed:  # Only once, even if a full disk loses the record of that run.
            self._last_missed = missed
            self._tell(f"job {missed[:8]} was done while the script was down; it starts again, to save the result")
            self._run(JobHandle(self._consortium, missed))
        elif ready and time.monotonic() >= self._turns[ready[0].id].retry_at:
            self._run(ready[0])

    def _waits_for(self) -> str:
        """Return what keeps every job from starting, with the step; empty if nothing does."""
        if not self._consortium.peer.is_serving:
            return f"this member's peer: p2pfl serve {quoted(self._config)}"
        if self._consortium.file.is_restored:
            return f"you to confirm this restored folder: p2pfl ledger {quoted(self._config)} --confirm"
        return ""

    def _ready(self) -> list[JobHandle]:
        """Report what is new, and return the jobs for which the script may run now, in their order."""
        file = self._consortium.file
        open_jobs = {each.id: JobHandle(self._consortium, each.id) for each in file.open_jobs()}
        for ended in self._turns.keys() - open_jobs.keys():
            del self._turns[ended]
            if state := file.states().get(ended):
                self._tell(f"job {ended[:8]} has ended: {state}")
        ready = []
        for job in remaining(list(open_jobs.values())):
            view = job.view()
            if view.datasets.get(file.me) != self._dataset or not (job.id in self._turns or needs_script(job)):
                continue
            if not self._turn_of(job).problem and view.state is State.RUNNING and not file.is_restored:
                ready.append(job)
        return sorted(ready, key=self._rank)

    def _turn_of(self, job: JobHandle) -> _Turn:
        folder = self._folder(job)
        if job.id not in self._turns or self._turns[job.id].allowed_at != folder.allowed_at:
            self._turns[job.id] = _Turn(folder.allowed_at)
            folder.note_passed_over("")
            try:
                named_in(self._arguments, job.terms().charter.parameters or {})
                if uses_job_code(self._script, self._arguments) and job.terms().charter.script is None:
                    raise InvalidConfig("it carries no script, so run your own for it with p2pfl run SCRIPT")  # noqa: TRY301
            except InvalidConfig as error:
                self._pass_over(job, str(error))
            else:
                if folder.command != self._command:
                    self._pass_over(job, "its approval has not shown this command")
        return self._turns[job.id]

    def _rank(self, job: JobHandle) -> tuple[bool, int, str]:
        """Put a begun job first, and order the rest as all members do. Otherwise they would wait for each other."""
        signatures = self._consortium.file.find(job.id).of(Sign)
        return not self._rounds(job), max(entry.body.at for entry, _ in signatures), job.id

    def _run_script(self, job: JobHandle) -> Exit:
        def gives_way() -> bool:
            # Signatures arrive in any order, so the others may have begun an earlier job, and wait there.
            ready = [each.id for each in self._ready()]
            return job.id in ready[1:] and not self._rounds(job)

        home = self._consortium.file.home
        output = str(output_path(job))
        with working_on(home, self._dataset, job.id):
            keep_run(home, job.id, ScriptRun(output=output))
            forget_stops(self._folder(job).path / RUN_FOLDER)
            try:
                ended = run_job(self._config, job, self._script, self._arguments, self._tell, gives_way)
            except InvalidConfig as error:  # The follower stays up, since only then is the member notified.
                ended = Exit(1, str(error))
            # An operator's command passes no error on, and perhaps no code. Another start would be stopped again.
            if ended.code is not None and (mistake := last_stop(self._folder(job).path / RUN_FOLDER)):
                ended = ended._replace(code=ended.code or 1, error=ended.error or str(error_for(mistake)))
            if not job.state.is_open:  # A script that ends earlier has not seen the result, whatever its code.
                self._note_end(job, output, ended.code, ended.result)
        return ended

    def _note_end(self, job: JobHandle, output: str, code: int | None, result: Path | None) -> None:
        run = self._folder(job).path / RUN_FOLDER
        stage = read_stage(run)
        if stage is Stage.TRAINING and job.state is State.DONE and job.id != self._last_missed:
            return  # The others have finished without this script, so its job is a `missed_job`.
        if stage in (Stage.SAVING, Stage.ENDED):  # Only the code tells of another rank's failure, or of a launcher's.
            write_stage(run, Stage.ENDED if code == 0 else Stage.SAVING)
        is_unsaved = code == 0 and stage in (Stage.TRAINING, Stage.REPEATING)
        mistake = last_stop(run)
        kind = mistake.kind if mistake else ""
        ended = ScriptRun(output=output, result=str(result or ""), exit_code=code, is_unsaved=is_unsaved, mistake=kind)
        keep_run(self._consortium.file.home, job.id, ended)

    def _run(self, job: JobHandle) -> None:
        code, error, _ = self._run_script(job)
        stop = last_stop(self._folder(job).path / RUN_FOLDER)
        ended = f"the script has ended with code {code}"
        if code == -signal.SIGKILL:
            ended = "the script was killed (code -9), as happens when memory runs out"
        if code is None and job.state.is_open:
            self._tell(f"job {job.id[:8]} waits, because an earlier job comes first")
        elif code is None:
            self._tell(f"job {job.id[:8]}: the script was stopped")
        elif not remaining([job]) or not self._consortium.peer.is_serving:
            if stop is not None and self._script is not None:  # Its error is in this log; a command's may not be.
                error = f"{ended} ({stop.kind})"
            if code:
                self._tell(f"job {job.id[:8]}: {error or ended}")
        else:
            if code == 0 and self._script is None:
                ended = "the command has returned before the job's end (it must wait for its script)"
            turn = self._turn_of(job)
            turn.crashes = turn.crashes + 1 if turn.rounds == self._rounds(job) else 1
            turn.rounds = self._rounds(job)
            may_go_on = not error or (stop is not None and stop.kind == "left-early")  # as at the end of a time slot
            if not may_go_on or turn.crashes >= ATTEMPTS:
                self._pass_over(job, error or ended)
            else:
                turn.retry_at = time.monotonic() + RETRY_SECONDS
                self._tell(f"job {job.id[:8]}: {ended}, and starts again in {RETRY_SECONDS:.0f} s")

    def _pass_over(self, job: JobHandle, why: str) -> None:
        self._turns[job.id].problem = why
        self._folder(job).note_passed_over(why)
        again = f"p2pfl approve {quoted(self._config)} {job.id[:8]}"
        self._tell(f"job {job.id[:8]} is passed over: {why}; to start it: {again}")

    def _rounds(self, job: JobHandle) -> int:
        status = self._folder(job).training_status
        return 0 if status is None else status.rounds

    def _folder(self, job: JobHandle) -> JobFolder:
        return JobFolder.of(self._consortium.file.home, job.id)

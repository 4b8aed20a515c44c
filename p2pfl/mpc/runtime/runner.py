"""Carries out the steps of one member's script, as far as that is possible without waiting. `machine.py` calls this.

A *script* is a generator that yields steps (`script.py`). `Write` and `Read` use the streams of bytes to and from the
other members. `Work` and `Keep` become *tasks*, which the machine's *driver* runs in threads or writes to the disk.
After a member's crash, all scripts are dropped and begin anew; tasks of the old one may then still be at the driver.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from p2pfl.core.errors import P2pflError
from p2pfl.core.machine import (
    Compute,
    Effect,
    Persist,
    WorkKey,
)
from p2pfl.core.upload_log import Record
from p2pfl.mpc.runtime.messages import State
from p2pfl.mpc.runtime.other_member import OtherMember
from p2pfl.mpc.runtime.script import Keep, Progress, Read, Script, Step, Work, Write

MAX_WORK = 16
"""Most tasks that are given to the driver at once."""
IN_A_THREAD = 1 << 30
"""A size of a `Compute` that is so large that the driver always takes a thread."""


@dataclass
class _StepTasks:
    """The tasks of the step for which the script waits. A `Work` step has any number, and a `Keep` step has one.

    Attributes:
        begun: how many were given to the driver.
        results: those that the driver has returned, by the task's index.
    """

    begun: int = 0
    results: dict[int, Any] = field(default_factory=dict)


class Runner:
    """Runs one script at a time.

    Attributes:
        state: how far the script is.
        result: what it has returned.
        last_sender: the member whose bytes it has read last. It is named if the script finds the protocol broken.
    """

    def __init__(self, others: Iterable[OtherMember], progress: Progress) -> None:
        self.state = State.RUNNING
        self.result: Any = None
        self.last_sender = ""
        self._by_name = {other.name: other for other in others}
        self._progress = progress
        self._script: Script[Any] | None = None
        """None before the script has begun, and after it has ended."""
        self._step: Step | None = None
        """What the script has last yielded, and waits for."""
        self._tasks = _StepTasks()
        self._tasks_at_driver = 0
        """How many tasks the driver has not answered, those of earlier scripts included."""

    @property
    def may_begin(self) -> bool:
        """Whether a script is to run and has not begun, and all tasks of earlier scripts are done."""
        return self.state == State.RUNNING and self._script is None and not self._tasks_at_driver

    @property
    def awaits_tasks(self) -> bool:
        """Whether the script waits for the driver."""
        return self._script is not None and isinstance(self._step, (Work, Keep))

    def awaits_bytes_from(self, member: str) -> bool:
        """Return whether the script waits for bytes from the member with this name."""
        return self._script is not None and isinstance(self._step, Read) and self._step.member == member

    def begin(self, script: Script[Any]) -> None:
        """Run a script up to its first step."""
        self._script = script
        self._resume(None)

    def drop_script(self, state: State) -> None:
        """Drop the script: with `RUNNING` to make room for a new one, or with `FAILED` to give up."""
        self.state = state
        self._script = None

    def note_result(self, index: int, result: object) -> None:
        """Take the result of the task with this index in its step."""
        self._tasks_at_driver -= 1
        # A new script begins only when the driver has no task left. So a result is for this script, if there is one.
        if self._script is not None:
            self._tasks.results[index] = result

    def advance(self) -> list[Effect]:
        """Run the script until it ends, or has to wait for bytes or for tasks. Raises what it or a task raises."""
        while self._script is not None:
            match self._step:
                case Write(member, data):
                    self._by_name[member].outgoing.write(data)
                    self._resume(None)
                case Read(member, size):
                    arrived = self._by_name[member].incoming.read(size)
                    if arrived is None:
                        break
                    self.last_sender = member
                    self._resume(arrived)
                case Work() as work:
                    self._verify_results()
                    self._report_progress(work)
                    if len(self._tasks.results) < len(work.tasks):
                        return self._begin_tasks(work)
                    self._resume([self._tasks.results[index] for index in range(len(work.tasks))])
                case Keep(record):
                    if not self._tasks.results:
                        return self._begin_writing(record)
                    self._resume(None)
        return []

    def _resume(self, value: object) -> None:
        """Give the script the result of its step, and take its next step."""
        self._tasks = _StepTasks()
        try:
            self._step = self._script.send(value)  # type: ignore[union-attr]
        except StopIteration as end:
            self._script = None
            self.state = State.DONE
            self.result = end.value

    def _verify_results(self) -> None:
        """Raise the error of the first task that has failed, if any has."""
        errors = [result for result in self._tasks.results.values() if isinstance(result, P2pflError)]
        if errors:
            raise errors[0]

    def _report_progress(self, work: Work) -> None:
        if work.text:
            done = work.done + len(self._tasks.results)
            total = work.total  # With 0, the display shows no count.
            if not total and len(work.tasks) > 1:
                total = len(work.tasks)
            self._progress(work.text, done, total)

    def _begin_tasks(self, work: Work) -> list[Effect]:
        """Give the driver as many further tasks as `MAX_WORK` allows."""
        room = MAX_WORK - self._tasks_at_driver
        indices = range(self._tasks.begun, min(len(work.tasks), self._tasks.begun + room))
        self._tasks.begun = indices.stop
        self._tasks_at_driver += len(indices)
        return [
            Compute(WorkKey("work", chunk=index), partial(_result_or_error, work.tasks[index]), IN_A_THREAD)
            for index in indices
        ]

    def _begin_writing(self, record: Record) -> list[Effect]:
        """Give the driver a record to write, unless it has it already."""
        if self._tasks.begun:
            return []
        self._tasks.begun = 1
        self._tasks_at_driver += 1
        return [Persist("record", record)]


def _result_or_error(task: Callable[[], object]) -> object:
    """Return a task's error as its result, so that it ends only the attempt to which the task belongs."""
    try:
        return task()
    except P2pflError as error:
        return error

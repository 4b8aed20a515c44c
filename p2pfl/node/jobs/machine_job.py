"""Runs the machine of a job that is no training, in the job's process."""

from collections.abc import Callable
from typing import Any, NoReturn

import trio

from p2pfl.core.errors import OutOfTurn
from p2pfl.core.machine import Machine
from p2pfl.core.trace import Event, Note, Waiting
from p2pfl.core.upload_log import Record
from p2pfl.node.driver import Driver, Hooks
from p2pfl.node.jobs.kind import OwnJob, Runtime


class NoTraining:
    """The `Worker` of a machine that makes no local steps."""

    def train(self, *_: object) -> NoReturn:
        raise OutOfTurn("this job has no local steps")


def run_machine(
    job: OwnJob[Any],
    runtime: Runtime,
    machine: Machine,
    persist: Callable[[Record], None] = lambda _: None,
    threads: int | None = None,
) -> None:
    """Run `machine` with links to all other members until it finishes. Its notes and waits show as the job's progress.

    Args:
        job: the job.
        runtime: of its process.
        machine: the protocol.
        persist: writes the record of a `Persist` durably; called in a worker thread.
        threads: see `Driver`.

    Raises:
        P2pflError: the machine ended with this error.
    """

    def emit(event: Event) -> None:
        if isinstance(event, Waiting):
            runtime.progress(f"waits for {', '.join(event.missing)}")
        elif isinstance(event, Note):
            runtime.progress(event.text)

    hooks = Hooks(emit, lambda *_: None, persist)
    driver = Driver(
        machine, runtime.transport, job.addresses(), job.charter.hash(), NoTraining(), hooks, threads=threads
    )
    trio.run(driver.run, ())

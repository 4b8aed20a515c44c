"""The peer's side of `p2pfl.join`: a task whose training loop runs in a user's script, in another process.

A script connects to the socket in the run folder, sends its hello, and then answers requests to train or evaluate. If
it ends, the peer waits for the next one, which takes its place.
"""

import os
import sys
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.constants import constants_of, tensors_of
from p2pfl.learning.record import note, record_of
from p2pfl.learning.task import Task
from p2pfl.learning.tasks.script import Script
from p2pfl.learning.tensors.raw_torch import raw_of, tensor_of
from p2pfl.learning.tensors.tensor_codec import decode, encode
from p2pfl.learning.trainers.make_trainer import verify_terms
from p2pfl.node.disk.run_owner import has_finished
from p2pfl.node.disk.store import KEY_MODE, is_held, make_folder, read_bytes, write_atomic
from p2pfl.node.jobs.training.script.account import ScriptAccount
from p2pfl.node.jobs.training.script.channel import SCRIPT
from p2pfl.node.jobs.training.script.link import ScriptLink, Summer
from p2pfl.node.jobs.training.script.messages import (
    Hello,
    Unit,
)
from p2pfl.node.jobs.training.script.steps import ScriptSteps

HELLO_FILE = "script.state"
"""In the run folder: the script's first message, without which the shapes in a checkpoint are unknown."""
_WATCH_SECONDS = 0.2
_SMALL_CONSTANTS = 1 << 20
"""Up to so many bytes of constants stay in a member's result, which is then a whole model."""


def with_script(
    task: Task, charter: Charter, run: Path, *, trains: bool, summer: Summer | None = None, unit: Unit | None = None
) -> Task:
    """Return the task that a peer trains. If a script makes its steps, wait until that has connected.

    Args:
        task: the charter's task.
        charter: the charter.
        run: the peer's run folder.
        trains: False if the peer only reads its state. Then it needs no script.
        summer: answers the script's `secure_sum`.
        unit: what the script must sample under DP-SGD; None if it may choose.

    Raises:
        InvalidConfig: a script cannot train under this charter.
    """
    if not trains:
        return _as_last_joined(task, run)
    script_pid = os.environ.get(SCRIPT)  # None unless a script has started this peer
    is_trained_by_script = script_pid is not None or isinstance(task, Script)
    if not is_trained_by_script:
        return task
    overrides_measure = type(task).measure is not Task.measure
    if overrides_measure:
        raise InvalidConfig(
            f"the task {charter.task.source} measures its data before it trains, which no script does; run p2pfl peer"
        )
    account = None if charter.example_budget is None else ScriptAccount(charter, unit)
    if account is not None and not isinstance(task, Script):  # The verdict's conditions are about the task's code.
        raise InvalidConfig(f"with privacy.examples, the task {charter.task.source} trains by itself; run p2pfl peer")
    joined = JoinedScript(task)
    verify_terms(joined, charter.training, charter.averaging, account is not None)
    is_locked_by_another_peer = is_held(run)
    if is_locked_by_another_peer or has_finished(run, charter):
        return task  # The run will refuse to begin, and say why.
    link = _wait_for_script(run, script_pid, charter, summer, account)
    joined.accept_hello(link.hello, link)
    return joined


def _wait_for_script(
    run: Path, script_pid: str | None, charter: Charter, summer: Summer | None, account: ScriptAccount | None
) -> ScriptLink:
    """Return the link once a script has connected, and store its hello. A peer that a script started ends with it."""
    if script_pid is None:
        sys.stderr.write("waiting for a script that calls p2pfl.join\n")
    else:
        threading.Thread(target=_end_with, args=(int(script_pid),), daemon=True).start()
    make_folder(run)
    link = ScriptLink(run, charter.averaging, charter.shared, summer, account)
    own = {name: tensor_of(raw) for name, raw in link.hello.tensors.items()}
    stored: dict[str, object] = {"own": own, "examples": link.hello.examples, "evaluates": link.hello.evaluates}
    write_atomic(run / HELLO_FILE, encode(stored, "the script's model"), KEY_MODE)
    return link


def saved_names(task: Task, model: nn.Module) -> set[str] | None:
    """Return the tensors that a member's result must have; None for all."""
    link = link_of(task)
    if link is None or not record_of(model).is_mapped:
        return None
    tensors = tensors_of(model)
    in_start_file = constants_of(task).keys() & link.hello.constants
    if sum(tensors[name].nbytes for name in in_start_file) <= _SMALL_CONSTANTS:
        return None
    return tensors.keys() - in_start_file


def _as_last_joined(task: Task, run: Path) -> Task:
    """Return the task with the shapes of the script that has last trained in this folder, if one has."""
    if not (run / HELLO_FILE).exists():
        return task
    joined = JoinedScript(task)
    stored = decode(read_bytes(run / HELLO_FILE, "what the script has told"))
    own = {name: raw_of(tensor) for name, tensor in stored["own"].items()}
    joined.accept_hello(Hello(stored["examples"], stored["evaluates"], same={}, tensors=own))
    return joined


def _end_with(parent: int) -> None:
    """End the process when the script was killed, so that its next start finds the folder and the port free."""
    while os.getppid() == parent:
        time.sleep(_WATCH_SECONDS)
    os._exit(1)  # This is as safe as a crash: all that a restart needs is on the disk.


class JoinedScript(Script):
    """Wraps the charter's task: the model is that task's, but a script trains and evaluates it."""

    def __init__(self, task: Task) -> None:
        note(self, **vars(record_of(task)))  # What is noted about the task, such as its constants, holds here, too.
        note(self, wrapped=task)  # In the record, so that all copies of this wrapper share one task and one link.
        self._personal: dict[str, Tensor] = {}
        """The script's personal tensors whose shapes differ from those in the charter's model."""

    def accept_hello(self, hello: Hello, link: ScriptLink | None = None) -> None:
        """Store what a script has said of itself, and the link to it. Without a link, this task cannot train."""
        self._personal = {name: tensor_of(raw) for name, raw in hello.tensors.items()}
        self._examples = hello.examples or None  # Under DP-SGD, a member without rows takes part.
        note(self, own_shapes=frozenset(self._personal))  # so that loading a model does not insist on their shapes
        if link is not None:
            note(self, link=link)

    def model(self) -> nn.Module:
        """Return the task's model, with the script's personal tensors where these have other shapes."""
        model: nn.Module = record_of(self).wrapped.model()
        tensors = tensors_of(model)
        for name, value in self._personal.items():
            tensors[name].data = value.clone()
        return model

    def data(self, settings: Mapping[str, object]) -> Any:
        """Return the number of examples, if the script has told it."""
        del settings
        return self._examples

    def make_steps(self, local_steps: int) -> ScriptSteps:
        return ScriptSteps(self, link_of(self), local_steps)

    def wait_for_script(self) -> None:
        if (link := record_of(self).link) is not None:
            link.wait()

    def refuse_script(self, reason: str) -> None:
        if (link := record_of(self).link) is not None:
            link.refuse(reason)


def warn_script(task: Task, warning: str) -> None:
    """Let a task's script show a warning. Do nothing if it has no script."""
    link = link_of(task)
    if link is not None:
        link.warn(warning)


def link_of(task: Task) -> ScriptLink | None:
    """Return the link that `JoinedScript.accept_hello` has stored in a task; None for a task without a script."""
    link = record_of(task).link
    return link if isinstance(link, ScriptLink) else None

"""The `Link` of `p2pfl run --alone`. It refuses what the job's peer would refuse, and ends with a report."""

import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib import import_module
from pathlib import Path

from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.node.charter.weighting import count_fault, weight_warnings
from p2pfl.node.disk.shared_values import Values
from p2pfl.node.disk.totals_file import carried_totals
from p2pfl.node.jobs.training.script.account import unit_fault
from p2pfl.node.jobs.training.script.link import NOT_SUMMED
from p2pfl.node.jobs.training.script.messages import Answer, Evaluated, Hello, Request, Train, TrainAnswer
from p2pfl.node.jobs.training.script.update_fault import Summed, update_fault
from p2pfl.script.links.alone.plan import read_plan
from p2pfl.script.links.alone.report import Measured, report
from p2pfl.script.links.link import Link, Load
from p2pfl.script.links.local_link import LocalLink
from p2pfl.script.links.tensor_keys import is_personal
from p2pfl.script.model.weights import Weights
from p2pfl.script.optimizers.round_steps import RoundSteps


@contextmanager
def open_alone_link(folder: Path, weights: Weights | None = None) -> Iterator[Link]:
    """Yield the link for the plan in a folder, and print the report if the script has completed its rounds."""
    link = AloneLink(folder)
    if weights is not None and read_plan(folder).is_baseline:
        link.keep_own(weights)
    with ExitStack() as cleanup:
        if "torch" in sys.modules:
            hooks = import_module("torch.optim.optimizer")
            cleanup.enter_context(hooks.register_optimizer_step_post_hook(link.steps.count))
        yield link
    link.show_report()


class AloneLink(LocalLink):
    """Checks and times each of the script's answers."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._plan = read_plan(folder)
        self._charter = self._plan.terms.charter
        super().__init__(self._plan.terms, self._plan.rounds)
        self._measured = Measured()
        self.steps = RoundSteps()
        self._asked_at = time.monotonic()

    def secure_sum(self, values: Values) -> Values:
        own = super().secure_sum(values)
        # A continued model needs the scaling that it was trained with.
        return carried_totals(self._charter, Path(self._plan.files)) or own

    def exchange(self, answer: Answer, load: Load) -> Request | None:
        seconds = time.monotonic() - self._asked_at
        match answer:
            case Hello():
                self._check_hello(answer)
            case TrainAnswer():
                self._measured.seconds[self._rounds_done + 1] = seconds
                self._measured.step_seconds.append(seconds / (self.steps.of(answer) or 1))
                self._check_update(answer)
            case Evaluated():
                self._measured.note_evaluation(self._rounds_done, answer, seconds)
                self._check_evaluation(answer)
        request = super().exchange(answer, load)
        self.steps.clear()
        self._asked_at = time.monotonic()
        return request

    def show_report(self) -> None:
        if self._is_finished:
            self._measured.best_round = self._kept.rounds if self._kept.tensors else None
            sys.stdout.write("".join(f"{line}\n" for line in report(self._folder, self._plan, self._measured)))

    def _check_hello(self, hello: Hello) -> None:
        if self._plan.needs_persons and (fault := unit_fault(hello.unit, "person")):
            raise InvalidConfig(f"p2pfl.join: {fault}")
        if not self._charter.hides_examples and (fault := count_fault(self._charter.averaging, hello.examples)):
            raise InvalidConfig(f"p2pfl.join: {fault}")
        if self._charter.shared is not None and self._charter.shared.sums_statistics and not hello.has_summed:
            raise InvalidConfig(NOT_SUMMED)
        self._measured.warnings.update(weight_warnings(self._charter.averaging, hello.examples or 0))

    def _check_update(self, answer: TrainAnswer) -> None:
        if self._rounds_done:  # Only the first round begins from the same model as in the job.
            return
        parameters = [name for name in answer.tensors if name not in self._terms.buffers]
        names = [name for name in parameters if not is_personal(self._charter, name) and name not in self._own]
        initial = self.initial_model()
        summed = Summed(names, initial, self._charter.averaging.clip)
        if fault := update_fault(Train(0, initial), answer, self._charter, summed, is_alone=True):
            raise RoundFailed(f"p2pfl.join: the job would end this script with: {fault}")

    def _check_evaluation(self, answer: Evaluated) -> None:
        if self._charter.training.loss_patience is not None and "loss" not in answer.metrics:
            raise InvalidConfig('p2pfl.join: training.patience needs the validation loss; let evaluate= return "loss"')
        if self._shares and answer.withheld:
            self._measured.warnings.add(f"this member would cancel the shared evaluation: {answer.withheld}")

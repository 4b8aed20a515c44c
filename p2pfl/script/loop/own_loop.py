"""A loop of the user's: its passes, its calls of `federation.step()`, and where it goes on after a restart.

The peer stores `keep` as it is during `step()`. But many programs step their scheduler later, after the validation, and
would be one step behind after each restart. Only the program's own code can make up for that. So such a program gets
its last step once more: `step()` discards what it has trained and restores the stored state, and the rest of the pass
then runs as it did before. That also holds for a script that was killed inside `step()` or while it validated, when no
later state existed.
"""

import sys
from collections.abc import Hashable, Iterable, Iterator, Sequence
from functools import partial
from threading import get_ident
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import counted
from p2pfl.script.arrays.weights import ArrayWeights
from p2pfl.script.loaders.batches import verify_arguments
from p2pfl.script.loaders.loader_place import length_of
from p2pfl.script.loaders.sized_zip import with_length
from p2pfl.script.loop.epochs import Epoch, Epochs
from p2pfl.script.loop.lifetime import Lifetime
from p2pfl.script.loop.steps import Steps
from p2pfl.script.model.leaves import is_torch_model
from p2pfl.script.optimizers.schedules import counters_in, is_schedule, marks_of, rates_in
from p2pfl.script.position import Next, must_repeat_step, next_action, step_number
from p2pfl.script.role import own_role
from p2pfl.script.session import Session
from p2pfl.script.stops import stop
from p2pfl.script.warning import Mistake

_TWICE = (
    "federation.step() is called twice in one pass of the loop over federation; call it once, or count batches in "
    "total_steps and loop over your own range"
)
_AFTER_THE_END = (
    "federation.step() is called after the last round, so the model is no longer the global one; end the loop when "
    "federation.is_finished"
)
_NO_ROUND = (
    "federation.step(): no round is under way; call it inside `for epoch in federation`, or give p2pfl.join total_steps"
)
_CLOSED = "p2pfl.join: the federation is closed; call p2pfl.join again to go on"
_REPEATS = (
    "p2pfl.join: step {step} comes again, since the script may change keep after federation.step(); that call discards "
    "the repeated training, so a range of your own must begin at federation.steps_done\n"
)
FROZEN_AGAIN = Mistake(
    "frozen-again",
    "layers that were trained before the restart are frozen now, so this member no longer trains them",
    "unfreeze them in each later epoch too, as with `if epoch >= 2`, or loop over federation",
)


class Loop:
    """Carries out `Joined.step` and `Joined.__iter__`, which state the contract."""

    def __init__(self, session: Session, lifetime: Lifetime, total_steps: int | None) -> None:
        self._session = session
        self._lifetime = lifetime
        self._position = session.position
        self._keep: Sequence[Any] = session.weights.keep
        self.steps = Steps(session, lifetime, total_steps)
        self._epochs = Epochs(session, self.steps) if self.steps.parts > 1 else None
        self.has_iterated = False
        self._is_in_pass = False
        self._awaits_step = False
        """Whether the latest pass has not counted its step. That outlasts a `break`."""
        self._repeated_steps = 1
        """How many steps a script has made that joined after the job's end."""
        self._first_counters: dict[object, Hashable] = {}
        self._after_round: object = None
        """The marks of `keep` when this pass's `step()` had ended a round."""
        self._rates: object = None
        """In a loop without passes, the learning rates at the end of the last round."""
        self._has_begun_training = False
        """Whether the script has shown where the training of this step begins."""
        self._fetches_model: bool | None = None
        """Whether it has since read `federation.model` before setting it; None if it has done neither."""

    @property
    def steps_done(self) -> int:
        return step_number(self._position)

    def verify_steps_are_rounds(self, caller: str) -> None:
        self.steps.note_loop("rounds")
        rounds = self._session.training.rounds
        if rounds and not self._session.plan.steps_are_rounds:
            raise InvalidConfig(
                f"{caller} makes a whole round in each step, but total_steps is {self.steps.total}, and the job has "
                f"{counted(rounds, 'round')}; make them equal, or leave total_steps out"
            )

    def start(self) -> None:
        """Load the model, the count and `keep`."""
        session = self._session
        self._position.set_repeating(False)
        self._decide_on_outer_step()
        self.steps.start()
        self._first_counters = counters_in(self._keep)
        if session.at_any_rank(must_repeat_step(self._position, session.plan)):
            self._position.set_repeating(True)
            session.pause_round()
            session.batches.is_repeating = True
            if session.is_first_rank:
                sys.stderr.write(_REPEATS.format(step=self.steps_done))
        if self._epochs is not None:
            self._epochs.go_on(is_discarded=self._position.repeats_step)
        self._close_if_finished()

    def epoch(self, loader: Iterable[Any], accumulate: int) -> Iterable[Any]:
        verify_arguments("federation.epoch", loader, accumulate)
        self.steps.note_loop("epochs")
        sized = with_length(loader)
        if (role := own_role()) is not None:
            length = length_of(sized)
            role.tell("epoch", steps=None if length is None else length // accumulate)
        if self._epochs is not None:
            return Epoch(partial(self._epochs.batches, accumulate=accumulate), sized)
        if self._is_in_pass or self._session.training.traits.outer_step is None:
            return loader
        batches = partial(self._training_on, thread=get_ident())
        return batches(loader) if isinstance(loader, Iterator) else Epoch(batches, loader)

    def _training_on(self, loader: Iterable[Any], thread: int) -> Iterator[Any]:
        for batch in loader:  # A step may end after any batch.
            if get_ident() == thread:  # Another one reads ahead, perhaps while the script validates.
                self.begin_training()
            yield batch

    def begin_training(self) -> None:
        """Note that the script trains next. In a pass of the loop over the federation, only its top says so."""
        if self._is_in_pass or self._has_begun_training:
            return
        self._has_begun_training = True
        self._fetches_model = None
        if not self._position.repeats_step:  # That training is discarded, and `step()` returns with the average.
            self.steps.add_outer_step()

    def note_model(self, *, is_read: bool) -> None:
        """Note that the script reads or sets `federation.model`."""
        if self._fetches_model is None:
            self._fetches_model = is_read

    def _decide_on_outer_step(self, *, is_in_step: bool = False) -> None:
        """Let the next outer step wait if the script will tell when it goes on, as it has in this step."""
        session = self._session
        tells = is_in_step and self._has_begun_training
        if tells and not self._fetches_model and isinstance(session.weights, ArrayWeights):
            tells = not session.weights.is_immutable  # It trains the arrays that it has fetched after `step()`.
        session.outer_step.can_wait = tells or self._epochs is not None or session.private is not None
        self._has_begun_training = False

    def _frozen_since_restart(self) -> list[Any]:
        if not is_torch_model(self._session.weights.model):
            return []
        from p2pfl.script.optimizers.state import frozen_since_restart  # noqa: PLC0415 - imports torch

        return frozen_since_restart(self._keep)

    def passes(self) -> Iterator[int]:
        self.has_iterated = True
        has_left_round = self._awaits_step and (self._session.plan.steps_are_rounds or self._epochs is not None)
        if (self.steps.round is None or has_left_round) and not self._lifetime.is_closed:
            self.start()
        for each in self._frozen_since_restart():  # The pass that unfroze them may not come again.
            each.requires_grad_()
        while not self.steps.is_finished:
            self._verify_open()
            self.begin_training()
            self._session.window.begin()
            if self._epochs is not None:
                self._epochs.begin(is_discarded=self._position.repeats_step)
            self._is_in_pass = self._awaits_step = True
            self._after_round = None
            self._session.watch.note_pass(is_under_way=True)
            self._session.end_report.has_open_pass = True
            try:
                yield self.steps_done
                self._session.end_report.has_open_pass = False
            finally:
                self._is_in_pass = False
                self._session.watch.note_pass(is_under_way=False)
            if self._lifetime.is_closed:
                break
            self._end_pass()
        self._session.end.verify_result()

    def step(self) -> bool:
        self.steps.note_loop("steps")
        if self._frozen_since_restart():
            stop(FROZEN_AGAIN)
        if self._is_in_pass and not self._awaits_step:
            raise InvalidConfig(_TWICE)
        self._decide_on_outer_step(is_in_step=True)
        if self.steps.is_finished:
            has_ended_in_pass = self._epochs is not None and self._epochs.is_overtaken
            return self._count() if has_ended_in_pass else self._step_after_end()
        self._verify_open()
        # A scheduler that has not moved by the first `step()` is probably stepped after it, as ReduceLROnPlateau is.
        # A restart must then repeat the last step, or the scheduler would stay one behind.
        if self._first_counters and counters_in(self._keep).items() & self._first_counters.items():
            self._position.note_late_change()
        self._first_counters = {}
        # The script sets its rate by hand, and nothing shows whether it does so before `step()` or after it.
        if self._rates is not None and self._rates != rates_in(self._keep):
            self._position.note_late_change()
        self._position.note_step_call(self._session.plan, is_in_pass=self._is_in_pass)
        if not self._count():
            return False
        if self._is_in_pass and not self._position.changes_late:
            self._after_round = marks_of(self._keep)
        elif not any(map(is_schedule, self._keep)):
            self._rates = rates_in(self._keep)
        return self._session.is_global

    def _step_after_end(self) -> bool:
        """Discard a further step of a loop that cannot begin at the last one, as one over whole epochs of batches."""
        total = self.steps.total or 0
        self._repeated_steps += 1
        if not self._may_overrun or self._lifetime.is_closed or self._repeated_steps > total:
            raise InvalidConfig(_AFTER_THE_END)
        self.steps.start()
        # Not after each batch, since the script may then validate.
        return (
            self._repeated_steps == total or self._repeated_steps % max(total // self._session.training.rounds, 1) == 0
        )

    @property
    def _may_overrun(self) -> bool:
        return self.steps.is_repeat and not self.has_iterated

    def _end_pass(self) -> None:
        if self.steps.total is None:
            self._session.watch.compare_schedules()
        if self._awaits_step:
            self._position.note_pass_without_step()
            self._decide_on_outer_step()
            self._count()
        elif self._after_round is not None and self._after_round != marks_of(self._keep):
            self._position.note_late_change()

    def _count(self) -> bool:
        """Count a step, and return whether it has ended a round."""
        self._session.watch.note_step()
        self._awaits_step = False
        if self._epochs is not None:
            return self._end_epoch(self._epochs)
        if next_action(self._position) is Next.REPEAT_STEP:
            self._position.set_repeating(False)
            if not self._session.resume_round():
                self.steps.start()
        else:
            self.steps.count()
            if not self.steps.is_round_due():
                return False
            self.steps.next_round()
        self._close_if_finished()
        return True

    def _end_epoch(self, epochs: Epochs) -> bool:
        self._position.set_repeating(False)
        # A validation after `step()` draws from the random generators, which are kept too. Without a repeated step,
        # a restarted script would shuffle its next epoch otherwise.
        if self.has_iterated or epochs.has_own_generator:
            self._position.note_late_change()
        has_average = epochs.end()
        self._close_if_finished()
        return has_average

    def _verify_open(self) -> None:
        if self._lifetime.is_closed:
            raise InvalidConfig(_CLOSED)
        if self.steps.round is None:
            self._session.verify_is_private()
            raise InvalidConfig(_NO_ROUND)

    def _close_if_finished(self) -> None:
        if not self.steps.is_finished:
            return
        self._position.count_all(self._session.plan)
        if not (self._lifetime.has_with or self._may_overrun):
            self._lifetime.close()

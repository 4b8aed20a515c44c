"""Takes a loop of the user's, or a trainer's callback, from round to round. `position.py` does the arithmetic."""

import sys

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import counted, round_text
from p2pfl.node.disk.script_notes import Length, LoopKind
from p2pfl.script.arrays.weights import ArrayWeights
from p2pfl.script.loop.lifetime import Lifetime
from p2pfl.script.position import Next, is_in_epoch, next_action, part_of_step
from p2pfl.script.role import own_role
from p2pfl.script.session import Session

_AFTER_THE_END = (
    "p2pfl.join: no round is left, so the script's loop will not run, and saves nothing; the model has the job's "
    "result, which p2pfl export FOLDER model.safetensors writes\n"
)
_REPEATS_LAST = (
    "p2pfl.join: the job has ended, so the script repeats its last step; that training is discarded, and the model "
    "gets the job's result, for the script to save\n"
)
_GOES_ON = "p2pfl.join: the script goes on at step {step} (counted from 0), in {round} of {rounds}\n"
_USED_UP = "p2pfl.join: all {total} steps are made, so from {round} on this member only follows the others\n"


class Steps:
    """A program's way through the job. All ranks call each method together.

    `total` and `parts` are those of `Plan`. `done`, `round` and `is_finished` are those of `Position`.

    Raises:
        InvalidConfig: there are fewer steps than rounds, and `federation.epoch` could not divide them.
    """

    def __init__(self, session: Session, lifetime: Lifetime, total: int | None) -> None:
        self._session = session
        self._lifetime = lifetime
        self._position = session.position
        self._last_timed = 0
        self.total = total
        self._own_total = None if session.plan.has_trainer and session.plan.is_private else total
        """None if the job sets the length."""
        self._loop: LoopKind = "unknown"
        self.note_loop(_loop_at_join(session))
        self.parts = 1 if total is None else _parts_of_step(session, total)
        session.set_length(total, self.parts)
        if self._own_total is not None and (role := own_role()) is not None:
            role.tell("has_own_length")

    @property
    def done(self) -> int:
        return self._position.done

    @property
    def round(self) -> int | None:
        return self._position.round

    @property
    def is_finished(self) -> bool:
        return self._position.is_finished

    @property
    def is_repeat(self) -> bool:
        """Whether the program has joined after the job's end, and gets only its last step."""
        return self._session.end_report.is_repeat

    @property
    def is_in_epoch(self) -> bool:
        return is_in_epoch(self._position, self._session.plan)

    @property
    def part(self) -> int | None:
        return part_of_step(self._position, self._session.plan)

    def note_loop(self, loop: LoopKind) -> None:
        """Note how the steps can become rounds, for the advice on later jobs. The first sign counts, or `rounds`."""
        is_news = self._loop == "unknown" or self._loop != loop == "rounds"
        if is_news and self._session.training.rounds:
            self._loop = loop
            self._session.store_note(Length(self._own_total, loop))

    def start(self) -> None:
        """Connect, and wait for a round's model. The peer asks for an unfinished round again."""
        is_first = not self._session.has_started
        self._session.start()
        self.next_round()
        rounds = self._session.training.rounds
        if not is_first or not rounds:
            return
        if self.round is None:
            self._tell(_AFTER_THE_END)
        elif self.is_repeat:
            self._tell(_REPEATS_LAST)
        elif self.done or self.is_in_epoch:
            self._tell(_GOES_ON.format(step=self.done, round=round_text(self.round), rounds=rounds))

    def count(self, steps: int = 1) -> None:
        """Count steps that the program has made."""
        self._position.count(steps)

    def is_round_due(self) -> bool:
        """Return whether the round's steps are made, or `training.window` is over."""
        if self.round is None:
            return False
        # A trainer also asks amid accumulated gradients, where no round may end. So look at the clock once a step.
        if self.done > self._last_timed and not self._session.plan.steps_are_rounds:
            self._last_timed = self.done
            if self._session.window.is_over():
                self._position.cut_round_short()
        return next_action(self._position) is Next.END_ROUND

    def next_round(self) -> None:
        """Send the round's update, and return when the model has the next round's weights."""
        self._advance()
        self.find_place()

    def add_outer_step(self) -> None:
        """Give the model the round's start, if it still has the average."""
        with self._lifetime.closing_on_error():
            self._session.outer_step.add()

    def find_place(self) -> None:
        """Set the count to the beginning of the round under way."""
        if self.round is None:
            return
        self._position.go_to_round(self._session.plan)
        self._last_timed = self.done
        # A restarted peer has asked for a round twice, so the script's steps have run out before the job's rounds.
        if next_action(self._position) is Next.END_ROUND:
            self._tell(_USED_UP.format(total=self.total, round=round_text(self.round)))
            self.follow()

    def follow(self) -> None:
        """Pass through the remaining rounds without training, to get the job's result."""
        self._session.watch.expect_no_training()
        while self.round is not None:
            self._advance()

    def _advance(self) -> None:
        self._position.leave_round(self._session.plan)
        with self._lifetime.closing_on_error():
            self._position.enter_round(self._session.next_round())

    def _tell(self, line: str) -> None:
        if self._session.is_first_rank:
            sys.stderr.write(line)


def with_rounds(rounds: int) -> str:
    return f"run the trial or propose the job with --rounds {rounds}"


def _loop_at_join(session: Session) -> LoopKind:
    if session.terms.charter.is_private_script:
        return "rounds"
    return "steps" if session.plan.has_trainer or _obstacle_to_parts(session) else "unknown"


def _parts_of_step(session: Session, total: int) -> int:
    rounds = session.training.rounds
    if total >= rounds:
        return 1
    who = "trainer" if session.plan.has_trainer else "script"
    plan = f"p2pfl.join: the {who} plans {counted(total, 'step')}, and the job has {counted(rounds, 'round')}"
    fitting = with_rounds(Length(total, _loop_at_join(session)).rounds_near(rounds))
    fewer = f"give it more epochs or steps, or {fitting} or fewer"
    if session.plan.has_trainer:
        raise InvalidConfig(f"{plan}; {fewer}")
    if obstacle := _obstacle_to_parts(session):
        raise InvalidConfig(f"{plan}, but with {obstacle} no round can end inside an epoch; {fitting}")
    if rounds % total:
        multiple = total * max(rounds // total, 2)
        raise InvalidConfig(f"{plan}; {fewer}, or for federation.epoch with a multiple such as {multiple}")
    return rounds // total


def _obstacle_to_parts(session: Session) -> str | None:
    if session.terms.charter.is_private_script:
        return "DP-SGD"
    if session.training.window:
        return "training.window"
    if isinstance(session.weights, ArrayWeights) and session.weights.is_immutable:
        return "a pytree of JAX's arrays"
    return None

"""Divides a program's steps among the job's rounds, for a loop of the user's and for the trainers' callbacks.

With 10 steps and 4 rounds, the rounds have 3, 3, 2 and 2 steps. So the program's schedule of learning rates ends with
the last round, and none of its settings has to change. The count is stored with the kept state, and returns with it.

A trainer's longer rounds are spread out, as 3, 2, 3 and 2. If the rounds are a multiple of its epochs, each epoch then
ends with a round. A loop over epochs may have several rounds in each step; see `epochs.py`.
"""

import math
import sys

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import counted, round_text
from p2pfl.script.arrays.weights import ArrayWeights
from p2pfl.script.loop.lifetime import Lifetime
from p2pfl.script.role import own_role
from p2pfl.script.session import Session

IN_EPOCH = "in_epoch"
"""In `Session.progress`, whether the kept state is from inside a pass of `federation.epoch`."""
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
    """A program's place in the job. All ranks call each method together.

    Attributes:
        total: the program's steps in all. With None, a round has one step, or for a trainer `training.local_steps`.
        parts: the rounds in each step, at least 1.
        done: the steps so far, also those before a restart. The caller counts them.
        round: the round under way, from 0; None before `start`, after the end, and after an error.
        is_finished: whether the model has the job's result.

    Raises:
        InvalidConfig: there are fewer steps than rounds, and `federation.epoch` could not divide them.
    """

    def __init__(self, session: Session, lifetime: Lifetime, total: int | None) -> None:
        self._session = session
        self._lifetime = lifetime
        self.total = total
        self.done = 0
        self.round: int | None = None
        self.is_finished = False
        self._last_of_round = 0
        self._last_timed = 0
        self.parts = 1 if total is None else _parts_of_step(session, total)
        if total is not None and (role := own_role()) is not None:
            role.tell("has_own_length")

    @property
    def are_rounds(self) -> bool:
        """Whether each step is a whole round."""
        return self.total in (None, self._session.training.rounds) and not self._session.watch.has_trainer

    @property
    def is_repeat(self) -> bool:
        """Whether the program has joined after the job's end, and gets only its last step."""
        return self._session.end_report.is_repeat

    @property
    def is_in_epoch(self) -> bool:
        """Whether the objects in `keep` have had a part of the step after `done`."""
        return self.parts > 1 and bool(self._session.progress.get(IN_EPOCH))

    @property
    def part(self) -> int | None:
        """The round's number within this step; None if the job has left the step."""
        if self.round is None or self._session.is_in_last_pass:
            return None
        step, part = divmod(self.round, self.parts)
        return part if step == self.done else None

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

    def is_round_due(self) -> bool:
        """Return whether the round's steps are made, or `training.window` is over."""
        if self.round is None:
            return False
        if self.done > self._last_timed and not self.are_rounds:  # once a step, so never amid accumulated gradients
            self._last_timed = self.done
            if self._session.window.is_over():
                self._last_of_round = self.done
        return self.done >= self._last_of_round

    def next_round(self) -> None:
        """Send the round's update, and return when the model has the next round's weights."""
        self._advance()
        self.find_place()

    def find_place(self) -> None:
        """Set the count to the beginning of the round under way."""
        if self.round is None:
            return
        self.done = self._count_at(self.round)
        self._last_of_round = self.done + self._length_of(self.round)
        self._last_timed = self.done
        if self._last_of_round == self.done:  # A round was repeated, as after a restart of the peer.
            self._tell(_USED_UP.format(total=self.total, round=round_text(self.round)))
            self.follow()

    def follow(self) -> None:
        """Pass through the remaining rounds without training, to get the job's result."""
        self._session.watch.expect_no_training()
        while self.round is not None:
            self._advance()

    def _advance(self) -> None:
        session = self._session
        if self.total is not None or session.watch.has_trainer:
            session.progress["steps"] = self.done
        self.round = None
        with self._lifetime.closing_on_error():
            self.round = session.next_round()
        self.is_finished = self.round is None

    def _count_at(self, round: int) -> int:
        """Return the steps before a round. After a restart, that is the count which belongs to the kept state."""
        session = self._session
        if self.total is None:
            return session.progress.get("steps", 0) if session.watch.has_trainer else round
        if self.is_in_epoch:  # The script has to end that epoch first, even if the job is in a later one.
            return min(int(session.progress["steps"]), round // self.parts)
        if session.is_in_last_pass:
            return self.total - 1
        if self.parts > 1:
            return round // self.parts
        # A script without `total_steps` has stored no count.
        count: int = session.progress.get("steps", round * self.total // session.training.rounds)
        # Skip the steps of missed rounds. A trainer numbers its steps itself, and a window shortens rounds on purpose.
        if not (session.watch.has_trainer or session.training.window):
            length, longer_rounds = divmod(self.total, session.training.rounds)
            count = max(count, round * length + min(round, longer_rounds))
        # DP-SGD refuses a round without steps, so a repeated round must not use one up.
        return count if session.private is None else min(count, round)

    def _length_of(self, round: int) -> int:
        training = self._session.training
        if self.total is None:
            return 1 if self.are_rounds else training.local_steps
        steps_left = max(self.total - self.done, 0)
        if self._session.watch.has_trainer and not training.window:
            # After missed rounds, a trainer is behind the job, and goes to its own next end of a round. After a
            # repeated round, or those of 0.8.0, it is ahead, and makes short rounds until the job has caught up.
            own_round = min(self.done * training.rounds // self.total, round)
            last = math.ceil((own_round + 1) * self.total / training.rounds)
            return min(max(last - self.done, 1), steps_left)
        rounds_left = max(training.rounds - round, 1)
        # The steps of missed rounds are not made up for, because a longer round could miss its deadline.
        return min(math.ceil(steps_left / rounds_left), math.ceil(self.total / training.rounds))

    def _tell(self, line: str) -> None:
        if self._session.is_first_rank:
            sys.stderr.write(line)


def with_rounds(rounds: int) -> str:
    return f"run the trial or propose the job with --rounds {rounds}"


def _parts_of_step(session: Session, total: int) -> int:
    rounds = session.training.rounds
    if total >= rounds:
        return 1
    who = "trainer" if session.watch.has_trainer else "script"
    plan = f"p2pfl.join: the {who} plans {counted(total, 'step')}, and the job has {counted(rounds, 'round')}"
    fewer = f"give it more epochs or steps, or {with_rounds(total)} or fewer"
    if session.watch.has_trainer:
        raise InvalidConfig(f"{plan}; {fewer}")
    if obstacle := _obstacle_to_parts(session):
        raise InvalidConfig(f"{plan}, but with {obstacle} no round can end inside an epoch; {with_rounds(total)}")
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

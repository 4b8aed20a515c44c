"""Where a script's loop stands, and what comes next. This file alone writes the position, and it has no I/O.

With 10 steps and 4 rounds, the rounds have 3, 3, 2 and 2 steps. So the program's schedule of learning rates ends with
the last round, and none of its settings has to change. A trainer's longer rounds are spread out, as 3, 2, 3 and 2. If
the rounds are a multiple of its epochs, each epoch then ends with a round. A loop over epochs may have several rounds
in each step, which are its *parts*; see `loop/epochs.py`.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any


@dataclass(frozen=True)
class Plan:
    """What the job and the script have settled on.

    Attributes:
        total: the program's steps in all. With None, a round has one step, or for a trainer `local_steps`.
        parts: the rounds in each step, at least 1.
        has_trainer: whether a trainer's callback counts the steps, and not a loop of the user's.
        has_window: whether `training.window` may end a round before its steps are made.
        is_private: whether the steps are those of DP-SGD.
        has_gaps: whether this member is drawn for only some rounds, as on a graph, of a job that cannot stop early.
    """

    rounds: int
    total: int | None = None
    parts: int = 1
    local_steps: int = 1
    has_trainer: bool = False
    has_window: bool = False
    is_private: bool = False
    has_gaps: bool = False

    @property
    def steps_are_rounds(self) -> bool:
        return self.total in (None, self.rounds) and not self.has_trainer


class Next(Enum):
    """What the loop has to do."""

    TRAIN = auto()
    END_ROUND = auto()
    REPEAT_STEP = auto()
    """Make a step again, and discard its training, so that the script's code after that step runs."""
    FINISH = auto()


@dataclass
class Position:
    """A script's place. Others read the fields, and change them only through the methods.

    The first five are stored with `keep` at the end of each round, and so survive a restart.

    Attributes:
        sent_steps: `done` when the last update was sent; None if the script has no count of its own.
        in_epoch: whether that was inside a pass of `federation.epoch`.
        changes_late: whether the script may change `keep` after `step()`.
        epoch_places: each rank's place in `federation.epoch`.
        batch_places: each rank's places in the loaders of `federation.batches`.
        done: the steps so far, also those before a restart.
        round: the round under way, from 0; None before the start, while the script waits, and after the end.
        round_end: the value of `done` at which that round ends.
        is_finished: whether the model has the job's result.
        repeats_step: whether the step before `done` is being made again.
        has_had_round: whether this run of the script has had a round.
        owes_last_pass: whether the loop is to get its last step, if the job ends before that.
        is_in_last_pass: whether the job has ended, and the loop has been given its last step all the same.
    """

    sent_steps: int | None = None
    in_epoch: bool = False
    changes_late: bool = False
    epoch_places: Any = None
    batch_places: Any = None
    done: int = 0
    round: int | None = None
    round_end: int = 0
    is_finished: bool = False
    repeats_step: bool = False
    has_had_round: bool = False
    owes_last_pass: bool = False
    is_in_last_pass: bool = False

    def state_dict(self) -> dict[str, Any]:
        """Return what survives a restart, under the keys that released versions have stored."""
        state = {"steps": self.sent_steps, "batches": self.batch_places, "changes_late": self.changes_late or None}
        if self.epoch_places is not None:
            state |= {"epoch": self.epoch_places, "in_epoch": self.in_epoch}
        return {key: value for key, value in state.items() if value is not None}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.sent_steps = state.get("steps")
        self.in_epoch = bool(state.get("in_epoch"))
        self.changes_late = "changes_late" in state
        self.epoch_places = state.get("epoch")
        self.batch_places = state.get("batches")

    def leave_round(self, plan: Plan) -> None:
        """Note that the script asks for a round, with or without an update."""
        if plan.total is not None or plan.has_trainer:
            self.sent_steps = self.done
        self.round = None

    def enter_round(self, round: int | None) -> None:
        """Note the peer's next round, or with None the job's result."""
        self.round = round
        self.is_finished = round is None
        self.has_had_round |= round is not None

    def go_to_round(self, plan: Plan) -> None:
        """Set the count to the beginning of the round under way."""
        if self.round is not None:
            self.done = steps_before(self.round, self, plan)
            self.round_end = self.done + steps_in(self.round, self.done, plan)

    def count(self, steps: int = 1) -> None:
        self.done += steps

    def cut_round_short(self) -> None:
        self.round_end = self.done

    def count_all(self, plan: Plan) -> None:
        """Count the steps that the job's end has spared the script, since a loop on `steps_done` must end."""
        self.done = plan.total or plan.rounds

    def note_late_change(self) -> None:
        self.changes_late = True

    def note_batches(self, places: Any) -> None:
        self.batch_places = places

    def note_epoch(self, places: Any, *, is_inside: bool) -> None:
        self.epoch_places = places
        self.in_epoch = is_inside

    def leave_epoch(self) -> None:
        """Note the end of an epoch that the job has left, and of which nothing more is sent."""
        self.in_epoch = False

    def set_repeating(self, repeats_step: bool) -> None:
        self.repeats_step = repeats_step

    def note_step_call(self, plan: Plan, *, is_in_pass: bool) -> None:
        """Note the script's own `step()`. Many programs save only in their last epoch, so they must get to it."""
        self.owes_last_pass = is_in_pass and step_number(self) + 1 < (plan.total or 0)

    def note_pass_without_step(self) -> None:
        # This loop never calls `step()`, so an extra pass after the job's end could only save local weights.
        self.owes_last_pass = False

    def note_open_epoch(self) -> None:
        # If the job ends between this epoch's batches, the script's `step()` and its saving are still to come.
        self.owes_last_pass = True

    def begin_last_pass(self) -> None:
        self.is_in_last_pass = True


def next_action(position: Position) -> Next:
    """Return what a loop that has started does next."""
    if position.round is None:
        return Next.FINISH
    if position.repeats_step:
        return Next.REPEAT_STEP
    return Next.END_ROUND if position.done >= position.round_end else Next.TRAIN


def step_number(position: Position) -> int:
    """Return the number of the script's step that is under way or comes next, from 0."""
    return position.done - 1 if position.repeats_step else position.done


def is_in_epoch(position: Position, plan: Plan) -> bool:
    """Return whether the objects in `keep` have had a part of the step after `done`."""
    return plan.parts > 1 and position.in_epoch


def part_of_step(position: Position, plan: Plan) -> int | None:
    """Return the round's number within the script's step; None if the job has left that step."""
    if position.round is None or position.is_in_last_pass:
        return None
    step, part = divmod(position.round, plan.parts)
    return part if step == position.done else None


def must_repeat_step(position: Position, plan: Plan) -> bool:
    """Return whether a script that starts here has lost what it did to `keep` after its last `step()`."""
    is_after_step = position.done > 0 and not (position.is_finished or is_in_epoch(position, plan))
    return is_after_step and position.changes_late


def rounds_left_out(last_round: int | None, plan: Plan) -> range:
    """Return the rounds after a member's last one, which a loop of a fixed length still gets once the job has ended."""
    has_own_length = plan.total is not None and not plan.has_trainer
    if last_round is None or not (has_own_length and plan.has_gaps):
        return range(0)
    return range(last_round + 1, plan.rounds)


def action_after_job(position: Position, plan: Plan) -> Next:
    """Return what a loop does when the job has no round left. Only the script's own code can save the result."""
    if plan.rounds and not position.has_had_round:
        return Next.REPEAT_STEP
    return Next.TRAIN if position.owes_last_pass else Next.FINISH


def steps_before(round: int, position: Position, plan: Plan) -> int:
    """Return the steps before a round. After a restart, that is the count which belongs to the kept state."""
    sent = position.sent_steps
    if plan.total is None:
        return (sent or 0) if plan.has_trainer else round
    if is_in_epoch(position, plan):  # The script has to end that epoch first, even if the job is in a later one.
        return min(sent or 0, round // plan.parts)
    if position.is_in_last_pass:
        return plan.total - 1
    if plan.parts > 1:
        return round // plan.parts
    # No count is stored if the script has been given `total_steps` only since its restart.
    count = round * plan.total // plan.rounds if sent is None else sent
    # Skip the steps of missed rounds. A trainer numbers its steps itself, and a window shortens rounds on purpose.
    if not (plan.has_trainer or plan.has_window):
        length, longer_rounds = divmod(plan.total, plan.rounds)
        count = max(count, round * length + min(round, longer_rounds))
    # DP-SGD refuses a round without steps, so a repeated round must not use one up.
    return min(count, round) if plan.is_private and not plan.has_trainer else count


def steps_in(round: int, done: int, plan: Plan) -> int:
    """Return the length of a round that begins after `done` steps; 0 if the script has none left."""
    if plan.total is None:
        return plan.local_steps if plan.has_trainer else 1
    steps_left = max(plan.total - done, 0)
    if plan.has_trainer and plan.is_private:  # Each round is paid for as a whole, also one that is repeated.
        return min(plan.total // max(plan.rounds, 1), steps_left)
    if plan.has_trainer and not plan.has_window:
        # After missed rounds, a trainer is behind the job, and goes to its own next end of a round. After a repeated
        # round, or those of 0.8.0, it is ahead, and makes short rounds until the job has caught up.
        own_round = min(done * plan.rounds // plan.total, round)
        last = math.ceil((own_round + 1) * plan.total / plan.rounds)
        return min(max(last - done, 1), steps_left)
    rounds_left = max(plan.rounds - round, 1)
    # The steps of missed rounds are not made up for, because a longer round could miss its deadline.
    return min(math.ceil(steps_left / rounds_left), math.ceil(plan.total / plan.rounds))


def cuts_of_epoch(length: int, accumulate: int, plan: Plan) -> list[int]:
    """Return the number of batches before each part of an epoch, and at last their total."""
    whole_steps = length // accumulate
    return [*(part * whole_steps // plan.parts * accumulate for part in range(plan.parts)), length]

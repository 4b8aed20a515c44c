"""Runs a decentralized algorithm, such as DiLoCo or gradient tracking, on one peer.

Each call of `train` applies the last round's average, and then proposes the next vector:

    the model without personal tensors | the tracker, if any | the alarm, if the charter asks for it
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from p2pfl.core.algorithm_traits import traits_of
from p2pfl.core.arrays import joined
from p2pfl.core.errors import InvalidConfig, OutOfTurn
from p2pfl.core.moved import Moved
from p2pfl.core.vector_layout import Positions, VectorLayout
from p2pfl.learning.algorithms import Algorithm, State
from p2pfl.learning.algorithms.engine import Request, RoundContext, Steps
from p2pfl.learning.algorithms.tracking import faded
from p2pfl.learning.seeding import seeded
from p2pfl.learning.space import Block, Space
from p2pfl.learning.steps.local_steps import LocalSteps, Stepped, verify_finite
from p2pfl.learning.trainers.movement import Movement
from p2pfl.learning.trainers.plugin import Plugin
from p2pfl.learning.trainers.rounds import LocalResult, Rounds, RoundTerms
from p2pfl.learning.vector import Vector, layout

FADING = 0.25
"""The share by which corrections fade in each round. Resetting them once would not do: they must sum to zero over all
members, so all would have to reset them in the same round."""
ALARM = 2.0**-10
"""The last value of a member's vector once its corrections fade: small beside a step, large beside a sum's rounding."""
_FAINTEST_ALARM = ALARM / 1024
"""What is left of one member's alarm in an average of a thousand members."""
MAX_LATE_AVERAGES = 4
"""How many averages a member keeps while its steps go on. A guess; one that is later still has missed a round."""
FADES = (
    "an average was beyond a member's norm bound, so from now on the algorithm's corrections fade; a false update "
    "would stay in them for ever"
)
"""The note for the user when the corrections begin to fade."""


@dataclass(frozen=True)
class _Proposed:
    """The state of the algorithm between its local work and the result of the averaging.

    Attributes:
        state: the algorithm's state after its proposal.
        trackers: the vectors that it wants averaged beside the model, each of the model's size.
        lr: the learning rate of the steps; nan if the optimizer has several.
        count: the number of steps; 0 if the round only wrote statistics.
        round: that of the steps; None after a restart, unless the algorithm has a short memory.
        before: the state before the proposal; None if the algorithm does not read it.
        stored: after a restart, the average that this proposal went into; else None.
    """

    state: State
    trackers: tuple[Tensor, ...]
    lr: float
    count: int
    round: int | None = None
    before: State | None = None
    stored: Vector | None = None


_Trainable = list[tuple[nn.Parameter, slice]]
"""A model's trainable parameters, each with its place in a flat vector."""


class RoundWork:
    """The `LocalWork` of one peer in a round.

    Attributes:
        lr: the learning rate.
        count: the planned number of steps. `gradient` and `steps` replace it with the number that they made.
        stepped: the result of the last of these calls.
        before_steps: gets the start when `steps` begins.
        movement: if it is set, `moved` is the most that any of these calls has changed.
    """

    stepped: Stepped

    def __init__(
        self,
        steps: LocalSteps,
        trainable: _Trainable,
        terms: RoundTerms,
        lr: float,
        context: Callable[[RoundTerms], RoundContext],
        *,
        fills_out: bool = True,
    ) -> None:
        self._fills_out = fills_out  # Built-in algorithms read only the result, so they are spared the copy.
        self.lr = lr
        self.count = terms.steps
        self._steps = steps
        self._trainable = trainable
        self._terms = terms
        self._context = context
        self.before_steps: Callable[[Vector], None] = lambda _: None
        self.movement: Movement | None = None
        self.moved = Moved.NOTHING

    @property
    def context(self) -> RoundContext:
        """See `JobWork`."""
        return self._context(self._terms)

    def gradient(self, x: Tensor, *, again: bool = False) -> Tensor:
        """Return the gradient at `x` over the next minibatch, or `again` over the last one."""
        self.stepped = self._steps.gradient(_to_vector(x), self._terms.round, again=again)
        self.count = 1
        gradient = torch.zeros_like(x)
        for parameter, place in self._trainable:
            if parameter.grad is not None:
                gradient[place] = parameter.grad.reshape(-1).to(torch.float32)
        if self.movement is not None:
            self.moved = max(self.moved, self.movement.of_gradient(_to_vector(x), self.stepped, _to_vector(gradient)))
        return gradient

    def steps(
        self,
        x: Tensor,
        *,
        correction: Tensor | None = None,
        prox: float = 0.0,
        anchor: Tensor | None = None,
        momentum: Tensor | None = None,
        beta: float = 0.0,
        nesterov: bool = False,
        out: Tensor | None = None,
    ) -> Steps:
        """Make the round's steps from `x`. All tensors are flat, [size].

        Before each step of the optimizer, the gradient g is changed as follows. A line applies if its tensor is given.

            g = g + correction
            g = g + prox * (model - anchor)
            momentum = beta * momentum + g   (in place)
            g = g + beta * momentum with `nesterov`, else g = momentum
        """
        if prox and anchor is None:
            raise ValueError("prox has no anchor")
        pull = anchor if prox else None  # the model toward which the proximal term pulls

        def change_gradients() -> None:
            if correction is None and pull is None and momentum is None:
                return
            for parameter, place in self._trainable:
                gradient = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
                if correction is not None:
                    gradient = gradient + _shaped_like(correction[place], parameter)
                if pull is not None:
                    gradient = gradient + prox * (parameter.detach() - _shaped_like(pull[place], parameter))
                if momentum is not None:
                    momentum[place].mul_(beta).add_(gradient.reshape(-1).to(momentum))
                    m = _shaped_like(momentum[place], parameter)
                    gradient = gradient + beta * m if nesterov else m.clone()
                parameter.grad = gradient

        self.before_steps(_to_vector(x))
        self.stepped = self._steps.run(_to_vector(x), self._terms.round, self._terms.goes_on, change_gradients)
        self.count = self.stepped.steps
        if self.movement is not None:
            self.moved = max(self.moved, self.movement.of(_to_vector(x), self.stepped.vector, self.stepped.loss))
        if out is not None and self._fills_out:
            out.copy_(torch.from_numpy(self.stepped.vector))
        return Steps(torch.from_numpy(self.stepped.vector), torch.tensor([self.stepped.loss]), momentum)


class AlgorithmRounds(Rounds):
    """Does the local work that an algorithm asks for.

    Local steps use the task's optimizer, with the algorithm's corrections added to the gradients. The model's buffers
    are averaged, or stay as measured if they are personal, whatever the algorithm does with the parameters.

    Args:
        algorithm: the algorithm to run.
        steps, exempt: see `Rounds`.
        clip_norm: limits the distance between the model that is averaged and the one before the steps.
        has_alarm: whether a vector with a tracker ends in the alarm. Without it, corrections may fade at only some
            members, which biases the model.
        seed: determines, with the round, what a user's algorithm draws from torch's generator.
        join_round: the first round in which all members of a graph average together; None if there is none.
        rounds: how many rounds the job has.

    Raises:
        InvalidConfig: the algorithm does not fit the model.
    """

    def __init__(
        self,
        algorithm: Algorithm,
        steps: LocalSteps,
        clip_norm: float,
        exempt: Positions,
        *,
        has_alarm: bool,
        seed: int = 0,
        join_round: int | None = None,
        rounds: int = 0,
    ) -> None:
        super().__init__(steps, clip_norm, exempt)
        verify_algorithm(algorithm, steps.model)
        self._algorithm = algorithm
        self._movement = Movement(steps, algorithm.stays)
        self._seed = seed
        self._space = _space(steps.model)  # the layout of the model's tensors in a flat vector
        self._initial: Tensor | None = None
        """The common initial model, if it has personal values; known after `begin`."""
        self._shared = _SharedPart(algorithm, self._space)
        self._trainable = _trainable(steps.model, self._space)
        self._shared_buffers, self._personal_buffers = self._buffers()
        self._sent_buffers = self.shared_positions(self._shared_buffers.numpy())
        self._proposed: _Proposed | None = None
        self._join_round = join_round
        self._job_rounds = rounds
        self._is_in_group = False
        """Whether the state has been started anew from an average of all members of a graph."""
        self._last_late = -1
        """The round of the last average that did not count as `mixed`."""
        traits = traits_of(algorithm.name, algorithm.options())
        self._corrects_drift = traits.corrects_drift
        self._steps_when_late = traits.steps_when_late
        self._has_short_memory = traits.has_short_memory
        self._starts_ahead = traits.starts_ahead
        self._step_bound = traits.outer_step(algorithm.options()) if traits.outer_step else 1.0
        self._late: dict[int, Vector] = {}
        """By round, the averages without this peer's update whose outer steps are still to be made."""
        self._fades = False
        """Whether corrections shrink in each round, for good. A false update would otherwise stay in them for ever.

        The protocol clears the tracker of an average beyond the norm bound. A member that finds a cleared tracker or an
        alarm lets its corrections fade, and sets the alarm in its own vectors. So soon all members do."""
        tracker = (algorithm.vectors - 1) * self._shared.width
        self.layout = VectorLayout(
            self._shared.width,
            tracker=tracker,
            alarm=int(has_alarm and tracker > 0),
            is_clipped=traits.starts_ahead or not algorithm.outer,
        )

    def _buffers(self) -> tuple[Tensor, Tensor]:
        """Return the positions of the shared and of the personal values that are not trained, int64."""
        is_buffer = torch.ones(self._space.size, dtype=torch.bool)
        for _, place in self._trainable:
            is_buffer[place] = False
        is_shared = self._shared.masked(is_buffer)
        return is_shared.nonzero().flatten(), (is_buffer & ~is_shared).nonzero().flatten()

    def begin(self, initial: Vector) -> Vector:
        """Return the shared part of `initial`, followed by zeros."""
        model = _to_tensor(initial)
        self._initial = None if self._shared.indices is None else model
        return self._join((model,))

    def shared_positions(self, positions: Positions) -> Positions:
        """See `Rounds.shared_positions`."""
        shared = self._shared.indices
        return positions if shared is None else np.flatnonzero(np.isin(shared.numpy(), positions))

    def are_shared(self, positions: Positions) -> list[bool]:
        """See `Rounds.are_shared`."""
        shared = self._shared.indices
        return super().are_shared(positions) if shared is None else list(np.isin(positions, shared.numpy()))

    def model_after(self, vector: Vector, mixed: bool) -> Vector:
        """See `Rounds.model_after`."""
        if self._starts_ahead and self._shared.indices is None:  # The model is the average, which needs no copy.
            return super().model_after(vector, mixed)
        if not mixed and isinstance(self._algorithm, Plugin):  # Others get this model, so it must have no private step.
            return _to_vector(self._split(vector)[0])
        return _to_vector(self._state_after(vector, mixed)["x"])

    def model_after_miss(self, vector: Vector) -> Vector:
        """See `Rounds.model_after_miss`."""
        return _to_vector(self._state_after(vector, mixed=False)["x"])

    def note_late_average(self, round: int, average: Vector) -> None:
        """See `Trainer.note_late_average`."""
        self._last_late = round
        if self._steps_when_late and len(self._late) < MAX_LATE_AVERAGES:
            self._late[round] = average.copy()

    def note_stored_average(self, average: Vector) -> None:
        """See `Trainer.note_stored_average`. A plug-in and FedAdam make up for lost averages in their `missed`."""
        if self._proposed is not None and not isinstance(self._algorithm, Plugin) and not self._steps_when_late:
            self._proposed = replace(self._proposed, stored=average.copy())

    def train(self, vector: Vector, terms: RoundTerms, mixed: bool) -> LocalResult:
        """Apply the result of the last round, do the local work of this one, and return the vector to average.

        Unless `mixed`, the peer missed that round: `vector` stands for its request, and the algorithm says what
        becomes of its state.
        """
        if not isinstance(self._algorithm, Plugin):
            return self._train(vector, terms, mixed)
        # Peers that are forked from one process would otherwise all draw the same numbers.
        entropy = np.random.SeedSequence([self._seed, terms.round, *b"algorithm"])
        with seeded(int(entropy.generate_state(1)[0])):
            return self._train(vector, terms, mixed)

    def _train(self, vector: Vector, terms: RoundTerms, mixed: bool) -> LocalResult:
        state = self._state_before(terms.round, vector, mixed)
        for round in list(self._late):  # Another thread may add one.
            if round < terms.round:
                del self._late[round]
        note = ""
        can_fade = not isinstance(self._algorithm, Plugin)  # Only a user knows what corrects a plug-in's steps.
        if can_fade and not self._fades and self._signals_false_update(vector, mixed):
            self._fades = True
            note = FADES
        if self._fades:
            state = faded(state, FADING)
        if self._corrects_drift and self._join_round is not None and terms.round >= self._join_round:
            state = faded(state, 1.0)  # In a sum of all they cancel, and shift the model if a member is missing.
        if measured := self._measured(_to_vector(state["x"]), terms):  # The algorithm has no part in such a round.
            model = torch.from_numpy(measured.vector)
            self._proposed = _Proposed({**state, "x": model}, trackers=(), lr=math.nan, count=0)
            return replace(measured, vector=self._join((model,)))
        drops_kept = self._steps_when_late and not mixed and not self._starts_from(vector, state)
        if self._algorithm.outer:
            self._steps.before_outer_step(lambda: self.model_after(vector, mixed=False), terms.round)
            if not self._starts_ahead:  # Such an algorithm does it beside its step; see `RoundContext.meanwhile`.
                self._steps.prepare()
        return replace(self._propose(state, terms), note=note, drops_kept=drops_kept)

    def _starts_from(self, vector: Vector, state: State) -> bool:
        return np.array_equal(_to_vector(self._shared.of(state["x"])), vector[self.layout.span("model")])

    def _state_before(self, round: int, vector: Vector, mixed: bool) -> State:
        """Return the state with which a round begins. After a graph's join it is new, as members' momenta differ."""
        if self._join_round is not None and round > self._join_round:
            # A join never counts as `mixed`, in whichever round it has succeeded.
            self._is_in_group |= mixed and round > self._join_round + 1
            if not self._is_in_group:
                # Once is enough. A peer that is late in this round would otherwise lose the others' outer step.
                self._is_in_group = self._join_round <= self._last_late < round
                if self._proposed is not None:
                    # Until a round is settled, a state that starts ahead lacks its training of the personal layers.
                    own = self._state_after(vector, mixed=False) if self._starts_ahead else self._proposed.state
                    model = self._shared.merge(own["x"], self._split(vector)[0])
                    return self._algorithm.init(model, self._space)
        if not mixed and self._proposed is not None and self._proposed.stored is not None:
            # The peer has caught up after a restart. The others have applied the stored average, and so must it.
            state = self._state_after(self._proposed.stored, mixed=True)
            return {**state, "x": self._shared.merge(state["x"], self._split(vector)[0])}
        return self._state_after(vector, mixed, round)

    def _signals_false_update(self, vector: Vector, mixed: bool) -> bool:
        """Return whether an average has some member's alarm, or a tracker that this peer's protocol has cleared."""
        has_alarm = bool((np.abs(vector[self.layout.span("alarm")]) > _FAINTEST_ALARM).any())
        return has_alarm or (mixed and self._is_tracker_cleared(vector))

    def _propose(self, state: State, terms: RoundTerms) -> LocalResult:
        """Let the algorithm do its local work, and clip the model that it wants averaged."""
        start = self._shared.masked(state["x"])
        is_own = isinstance(self._algorithm, Plugin)
        if is_own:  # It may step in place, and the update would then escape clipping.
            start = start.clone()
        local = RoundWork(self._steps, self._trainable, terms, self._steps.rate, self._context, fills_out=is_own)
        local.movement = self._movement
        before = state if isinstance(self._algorithm, Plugin) and self._algorithm.has_own_missed else None
        if self._starts_ahead:
            del start
            local.before_steps = partial(self._begin_steps, state)
        state, request = self._algorithm.propose(state, local, self._space)
        if not hasattr(local, "stepped"):
            raise InvalidConfig(f"{self._algorithm.name}.propose must call local.steps or local.gradient on real peers")
        if self._starts_ahead:
            start = self._shared.masked(state["x"])
        model, *trackers = request.vectors
        # Algorithms move only parameters. Buffers are as the steps have left them.
        stepped = torch.from_numpy(local.stepped.vector)
        model = _with_values(model, self._shared_buffers, stepped)
        state = self._with_personal_buffers(state, stepped)

        trained = self._clipped(local.stepped._replace(vector=_to_vector(model)), _to_vector(start), terms.round)
        trained = replace(trained, moved=local.moved)
        if self._corrects_drift and trained.clipped:
            state = {**state, "x": self._shared.merge(state["x"], torch.from_numpy(trained.vector))}
        if self._starts_ahead:
            trained = replace(trained, start=_to_vector(self._shared.of(start)), reach=self._step_bound * trained.norm)
        for tracker in trackers:
            verify_finite(terms.round, "mean step", _norm(tracker))
        # A single assignment, because another thread may ask for the model.
        self._proposed = _Proposed(state, tuple(trackers), local.lr, local.count, terms.round, before)
        if self._starts_ahead and self._shared.indices is None:  # The state does not have this vector.
            return trained
        return replace(trained, vector=self._join((torch.from_numpy(trained.vector), *trackers)))

    def _begin_steps(self, before: State, start: Vector) -> None:
        before.clear()  # This frees the copy of the average, of which the start has been made.
        self.note_start(start)

    def _context(self, terms: RoundTerms) -> RoundContext:
        names = {name for name, _ in self._steps.model.named_parameters() if not self._algorithm.stays(name)}
        trained = names - self._steps.untrained
        return RoundContext(
            terms.round,
            self._job_rounds,
            [terms.members],
            trained,
            terms.has_average,
            self._clip_norm,
            self._steps.prepare,
        )

    def _join(self, vectors: tuple[Tensor, ...]) -> Vector:
        """Return the vector to average. Zeros stand for a tracker that is not given."""
        sent = np.zeros(self.layout.size, np.float32)
        rows = sent[self.layout.span("model", "tracker")].reshape(-1, self._shared.width)
        for row, vector in zip(rows, vectors, strict=False):
            row[:] = _to_vector(self._shared.of(vector))
        # Nothing reads the tracker of a buffer. It has the unit of the data, and could exceed the range of a sum.
        rows[1:, self._sent_buffers] = 0
        if self._fades:
            sent[self.layout.span("alarm")] = ALARM
        return sent

    def _split(self, vector: Vector) -> tuple[Tensor, ...]:
        """Return copies of the model and any tracker, each of the model's size, with zeros where nothing is shared."""
        if vector.dtype != np.float32 or vector.shape != (self.layout.size,):
            raise OutOfTurn(f"a vector of {vector.dtype} {list(vector.shape)} for {self._algorithm.name}")
        parts = _to_tensor(vector[self.layout.span("model", "tracker")]).split(self._shared.width)
        return tuple(self._shared.spread(part) for part in parts)

    def _state_after(self, vector: Vector, mixed: bool, next_round: int | None = None) -> State:
        """Return the algorithm's state after the last round. If `mixed`, `vector` is that round's average."""
        averages = self._split(vector)
        model = averages[0]
        proposed = self._proposed
        if proposed is None:  # before the first round
            first = model if self._initial is None else self._shared.merge(self._initial, model)
            return self._algorithm.init(first, self._space)
        if not proposed.count:  # the last round only wrote statistics
            return {**proposed.state, "x": self._shared.merge(proposed.state["x"], model)}
        # `apply` and `missed` make no steps. They read only the learning rate and the number of steps.
        terms = RoundTerms(round=0, steps=proposed.count, has_time=lambda: False, may_measure=False)
        local = RoundWork(self._steps, self._trainable, terms, proposed.lr, self._context)
        state = proposed.state
        if self._steps_when_late and proposed.round is not None:
            round = proposed.round
            while round != next_round and (late := self._late.get(round)) is not None:
                state = self._applied(proposed.state | state, self._split(late), local)
                round += 1
            if round == next_round:
                return state
            mixed = mixed and next_round in (None, round + 1)  # Otherwise some average in between is lost.
            state = proposed.state | state
        if self._corrects_drift and proposed.round is not None and next_round not in (None, proposed.round + 1):
            mixed = False  # The protocol moves late steps to a newer base, so the vector as sent is not known here.
        if mixed and not self._is_tracker_cleared(vector):  # the ordinary case
            return self._applied(state, averages, local)
        # Without an average, or without its tracker, the round counts as missed.
        request = Request((model, *proposed.trackers))
        after = self._algorithm.missed(proposed.before or state, state, request, local, self._space)
        if isinstance(self._algorithm, Plugin):  # It may make its step only after the averaging.
            model = _with_values(after["x"], self._shared_buffers, model)
        return self._with_personal_buffers({**after, "x": self._shared.merge(after["x"], model)}, state["x"])

    def _applied(self, state: State, averages: tuple[Tensor, ...], local: RoundWork) -> State:
        """Return the state after a round's averages. Buffers take the plain average, whatever the algorithm does."""
        after = self._algorithm.apply(state, Request(averages), local, self._space)
        x = _with_values(after["x"], self._shared_buffers, averages[0])
        return self._with_personal_buffers({**after, "x": x}, state["x"])

    def _with_personal_buffers(self, state: State, measured: Tensor) -> State:
        """Return a state whose model has the personal buffers of the model `measured`."""
        return {**state, "x": _with_values(state["x"], self._personal_buffers, measured)}

    def _is_tracker_cleared(self, vector: Vector) -> bool:
        """Return whether an average has a tracker, and the protocol has cleared it to all zeros."""
        proposed = self._proposed
        tracker = vector[self.layout.span("tracker", "alarm")]
        if proposed is None or not proposed.trackers:
            return False
        has_nonzero = tracker[::1024].any() or tracker.any()  # Every 1024th value usually suffices, which is faster.
        return not has_nonzero

    def state(self) -> dict[str, object]:
        """See `Rounds.state`. A tensor that occurs again is stored as its first name."""
        proposed = self._proposed
        if proposed is None:
            return {"proposed": None}
        names: dict[int, str] = {}
        state: dict[str, Tensor | str] = {}
        for name, tensor in proposed.state.items():
            state[name] = names.get(id(tensor), tensor)
            names.setdefault(id(tensor), name)
        # Releases up to 0.4.0 stored the sent model before the trackers. Nothing needs it.
        vectors = [None, *(names.get(id(tracker), tracker) for tracker in proposed.trackers)]
        before = {} if proposed.before is None else {"before": {k: v.clone() for k, v in proposed.before.items()}}
        flags: dict[str, object] = {"fades": self._fades, **({"in_group": True} if self._is_in_group else {})}
        if self._has_short_memory:  # Otherwise the progress of several rounds could pass for that of one.
            flags["round"] = proposed.round
        return {"proposed": [state, vectors, proposed.lr, proposed.count], **flags, **before}

    def constants(self) -> list[Tensor]:
        """See `Rounds.constants`."""
        return list(self._proposed.state.values()) if self._starts_ahead and self._proposed is not None else []

    def restore(self, values: dict[str, Any]) -> None:
        """See `Rounds.restore`."""
        if values["proposed"] is None:
            self._proposed = None
            return
        stored, vectors, lr, count = values["proposed"]
        state = {name: stored[each] if isinstance(each, str) else each for name, each in stored.items()}
        trackers = tuple(stored[each] if isinstance(each, str) else each for each in vectors[1:])
        fresh_state = self._algorithm.init(self._space.zeros(), self._space)
        for name, tensor in fresh_state.items():
            if state[name].shape != tensor.shape or state[name].dtype != tensor.dtype:
                raise ValueError(f"{name} belongs to another model")
        if any(each.shape != (self._space.size,) for each in trackers):
            raise ValueError("the vectors belong to another model")
        self._proposed = _Proposed(state, trackers, float(lr), int(count), values.get("round"), values.get("before"))
        self._fades = bool(values.get("fades"))  # older states lack it
        self._is_in_group = bool(values.get("in_group"))


def verify_algorithm(algorithm: Algorithm, model: nn.Module) -> None:
    """Raise `InvalidConfig` if an algorithm does not fit a model."""
    space = _space(model)
    algorithm.init(space.zeros(), space)


def _with_values(vector: Tensor, positions: Tensor, source: Tensor) -> Tensor:
    """Return a vector with the values of `source` at these positions; the same object if it has them."""
    values = source[positions]
    return vector if torch.equal(vector[positions], values) else vector.index_copy(0, positions, values)


def _space(model: nn.Module) -> Space:
    """Return the layout of a model's tensors in a flat vector. A `Space` holds `n` peers' models; here one."""
    order = layout(model)
    blocks = [Block(name, shape, stored=shape) for name, shape in zip(order.names, order.shapes, strict=True)]
    return Space(n=1, blocks=tuple(blocks))


def _trainable(model: nn.Module, space: Space) -> _Trainable:
    """Return the trainable parameters with their positions in the vector."""
    places = _slices(space)
    return [(p, places[name]) for name, p in model.named_parameters() if p.requires_grad]


def _norm(vector: Tensor) -> float:
    return float(torch.linalg.vector_norm(vector, dtype=torch.float64))


def _shaped_like(flat: Tensor, parameter: Tensor) -> Tensor:
    """Return flat values in the shape and dtype of a parameter, and on its device."""
    return flat.view(parameter.shape).to(parameter)


class _SharedPart:
    """The values of a model that an algorithm averages: all of them, except those of personal tensors.

    Attributes:
        indices: the positions of the shared values in a model's vector, int64 [m]; None if all are shared.
        width: the number of shared values, m.
    """

    def __init__(self, algorithm: Algorithm, space: Space) -> None:
        self._size = space.size
        self.indices = _indices(algorithm, space)
        self.width = space.size if self.indices is None else len(self.indices)

    def of(self, x: Tensor) -> Tensor:
        """Return the shared values of `x`, [m]. Like all methods here, it copies nothing if all are shared."""
        return x if self.indices is None else x[self.indices]

    def spread(self, values: Tensor) -> Tensor:
        """Return a vector with these shared values, [m], and 0 in place of the personal ones."""
        return values if self.indices is None else values.new_zeros(self._size).index_copy_(0, self.indices, values)

    def merge(self, own: Tensor, shared: Tensor) -> Tensor:
        """Return a vector with the shared values of `shared` and all others of `own`."""
        return shared if self.indices is None else own.index_copy(0, self.indices, self.of(shared))

    def masked(self, x: Tensor) -> Tensor:
        """Return `x` with 0 in place of the personal values."""
        return self.spread(self.of(x))


def _slices(space: Space) -> dict[str, slice]:
    """Return the position of each tensor of the model in its vector, by name."""
    starts = list(accumulate((block.size for block in space.blocks), initial=0))
    return {block.name: slice(start, start + block.size) for block, start in zip(space.blocks, starts, strict=False)}


def _to_tensor(vector: Vector) -> Tensor:
    """Return a copy of a vector as a tensor, because received vectors may be read-only."""
    return torch.from_numpy(joined(vector))


def _to_vector(tensor: Tensor) -> Vector:
    """Return a tensor as a vector that shares its memory."""
    vector: Vector = tensor.detach().numpy()
    return vector


def _indices(algorithm: Algorithm, space: Space) -> Tensor | None:
    """Return the positions of the values that are not personal; None if the algorithm has no personal tensors."""
    if not any(algorithm.stays(block.name) for block in space.blocks):
        return None
    shared = [
        torch.arange(place.start, place.stop) for name, place in _slices(space).items() if not algorithm.stays(name)
    ]
    return torch.cat(shared)

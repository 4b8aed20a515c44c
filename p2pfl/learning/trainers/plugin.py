"""Wraps a user's algorithm for a separate peer, so that whatever such a peer cannot do ends in a one-line error."""

from dataclasses import dataclass
from typing import Any, NoReturn

from torch import Tensor

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.algorithms.algorithm import Algorithm, State
from p2pfl.learning.algorithms.engine import LocalWork, Request
from p2pfl.learning.space import Space
from p2pfl.learning.trainers.call_checks import called, verify_request, verify_state

ONLY_DENSE = 'or simulate it with engine = "dense"'


class Plugin(Algorithm):
    """A user's algorithm, whose calls are checked.

    Attributes:
        has_own_missed: whether it overrides `missed`, and so may read the state before the round.

    Raises:
        InvalidConfig: the class needs something that only the engine dense has.
    """

    def __init__(self, own: Algorithm) -> None:
        self._own = own
        self.name = type(own).__name__
        for trait in ("needs", "single_step", "vectors", "plain", "repeats", "outer"):
            setattr(self, trait, getattr(own, trait))
        self.has_own_missed = type(own).missed is not Algorithm.missed
        for is_needed, reason in (
            (own.static, "is static, but an absent peer changes the mixing matrix"),
            (own.applies_compressor, "applies a compressor, which real peers do not have"),
            (type(own).stays is not Algorithm.stays, "has `stays`, but peers keep tensors only with partial-sharing"),
        ):
            if is_needed:
                raise InvalidConfig(f"training.algorithm: {self.name} {reason}; change that, {ONLY_DENSE}")

    def options(self) -> dict[str, Any]:
        """Return no options, because they belong to the user's object."""
        return {}

    def init(self, x: Tensor, space: Space) -> State:
        """See `Algorithm`."""
        return self._state_from("init", space, x)

    def propose(self, state: State, local: LocalWork, space: Space) -> tuple[State, Request]:
        """See `Algorithm`."""
        with called(self._own, "propose"):
            state, request = self._own.propose(dict(state), local, space)
        verify_request(self._own, request, space)
        verify_state(self._own, "propose", state, space)
        if request.scalars:
            raise InvalidConfig(f"{self.name}.propose: real peers average no scalars; request vectors, {ONLY_DENSE}")
        if (count := len(request.vectors)) != self.vectors:
            raise InvalidConfig(
                f"{self.name}.propose requested {count} vectors, not {self.vectors}; write vectors = {count} in the "
                "class, and request as many in every round"
            )
        return state, request

    def apply(self, state: State, reply: Request, local: LocalWork, space: Space) -> State:
        """See `Algorithm`."""
        return self._state_from("apply", space, _copied(state), reply, _NoWork(self.name, local.lr, local.count))

    def missed(self, before: State, state: State, request: Request, local: LocalWork, space: Space) -> State:
        """See `Algorithm`."""
        request = Request(tuple(vector.clone() for vector in request.vectors))
        no_work = _NoWork(self.name, local.lr, local.count)
        return self._state_from("missed", space, _copied(before), _copied(state), request, no_work)

    def _state_from(self, method: str, space: Space, *arguments: object) -> State:
        with called(self._own, method):
            state: State = getattr(self._own, method)(*arguments, space)
        verify_state(self._own, method, state, space)
        return state


def _copied(state: State) -> State:
    """Return a copy that may be changed in place. A peer concludes a round again whenever it needs the model."""
    return {name: tensor.clone() for name, tensor in state.items()}


@dataclass(frozen=True)
class _NoWork:
    """The `LocalWork` after the averaging, when another thread may be training."""

    name: str
    lr: float
    count: int

    def gradient(self, *_: Any, **__: Any) -> NoReturn:
        raise InvalidConfig(
            f"{self.name} trains after the averaging, which real peers cannot; move that into propose, {ONLY_DENSE}"
        )

    steps = gradient

    @property
    def context(self) -> NoReturn:
        raise InvalidConfig(
            f"{self.name}: real peers have local.context only in propose; keep in the state what is needed of it later"
        )

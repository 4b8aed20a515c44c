"""What an algorithm asks of its engine: training on local data (`LocalWork`), and averaging (`Request`)."""

from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from typing import Protocol

from torch import Tensor


@dataclass(frozen=True)
class Steps:
    """The result of local steps.

    Attributes:
        x: the models after the steps.
        loss: the mean minibatch loss of each peer, [n].
        momentum: the momentum that was passed in, updated in place; None without momentum.
    """

    x: Tensor
    loss: Tensor
    momentum: Tensor | None


@dataclass(frozen=True)
class Request:
    """What an algorithm wants averaged in a round. The reply, which holds the averages, has the same form.

    Attributes:
        vectors: flat tensors, the models first.
        scalars: one number per peer each, [n].
    """

    vectors: tuple[Tensor, ...]
    scalars: tuple[Tensor, ...] = ()


@dataclass(frozen=True)
class RoundContext:
    """What an engine knows of a round beyond the vectors.

    Attributes:
        round: the job's round, from 0.
        rounds: how many the job has.
        members: for each peer, how many were in the last round's average; 0 unless it had this peer's update.
        trained: the names of the shared tensors that an optimizer trains, so no buffers, EMA copies or personal layers.
        has_average: whether the peers hold the last round's average, even if it lacks their updates.
        clip_norm: the largest L2 norm of an update; 0 for no limit.
        meanwhile: what the engine has to do before the local steps. An outer step in other threads leaves time for it.
    """

    round: int
    rounds: int
    members: Sequence[int]
    trained: Container[str]
    has_average: bool = False
    clip_norm: float = 0.0
    meanwhile: Callable[[], None] | None = None


class LocalWork(Protocol):
    """The local work that an engine offers to an algorithm in a round."""

    @property
    def lr(self) -> float:
        """The learning rate of this round."""

    @property
    def count(self) -> int:
        """The number of steps that `steps` makes."""

    @property
    def context(self) -> RoundContext:
        """The round's context: `context.round` counts from 0, up to `context.rounds`. Read it only in `propose`."""

    def gradient(self, x: Tensor, *, again: bool = False) -> Tensor:
        """Return the gradient of each peer at `x` over its next minibatch, as a new flat tensor.

        With `again`, it is over the minibatch of the last call, for methods that need two gradients on one batch.
        """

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
        """Make `count` SGD steps from `x`. Only `momentum` and `out` are overwritten.

        Each step computes g = gradient(x) + correction + prox * (x - anchor). Without momentum, x becomes x - lr * g.
        With momentum, m becomes beta * m + g, and x becomes x - lr * m, or x - lr * (g + beta * m) with Nesterov
        momentum. This is `torch.optim.SGD` without dampening, except that the caller chooses the initial m.

        Args:
            x: the models.
            correction: is added to every gradient.
            prox: the strength of the pull towards `anchor`.
            anchor: required if `prox` is not 0; must not be `out`.
            momentum: m, which is updated in place.
            beta: the fraction of m that each step keeps.
            nesterov: whether to use Nesterov momentum.
            out: receives the resulting models. It may be `x`. Default: a new tensor.

        Raises:
            ValueError: `prox` has no anchor, or one that would be overwritten.
        """

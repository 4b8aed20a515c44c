"""A task's own optimizer, for the local steps of many peers at once.

An optimizer that updates each parameter separately gives the same result for stacked peers as for each peer alone. Its
state is stacked, too, and kept between rounds, as in `p2pfl.learning.trainers.trainer`.
"""

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.task import Task, blame, make_model
from p2pfl.learning.vector import layout

ELEMENTWISE = (
    torch.optim.SGD,
    torch.optim.Adam,
    torch.optim.AdamW,
    torch.optim.Adamax,
    torch.optim.NAdam,
    torch.optim.RAdam,
    torch.optim.Adagrad,
    torch.optim.Adadelta,
    torch.optim.RMSprop,
    torch.optim.Rprop,
    torch.optim.ASGD,
)
"""Torch's optimizers that update each parameter only from its own gradients, and leave a parameter of 0 unchanged
while its gradients are 0."""

OWN = "optimizer/"
"""How the names of an optimizer's tensors begin in the state of an engine."""


def is_steered(optimizer: torch.optim.Optimizer, model: nn.Module) -> bool:
    """Return whether an optimizer has a hook or a learning rate schedule, or leaves out trainable parameters."""
    has_hooks = optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks
    moved = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
    is_whole = all(id(parameter) in moved for parameter in model.parameters() if parameter.requires_grad)
    return bool(has_hooks) or "step" in vars(optimizer) or not is_whole  # each schedule wraps `step`


class OwnOptimizer:
    """The task's optimizer for all peers, with one instance for each chunk of peers.

    Raises:
        InvalidConfig: the optimizer is not in `ELEMENTWISE`, or has several parameter groups.
    """

    def __init__(self, task: Task) -> None:
        self._task = task
        self._optimizers: dict[int, tuple[list[nn.Parameter], torch.optim.Optimizer]] = {}
        """By the first peer of a chunk: its stacked parameters, and their optimizer."""
        self._saved: dict[int, dict[int, dict[str, Tensor]]] = {}
        """By chunk and parameter, what `restore` took and no step has needed yet."""
        model = make_model(task)
        trainable = {name for name, parameter in model.named_parameters() if parameter.requires_grad}
        self._trainable = [i for i, name in enumerate(layout(model).names) if name in trainable]
        """The indices of the model's tensors that are trained."""
        optimizer = self._new_optimizer([parameter for parameter in model.parameters() if parameter.requires_grad])
        kind = type(optimizer)
        if kind not in ELEMENTWISE:
            raise InvalidConfig(
                f"{type(task).__name__}.optimizer: {kind.__name__} does not treat each parameter alone, as the "
                'engine "dense" needs; use the engine "simnet", or set training.learning_rate for plain SGD'
            )
        if is_steered(optimizer, model):
            raise InvalidConfig(
                f"{type(task).__name__}.optimizer has a schedule or a hook, or leaves out parameters, which the engine "
                '"dense" does not support; use the engine "simnet", or training.learning_rate and training.schedule'
            )
        if len(optimizer.param_groups) != 1:
            raise InvalidConfig(
                f'{type(task).__name__}.optimizer has several parameter groups, which the engine "dense" does not '
                'support; use the engine "simnet", or set training.learning_rate for plain SGD'
            )

    def step(self, part: slice, params: Sequence[Tensor], gradients: Sequence[Tensor]) -> None:
        """Update the models `params` of the peers in the slice `part`, in place.

        A chunk must have the same peers in every round, and only one thread may update it at a time.

        Args:
            part: the chunk.
            params: each tensor of the model, stacked along a first axis with one entry for each peer of the chunk.
            gradients: like `params`.
        """
        if part.start not in self._optimizers:
            parameters = [nn.Parameter(params[i].clone()) for i in self._trainable]
            optimizer = self._new_optimizer(parameters)
            if part.start in self._saved:
                groups = optimizer.state_dict()["param_groups"]
                optimizer.load_state_dict({"state": self._saved.pop(part.start), "param_groups": groups})
            self._optimizers[part.start] = parameters, optimizer
        parameters, optimizer = self._optimizers[part.start]
        # Point the optimizer's parameters to the chunk's tensors, so that its step changes these in place.
        for i, parameter in zip(self._trainable, parameters, strict=True):
            parameter.data = params[i]
            parameter.grad = gradients[i]
        optimizer.step()

    def state(self) -> dict[str, Tensor]:
        """Return copies of all that the optimizers keep between steps, by chunk, parameter and name."""
        by_chunk = {first: optimizer.state_dict()["state"] for first, (_, optimizer) in self._optimizers.items()}
        tensors = {}
        for first_peer, by_parameter in (by_chunk | self._saved).items():
            for parameter, values in by_parameter.items():
                for name, value in values.items():
                    if value is not None:
                        tensors[f"{OWN}{first_peer}/{parameter}/{name}"] = torch.as_tensor(value).clone()
        return tensors

    def restore(self, state: Mapping[str, Tensor]) -> None:
        """Go on from what `state` returned, which may be that of another instance for the same task and chunks."""
        self._optimizers = {}
        self._saved = {}
        for key, value in state.items():
            first_peer, parameter, name = key.removeprefix(OWN).split("/")
            self._saved.setdefault(int(first_peer), {}).setdefault(int(parameter), {})[name] = value.clone()

    def _new_optimizer(self, parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
        with blame(self._task, "optimizer"):
            return self._task.optimizer(parameters)

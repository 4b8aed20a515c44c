"""Differentiates a model and its loss for one example at a time, so that no example reaches another or the model.

The model always sees a batch of one. No layer needs a rule of its own, and a tied weight gets the sum of its uses. It
computes with stand-ins for its trained parameters, and what it or the loss writes is undone after each call; see
`reachable_state`.
"""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel

from p2pfl.learning.dp_sgd.arithmetic import has_exact_products
from p2pfl.learning.dp_sgd.factors import Factoring, Factors, may_be_factored
from p2pfl.learning.dp_sgd.range_checks import checks_on_cpu, checks_on_device
from p2pfl.learning.dp_sgd.reachable_state import MODEL, ReachableState
from p2pfl.learning.nested import Nested, call, each, tensors

Loss = Callable[[Nested, Nested], Tensor]
Example = tuple[Nested, Nested]
"""Inputs and targets, as a batch of one: each tensor is [1, ...]."""
LOGITS = "logits"
Scores = dict[str, Tensor]
"""Outputs of one or two numbers, under `LOGITS` if the model names them so. Empty for any other outputs."""
Gradients = tuple[Sequence[Tensor], Tensor, Scores]
"""For n examples: the gradients of each trained parameter, [n, *its shape], the losses, [n], and the stacked scores."""
Batched = tuple[Sequence[Tensor | Factors], Tensor, Scores]
"""The same, but some gradients may come as their factors."""


class IsolatedModel:
    """A model as it is now; make a new one after it may have changed. Errors of model and loss are passed on."""

    def __init__(self, model: nn.Module, parameters: Sequence[Tensor], loss: Loss) -> None:
        self._model = model
        self._loss = loss
        self.parameters = parameters
        self._is_on_cpu = parameters[0].is_cpu
        self.state = ReachableState(model, loss)
        trained = {id(parameter): index for index, parameter in enumerate(parameters)}
        tables: list[Any] = [table for layer in model.modules() for table in (vars(layer), layer._parameters)]
        self._slots = [
            (table, name, trained[id(value)])
            for table in tables
            for name, value in table.items()
            if id(value) in trained
        ]
        # A layer's backward hook may change the gradient of its weight, which it would not see as factors.
        hooks = (nn.modules.module._global_backward_hooks, *(layer._backward_hooks for layer in model.modules()))
        self._may_factor = not any(hooks) and has_exact_products(parameters[0].device)
        self._flags: list[Tensor] | None = None

    @contextmanager
    def protected(self, *, compares: bool = False) -> Iterator[None]:
        """Do `ReachableState.protected`, and keep values that are out of range from a device's kernels."""
        with self.state.protected(compares=compares), self.range_checks():
            yield

    def range_checks(self) -> AbstractContextManager[None]:
        """Only keep values that are out of range from a device's kernels. That is enough for code without state."""
        return checks_on_cpu() if self._is_on_cpu else checks_on_device(self._flags)

    @contextmanager
    def flagging(self) -> Iterator[list[Tensor]]:
        """Let calls that begin within this context not wait for a device. See `RangeChecks` for the yielded flags."""
        outer = self._flags
        self._flags = flags = list[Tensor]()
        try:
            yield flags
        finally:
            self._flags = outer

    def gradient(self, example: Example) -> Gradients:
        """Differentiate one example without `vmap`, which works for any model."""
        with self._on_stand_ins() as trained:
            return self._differentiate(example, trained)

    def plain_gradient(self, example: Example) -> Gradients:
        """Differentiate the real parameters, as a plain loop does. Call it only within `protected`."""
        with torch.enable_grad(), _own_autocast_cache():
            return self._differentiate(example, self.parameters, retain_graph=True)

    def gradients(self, examples: Example, meter: AbstractContextManager[Any] | None = None) -> Batched:
        """Differentiate stacked examples, [n, 1, ...], by `vmap`. That fails if the model branches on their values.

        `meter` is entered for the computation alone, without the copying of state.
        """
        unfolds = {}

        def of_one(*example: Nested) -> Any:
            def differentiate(stand_ins: list[Tensor], twins: dict[int, Tensor]) -> Any:
                with self._replaced(stand_ins), _UnderVmap(stand_ins, twins) as mode, _without_shortcuts():
                    loss, scores = self._loss_and_scores((example[0], example[1]))
                unfolds.update(mode.unfolds)
                return loss, (*mode.differentiate(loss), scores)

            # `vjp` only makes the leaves, which nothing else may do under `vmap`.
            loss, _, *others = torch.func.vjp(differentiate, trained, factorable, has_aux=True)
            return loss, others[0]

        # The fused kernels of attention have no rule for `vmap`.
        with torch.no_grad(), sdpa_kernel(SDPBackend.MATH), self.protected(), meter or nullcontext():
            trained = [parameter.detach() for parameter in self.parameters]
            factorable = {
                index: each.detach() for index, each in enumerate(trained) if self._may_factor and may_be_factored(each)
            }
            losses, (found, factors, scores) = torch.func.vmap(of_one, randomness="different")(*examples)
        found |= {index: Factors(slopes, inputs, unfolds[index]) for index, (slopes, inputs) in factors.items()}
        return [found[index] for index in range(len(trained))], losses, scores

    def bypassed(self, example: Example) -> list[Tensor]:
        """Return the parameters that the loss reaches past their stand-ins, even if that gradient is still zero."""
        with self._on_stand_ins():
            leaves = _leaves(self.loss_of(example))
        return [parameter for parameter in self.parameters if parameter in leaves]

    @contextmanager
    def outputs(self, inputs: Nested) -> Iterator[Nested]:
        """Yield the model's outputs. Calls of the loss within the context are undone too."""
        with self.isolating_loss():
            yield call(self._model, inputs)

    @contextmanager
    def isolating_loss(self) -> Iterator[None]:
        """Undo what calls of the loss write within the context."""
        with self._on_stand_ins():
            yield

    def bytes_on(self, device: torch.device) -> int:
        """Return the size of the model's parameters on a device."""
        return sum(each.numel() * each.element_size() for each in self._model.parameters() if each.device == device)

    def name_of(self, parameter: Tensor) -> str:
        return next(name for name, other in self._model.named_parameters() if other is parameter)

    def saved_paths(self) -> set[str]:
        """Return the paths of the tensors in the model's `state_dict`."""
        return {f"{MODEL}.{name}" for name in self._model.state_dict(keep_vars=True)}

    def undone(self) -> list[str]:
        """Return the paths of the undone changes, except for what the model holds and does not save: its caches."""
        if not self.state.changed:
            return []
        return sorted(self.state.changed_outside_model() | (self.state.changed & self.saved_paths()))

    def loss_of(self, *batches: tuple[Nested, Nested]) -> Tensor:
        """Return the loss of the batches' joined outputs, as a scalar. Call it only within `protected`."""
        return self._loss_and_scores(*batches)[0]

    def _loss_and_scores(self, *batches: tuple[Nested, Nested]) -> tuple[Tensor, Scores]:
        pairs = [(call(self._model, inputs), targets) for inputs, targets in batches]
        outputs, targets = pairs[0] if len(pairs) == 1 else each(_joined, *pairs)
        scores = _scores(outputs)  # first, because the loss may change them in place
        loss = self._loss(outputs, targets)
        if not isinstance(loss, Tensor) or loss.numel() != 1:
            raise ValueError("the loss must be a tensor with one number, such as a mean")
        return (loss.reshape(()) if loss.ndim else loss), scores

    def _differentiate(self, example: Example, trained: Sequence[Tensor], *, retain_graph: bool = False) -> Gradients:
        loss, scores = self._loss_and_scores(example)
        gradients = torch.autograd.grad(loss, trained, retain_graph=retain_graph, materialize_grads=True)
        stacked = {name: values[None] for name, values in scores.items()}
        return [gradient.detach().to_dense()[None] for gradient in gradients], loss.detach()[None], stacked

    @contextmanager
    def _on_stand_ins(self) -> Iterator[list[Tensor]]:
        with self.protected(), torch.enable_grad(), _own_autocast_cache():
            # Leaves, as the parameters are: `torch.autocast` rounds the gradients of other tensors in another way.
            trained = [parameter.data.requires_grad_() for parameter in self.parameters]
            with self._replaced(trained):
                yield trained

    @contextmanager
    def _replaced(self, stand_ins: Sequence[Tensor]) -> Iterator[None]:
        """Like `torch.func.functional_call`, but it also covers the loss."""
        try:
            for table, name, index in self._slots:
                table[name] = stand_ins[index]
            yield
        finally:
            for table, name, index in self._slots:
                table[name] = self.parameters[index]


class _UnderVmap(Factoring):
    """Also raises at what `vmap` does not compute for each example alone, so that such a model gets no batches."""

    _SETTER = vars(torch._C.TensorBase)["data"].__set__

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func == self._SETTER:  # It damages the tensor, and then crashes the process.
            raise RuntimeError("vmap allows no assignment to .data")
        # For these, `vmap` joins the examples' tensors and shifts their indices. One that is negative or too large
        # would read or write the next example's values.
        name = getattr(func, "__name__", "").partition(".")[0]
        if name in ("embedding", "index_fill", "index_fill_"):
            of_examples = sum(map(_differs_by_example, tensors([args, kwargs])))
            if of_examples > 1 or (of_examples and name != "embedding"):
                raise RuntimeError(f"under vmap, {name} can reach another example")
        return super().__torch_function__(func, types, args, kwargs)


def _differs_by_example(tensor: Tensor) -> bool:
    functorch = torch._C._functorch
    while functorch.is_gradtrackingtensor(tensor):
        tensor = functorch.get_unwrapped(tensor)
    return functorch.is_batchedtensor(tensor)


@contextmanager
def _without_shortcuts() -> Iterator[None]:
    """Keep Hugging Face's models from testing whether a row has padding, a branch that `vmap` cannot take.

    They leave out such tests while `is_tracing` says that no values can be read, as during the capture of a CUDA graph.
    """
    module: Any = sys.modules.get("transformers.utils.import_utils")
    original = getattr(module, "is_cuda_stream_capturing", None)
    if original is None:
        yield
        return
    module.is_cuda_stream_capturing = lambda: True
    try:
        yield
    finally:
        module.is_cuda_stream_capturing = original


@contextmanager
def without_traces(model: nn.Module, loss: Loss | None = None) -> Iterator[ReachableState]:
    """Put the state of a model and a loss back afterwards, and keep a value out of range from breaking the device."""
    is_on_cpu = all(parameter.is_cpu for parameter in model.parameters())
    state = ReachableState(model, loss)
    with state.protected(), checks_on_cpu() if is_on_cpu else checks_on_device():
        yield state


@contextmanager
def in_mode(model: nn.Module, *, training: bool) -> Iterator[None]:
    """Set a model's mode, and afterwards give each layer its own back."""
    modes = {layer: layer.training for layer in model.modules()}
    try:
        model.train(training)
        yield
    finally:
        for layer, mode in modes.items():
            layer.training = mode


@contextmanager
def _own_autocast_cache() -> Iterator[None]:
    """Keep a surrounding `torch.autocast` from giving stale weights, and from holding on to those of each example."""
    torch.clear_autocast_cache()
    try:
        yield
    finally:
        torch.clear_autocast_cache()


def unless_flagged(values: Tensor, flags: Sequence[Tensor], instead: float) -> Tensor:
    """Return the values, or if any of the flags from `IsolatedModel.flagging` is true, `instead` in their place."""
    return values.masked_fill(torch.stack(list(flags)).any().to(values.device), instead) if flags else values


def logits_in(outputs: Nested) -> Nested:
    """Return the part of a model's outputs that is named `LOGITS`, or else all of them."""
    return outputs.get(LOGITS, outputs) if isinstance(outputs, Mapping) else getattr(outputs, LOGITS, outputs)


def _scores(outputs: Nested) -> Scores:
    scores = logits_in(outputs)
    if not (isinstance(scores, Tensor) and scores.is_floating_point() and scores.numel() in (1, 2)):
        return {}
    return {"" if scores is outputs else LOGITS: scores.detach().clone()}


def _joined(first: Any, *others: Any) -> Any:
    return torch.cat([first, *others]) if isinstance(first, Tensor) and first.ndim else first


def _leaves(loss: Tensor) -> set[Tensor]:
    """Return the tensors to which a backward pass would give gradients."""
    seen: set[Any] = set()
    waiting = [loss.grad_fn]
    while waiting:
        node = waiting.pop()
        if node is not None and node not in seen:
            seen.add(node)
            waiting.extend(following for following, _ in node.next_functions)
    return {node.variable for node in seen if hasattr(node, "variable")}

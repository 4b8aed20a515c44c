"""Notices if a script's torch model jumps back to its weights from before the average. The member would train alone.

`p2pfl.join` writes the average into the model at the start of each round. That is undone if an optimizer steps a copy
of the weights and writes that over the model, as in mixed precision, or if the script loads a checkpoint of its own.

The end of a round does not show it: where members' data differ, honest training also returns to where it was. But it
gets there step by step. So a hook samples a few parameters in each backward pass, and there are two signs of a jump:

* After the *first* step, the model is much nearer to its old weights than to the average (`_has_jumped`).
* An optimizer has a *stale copy* of a parameter, which still had the old weights after the average, and at the end of
  the round the parameter equals that copy (`was_overwritten_by_copy`). This also works in rounds of a single step.

An optimizer may also take the average back step by step. If a round has lost most of it, `pull_probe.py` tells whether
the optimizer is the cause.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from p2pfl.core.text import round_text
from p2pfl.script.mistakes.kept_copy import is_trained
from p2pfl.script.mistakes.stale_gradients import StaleGradients
from p2pfl.script.model.shards import sample_of, samples_of
from p2pfl.script.warning import Mistake

TAKES_BACK = Mistake(
    "optimizer-takes-back",
    "in {round} the optimizer {kind} has taken back most of the average, since it computes the weights from its own "
    "state, so this member nearly trains alone",
    "make that optimizer anew at the start of each round, or use another one",
)
TRAINS_ALONE = Mistake(
    "trains-alone",
    "in {round} the model jumped back to its weights from before the average, so this member trains alone",
    "{step} at the start of each round",
)
_OF_OPTIMIZER = "an optimizer in keep has its own copy of the weights, so copy the model into that"
_OF_ANY_COPY = "does an optimizer or a checkpoint have a copy of the weights? Copy the model into it"
_WATCHED_TENSORS = 16
_NEAR = 0.25
"""A model has jumped back if: distance from its old weights < `_NEAR` * distance from the average."""
_EXACT = 1e-4
"""So near it comes only by a copy. An honest step with a large rate may end within `_NEAR`."""


class JumpWatch:
    """Watches a model's rounds. `StaleGradients` gets to watch the same parameters.

    Args:
        state: returns the model's tensors by key.
        keep: the objects that the script gave to `p2pfl.join`. Its optimizers are searched for copies of the weights.
        pulling_optimizer: see `HeldWeights.pulling_optimizer`.
    """

    def __init__(
        self,
        state: Callable[[], Mapping[str, Tensor]],
        keep: Sequence[Any],
        pulling_optimizer: Callable[[], str | None],
    ) -> None:
        self._pulling_optimizer = pulling_optimizer
        self._state = state
        self._optimizers = [each for each in keep if isinstance(each, torch.optim.Optimizer)]
        self._gradients = StaleGradients()
        self._samples_before_average = self._samples()
        self._open_probes: list[_Probe] = []
        self._last_pass: int | None = None

    @contextmanager
    def outer_step(self) -> Iterator[None]:
        """Follow an outer step that is added within a round. It is no step of an optimizer."""
        probes = [probe for probe in self._open_probes if probe.after_step is None]
        olds = samples_of(probe.parameter for probe in probes)
        yield
        for probe, old, now in zip(probes, olds, samples_of(probe.parameter for probe in probes), strict=True):
            probe.follow(old, now)

    @contextmanager
    def round(self, number: int, report: Callable[..., None]) -> Iterator[None]:
        """Watch the training of a round, at whose start the model has the average."""
        probes = self._open_probes = self._probes()
        hooks = [probe.parameter.register_post_accumulate_grad_hook(self._look) for probe in probes]  # type: ignore[no-untyped-call]
        try:
            with self._gradients.round(self._watched(), report):
                yield
        finally:
            self._open_probes = []
            for hook in hooks:
                hook.remove()
        watched = self._watched()
        samples = samples_of([*(probe.parameter for probe in probes), *watched.values()])
        at_end = list(zip(probes, samples, strict=False))
        self._samples_before_average = dict(zip(watched, samples[len(probes) :], strict=True))
        if any(probe.was_overwritten_by_copy(now) for probe, now in at_end):
            report(TRAINS_ALONE.format(round=round_text(number), step=_OF_OPTIMIZER))
        elif _has_lost_most(at_end) and (kind := self._pulling_optimizer()):
            report(TAKES_BACK.format(round=round_text(number), kind=kind))
        elif _has_jumped(probes, _NEAR):
            report(TRAINS_ALONE.format(round=round_text(number), step=_OF_ANY_COPY), _has_jumped(probes, _EXACT))

    def _look(self, parameter: Tensor) -> None:
        """Sample the parameters in a backward pass, all at its first hook, since each look waits for a GPU."""
        probes = [probe for probe in self._open_probes if probe.after_step is None]
        this_pass = torch._C._current_graph_task_id()  # -1 if the hook is called outside the engine
        if not probes or (this_pass >= 0 and this_pass == self._last_pass):
            return
        if parameter.is_cuda and torch.cuda.is_current_stream_capturing():  # A CUDA graph allows no reading.
            return
        self._last_pass = this_pass
        for probe, now in zip(probes, samples_of(probe.parameter for probe in probes), strict=True):
            probe.look(now)

    def _watched(self) -> dict[str, Tensor]:
        """Return the largest parameters that are trained, by key."""
        trained = [(key, tensor) for key, tensor in self._state().items() if is_trained(tensor)]
        trained.sort(key=lambda entry: entry[1].numel(), reverse=True)
        return dict(trained[:_WATCHED_TENSORS])

    def _samples(self) -> dict[str, Tensor]:
        watched = self._watched()
        return dict(zip(watched, samples_of(watched.values()), strict=True))

    def _probes(self) -> list[_Probe]:
        """Return a probe for each watched parameter that the average has changed."""
        of_model = {id(tensor) for tensor in self._state().values()}
        groups = [group for optimizer in self._optimizers for group in optimizer.param_groups]
        # An optimizer's tensor that is not in the model may be a copy of a parameter with the same shape.
        outside_model = [tensor for group in groups for tensor in group["params"] if id(tensor) not in of_model]
        probes = []
        samples = self._samples()
        for key, parameter in self._watched().items():
            before = self._samples_before_average.get(key)
            if before is not None and not torch.equal(before, samples[key]):
                possible_copies = [each for each in outside_model if each.shape == parameter.shape]
                probes.append(_Probe(parameter, before, samples[key], possible_copies))
        return probes


class _Probe:
    """Samples of one parameter in one round.

    Attributes:
        before: the sample from before the average was written into the model.
        average: the sample of the average.
        after_step: the first sample that differs from the average; None until an optimizer has made a step.
    """

    def __init__(self, parameter: Tensor, before: Tensor, average: Tensor, possible_copies: list[Tensor]) -> None:
        self.parameter = parameter
        self.before = before
        self.average = average
        self.after_step: Tensor | None = None
        self._possible_copies = possible_copies
        self._stale_copies: list[Tensor] = []

    def look(self, now: Tensor) -> None:
        """Take the sample of a backward pass. Before the first step, note which of the copies are stale."""
        is_before_first_step = torch.equal(now, self.average)
        if is_before_first_step:
            self._stale_copies = [each for each in self._possible_copies if self._has_values(each, self.before)]
        else:
            self.after_step = now

    def follow(self, old: Tensor, now: Tensor) -> None:
        """Note that the outer step has moved the parameter's sample from `old` to `now`."""
        if torch.equal(old, self.average):
            self.average = now
        elif old.shape == now.shape == self.average.shape:  # The script may have jumped back already.
            self.average = self.average + now - old
            self.before = self.before + now - old

    def was_overwritten_by_copy(self, now: Tensor) -> bool:
        """Return whether the parameter, whose sample is `now`, equals one of its stale copies."""
        return any(self._has_values(copy, now) for copy in self._stale_copies)

    def _has_values(self, copy: Tensor, sample: Tensor) -> bool:
        return torch.equal(sample_of(copy).to(self.parameter.dtype).double(), sample)


def _has_jumped(probes: Sequence[_Probe], share: float) -> bool:
    """Return whether the first step has brought the parameters much nearer to their old values than to the average."""
    squares_from_before = 0.0
    squares_from_average = 0.0
    for probe in probes:
        if probe.after_step is not None:
            squares_from_before += float((probe.after_step - probe.before).square().sum())
            squares_from_average += float((probe.after_step - probe.average).square().sum())
    return squares_from_before < share**2 * squares_from_average


def _has_lost_most(at_end: Sequence[tuple[_Probe, Tensor]]) -> bool:
    """Return whether the parameters are now nearer to their old values than to the average."""
    lead = 0.0
    for probe, now in at_end:
        if now.shape == probe.average.shape:
            lead += float((now - probe.average).square().sum() - (now - probe.before).square().sum())
    return lead > 0

"""The first half of a step of DP-SGD: clips the gradient of each single example, and sums them in integers.

The privacy guarantee needs that adding or removing one example changes nothing but that example's term of the sum.
Three measures ensure that, for any model and loss:

* The dataset, the model and the loss see one example at a time, so none of them can mix examples, or pad one to the
  length of another.
* Libraries round an example's gradient differently with the shape of its batch and with its index there, its *place*.
  A member that steers the model could magnify that. So the shape of a batch follows from the example's own shape, and
  the places are random: one example more does not change how those of the others are distributed.
* Places, dropout and augmentation are secret: with a known seed, an example's random numbers would follow from its
  position, and so from the other examples. Torch uses only 32 bits of a seed, which could all be tried. So each batch,
  and each example that a dataset reads, has a new seed.
"""

import math
import os
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from itertools import islice, product, repeat
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from p2pfl.core.errors import P2pflError
from p2pfl.learning.dp_sgd.arithmetic import indices_on
from p2pfl.learning.dp_sgd.autograd_check import NotIsolated, compare_with_autograd
from p2pfl.learning.dp_sgd.batch_width import Load, batch_width, takes_other_lengths
from p2pfl.learning.dp_sgd.binary_loss import BinaryLoss
from p2pfl.learning.dp_sgd.clipped_sum import ClippedSum, PlainSum
from p2pfl.learning.dp_sgd.isolated_model import Example, IsolatedModel, Loss, in_mode, logits_in, unless_flagged
from p2pfl.learning.dp_sgd.mean_loss import is_loss_a_mean
from p2pfl.learning.dp_sgd.private_layers import held_still
from p2pfl.learning.dp_sgd.range_checks import OUT_OF_RANGE
from p2pfl.learning.dp_sgd.state_probe import FILLS, HAS_STATE, StateProbe
from p2pfl.learning.examples import DatasetExamples, Examples
from p2pfl.learning.nested import Nested, each, on_tensors
from p2pfl.learning.seeding import secretly_seeded, seeded
from p2pfl.learning.tensors.copies import send

_TRIALS = 8
"""On how many examples a model or loss must fail before it counts as broken. A guess."""
_MAX_SHAPES = 4096
"""For how many shapes of examples the width is remembered."""
_FEW_SHAPES = 4
"""So many shapes in a step may be buckets of padded lengths. A guess."""
_MAX_OUTPUTS = 100
_PARTS = 4
"""A batch that fails is divided into so many. That takes as many calls as halving, and half as many waits."""
_NOT_FINITE = "the loss or the gradient is not finite; lower the learning rate, or scale the inputs"


class Objective(NamedTuple):
    """A task's or a script's loss.

    Attributes:
        loss: gets the model's outputs and the targets.
        name: what messages call the loss.
        blame: given "data" or "loss", turns each error of that part of the user's code into a `P2pflError`.
        is_in_model: whether the model computes the loss, and `loss` only takes it from the outputs.
    """

    loss: Loss
    name: str
    blame: Callable[[str], AbstractContextManager[None]]
    is_in_model: bool = False


_Read = Callable[[list[int]], Example]
"""Stacks copies of the examples at n indices to [n, 1, ...], on the device."""


class _Batch(NamedTuple):
    """`examples` has their indices by their places, which are below `width`. Other places are empty."""

    read: _Read
    examples: dict[int, int]
    width: int
    seed: int


class ExampleGradients:
    """Sums the clipped gradients of examples. An example that fails, or is not finite, counts as zero.

    Args:
        objective: gives the loss.
        model: the model, on its device. It computes in the mode that it has, but see `held_still`.
        parameters: those of its parameters that are trained, in the order of the sum.
        examples: the training examples.
        clip: the largest L2 norm of an example's gradient.
        expected: about how many examples a step has. It must not depend on their exact number.
        entropy: returns the given number of unpredictable bytes.
        capacity: among how many places the examples of one shape draw different ones; see `p2pfl.core.step_capacity`.
            With None, each draws its place independently.
        is_verified: whether the first step leaves out `verify`.
        public_shapes: whether examples are batched even if the model takes other lengths; see `takes_other_lengths`.

    Attributes:
        fault: why an example last counted as zero, for the operator; empty if none has.
        undone: the paths of the state that the model or the loss has changed in vain.
        has_many_shapes: whether `public_shapes` has met so many shapes that wide batches were nearly empty.
    """

    def __init__(
        self,
        objective: Objective,
        model: nn.Module,
        parameters: Sequence[Tensor],
        examples: Examples,
        clip: float,
        expected: int,
        entropy: Callable[[int], bytes] = os.urandom,
        *,
        capacity: int | None = None,
        is_verified: bool = False,
        public_shapes: bool = False,
    ) -> None:
        self.objective = objective
        self.fault = ""
        self.undone: list[str] = []
        self.has_many_shapes = False
        self._public_shapes = public_shapes
        self._model = model
        self._parameters = parameters
        self._examples = examples
        self._clip = clip
        self._binary = BinaryLoss(None if objective.is_in_model else objective.loss)
        self._expected = expected
        self._capacity = capacity
        self._entropy = entropy
        self._widths: dict[Hashable, int] = {}
        self._is_verified = is_verified
        self._failures_in_a_row = 0
        self._has_state = False

    @property
    def device(self) -> torch.device:
        """That of the trained parameters."""
        return self._parameters[0].device

    @property
    def fails_always(self) -> bool:
        """Whether all examples of the last steps counted as zero."""
        return self._failures_in_a_row >= max(1, min(_TRIALS, len(self._examples)))

    def sum(self, chosen: Tensor) -> Tensor:
        """Return the sum of the clipped gradients of the examples at these indices, int64 [trained values].

        It is on the `device`, and scaled so that a gradient of the norm `clip` has the norm `noisy_sum.CLIP_UNITS`.

        Raises:
            RoundFailed: see `verify`.
            NotIsolated: the examples of this or an earlier step have left state in the model or the loss.
        """
        total = ClippedSum(self._parameters, self._clip)
        self.add_to(total, chosen)
        return total.total()

    def add_to(self, total: ClippedSum | PlainSum, chosen: Tensor) -> None:
        """Add the gradients of the examples at these indices. Raises as `sum` does."""
        if self._has_state:  # A running maximum moves only once, and then steers all later steps.
            raise NotIsolated(HAS_STATE)
        if not self._is_verified:
            self.verify()
        self._binary.begin_step()
        with self._secret_generators(), held_still(self._model):
            shapes = self._by_shape(chosen)
            model = self._isolated()
            rows = (_first(read([index])) for indices, read in shapes for index in indices)
            # A model may reject all synthetic values. Without state, a real row gives equal readings too.
            probe = StateProbe(model, self.objective.loss, islice(rows, _TRIALS), (*FILLS, torch.clone))
            batches = []
            for indices, read in shapes:
                width = self._width(model, read(indices[:1]))
                batches += [_Batch(read, each, width, self._seed()) for each in self._draw_batches(indices, width)]
            added = self._add_all(total, model, batches)
            self._verify_unchanged(probe)
        wide_batches = sum(batch.width > 1 for batch in batches)
        self.has_many_shapes |= self._public_shapes and len(shapes) > _FEW_SHAPES and wide_batches > len(chosen) / 2
        self.undone = self.undone or model.undone()
        self._failures_in_a_row = 0 if added else self._failures_in_a_row + len(chosen)

    def verify(self) -> None:
        """Compare with plain autograd on one of the first examples, after its values are replaced by synthetic ones.

        Later failures only count as zero, so a broken loss would otherwise train on nothing. The values are replaced
        because it must not depend on them whether the training ends.

        Raises:
            NotIsolated: see `compare_with_autograd`.
            RoundFailed: each trial failed.
        """
        examples = {_shape(example): example for example in self._first_examples()}.values()
        self._compare(examples, FILLS)
        self._is_verified = True

    def accepts_real_examples(self) -> bool:
        """Return whether model and loss work for one of the first examples. Its gradient is dropped.

        Ask only before other members have had a hand in the model: they could make the answer show one example.

        Raises:
            NotIsolated: see `compare_with_autograd`.
        """
        try:
            self._compare(self._first_examples(), [torch.clone])
        except NotIsolated:
            raise
        except P2pflError:
            return False
        return True

    def is_loss_a_mean(self, seed: int) -> bool:
        """Return False if a sample shows that single examples change the loss; see `mean_loss`."""
        model = self._isolated()
        # No example may end a training, and the steps note those that fail.
        with (
            suppress(Exception),
            self._secret_generators(),
            torch.no_grad(),
            model.protected(),
            in_mode(self._model, training=False),
        ):
            dtypes = {each.dtype for each in self._model.parameters() if each.is_floating_point()}
            if not self._parameters[0].is_cpu:  # Autocast and TF32 round more coarsely than the parameters show.
                dtypes.add(torch.bfloat16)
            precision = max(torch.finfo(dtype).eps for dtype in dtypes)
            return is_loss_a_mean(lambda batches: model.loss_of(*self._sent(batches)), self._examples, seed, precision)
        return True

    def predictions(self, most: int) -> list[tuple[Tensor, Tensor, float]]:
        """Return outputs, targets and loss of some random examples, for a trial. No noise protects them.

        The tensors are flat. Examples that fail, or have more than `_MAX_OUTPUTS` outputs, end the list.
        """
        rows = []
        model = self._isolated()
        with suppress(Exception), self._secret_generators(), in_mode(self._model, training=False):
            for index in torch.randperm(len(self._examples), device="cpu")[:most, None]:
                inputs, targets = self._sent(self._examples.take(index))
                with model.outputs(inputs) as outputs:
                    scores, labels = (each.detach().cpu().flatten().clone() for each in (logits_in(outputs), targets))
                    if len(scores) > _MAX_OUTPUTS:
                        break
                    rows.append((scores, labels, float(self.objective.loss(outputs, targets).detach())))
        return rows

    def _first_examples(self) -> list[Example]:
        with self._secret_generators():
            shapes = self._by_shape(torch.arange(min(_TRIALS, len(self._examples)), device="cpu"))
        return [_first(read([index])) for indices, read in shapes for index in indices]

    def _compare(self, examples: Collection[Example], fills: Sequence[Callable[[Tensor], Tensor]]) -> None:
        """Compare with plain autograd until an example has a gradient. Raise the first error if all fail."""
        failures: list[P2pflError] = []
        has_worked = False
        with self._secret_generators(), held_still(self._model):
            model = self._isolated()
            for fill, example in product(fills, examples):
                try:
                    with self.objective.blame("loss"):
                        has_gradient = compare_with_autograd(model, on_tensors(fill, example))
                except NotIsolated:
                    raise
                except P2pflError as error:
                    failures = failures or [error]
                    continue
                has_worked = True
                if has_gradient:
                    break
            probe = StateProbe(model, self.objective.loss, examples, fills)
            probe.warm_up()
            self._verify_unchanged(probe)
        if failures and not has_worked:
            raise failures[0]
        self.undone = model.undone()

    def _verify_unchanged(self, probe: StateProbe) -> None:
        if probe.has_changed():
            self._has_state = True
            raise NotIsolated(HAS_STATE)

    def _isolated(self) -> IsolatedModel:
        return IsolatedModel(self._model, self._parameters, self.objective.loss)

    def _seed(self) -> int:
        return int.from_bytes(self._entropy(7))

    def _sent(self, batch: Nested) -> Nested:
        return on_tensors(lambda tensor: send(tensor, self.device), batch)

    def _secret_generators(self) -> AbstractContextManager[None]:
        return secretly_seeded(self._entropy, self.device)

    def _by_shape(self, chosen: Tensor) -> list[tuple[list[int], _Read]]:
        """Return the indices of the readable examples of each shape, which go to the device together."""
        if not isinstance(self._examples, DatasetExamples):
            if not len(chosen):
                return []
            together = on_tensors(lambda tensor: tensor[:, None], self._examples.take(chosen))
            return [(chosen.tolist(), self._reader(chosen.tolist(), self._sent(together)))]
        shapes: dict[Hashable, dict[int, Example]] = {}
        for index, alone in zip(chosen.tolist(), chosen[:, None], strict=True):
            torch.default_generator.manual_seed(self._seed())
            try:
                with self.objective.blame("data"):
                    example = self._examples.take(alone)
                    shape = _shape(example)
                    if shape not in shapes:  # If it cannot be stacked, it must fail here, where that ends no step.
                        self._reader([index], self._sent(each(_stacked, example)))([index])
                    shapes.setdefault(shape, {})[index] = example
            except P2pflError as error:
                self.fault = str(error)
        return [
            (list(examples), self._reader(list(examples), self._sent(each(_stacked, *examples.values()))))
            for examples in shapes.values()
        ]

    def _reader(self, indices: list[int], together: Nested) -> _Read:
        """Return what reads from the examples with these indices, given what `_stacked` has made of them."""
        row_of = {index: row for row, index in enumerate(indices)}

        def read(wanted: list[int]) -> Nested:
            rows = [row_of[index] for index in wanted]
            on_device = indices_on(self.device, rows)
            return each(
                lambda values: values.index_select(0, on_device) if isinstance(values, Tensor) else values(rows),
                together,
            )

        return read

    def _width(self, model: IsolatedModel, stacked: Example) -> int:
        key = (_shape(stacked), self._model.training)
        if key not in self._widths:
            if len(self._widths) == _MAX_SHAPES:
                self._widths.clear()
            blank = on_tensors(torch.zeros_like, _first(stacked))
            may_be_unpadded = isinstance(self._examples, DatasetExamples) and takes_other_lengths(model, blank)
            if may_be_unpadded and not self._public_shapes:
                self._widths[key] = 1
            else:
                load = Load(self._expected, self._capacity, may_be_unpadded)
                self._widths[key] = batch_width(model, blank, load, self.device)
        return self._widths[key]

    def _draw_batches(self, indices: list[int], width: int) -> list[dict[int, int]]:
        """Let each example draw a place, and put it into the first batch in which that place is free.

        Returns:
            For each batch, the indices of its examples by their places. Other places are empty.
        """
        batches: list[dict[int, int]] = []
        first_free = [0] * width  # for each place, the number of that batch
        for example, place in zip(indices, self._draw_places(indices, width), strict=True):
            if first_free[place] == len(batches):
                batches.append({})
            batches[first_free[place]][place] = example
            first_free[place] += 1
        return batches

    def _draw_places(self, indices: list[int], width: int) -> list[int]:
        generator = np.random.default_rng(int.from_bytes(self._entropy(32)))
        if self._capacity is None:
            drawn = generator.integers(width, size=len(indices))
        else:
            batches = math.ceil(max(self._capacity, len(indices)) / width)  # An overflow drops no example.
            drawn = generator.choice(batches * width, len(indices), replace=False) % width
        places: list[int] = drawn.tolist()
        return places

    def _add_all(self, total: ClippedSum | PlainSum, model: IsolatedModel, batches: list[_Batch]) -> int:
        """Add the batches, and return how many examples count. Unless one fails, this waits for the device once."""
        added = 0
        while batches:
            outcomes = [self._add(total, model, batch) for batch in batches]
            counts = [outcome for outcome in outcomes if isinstance(outcome, Tensor)]
            read_counts = iter(torch.stack(counts).cpu().tolist() if counts else ())
            again = []
            for batch, outcome in zip(batches, outcomes, strict=True):
                count = next(read_counts) if isinstance(outcome, Tensor) else -1
                if count >= 0:
                    added += count
                    if count < len(batch.examples):
                        self.fault = _NOT_FINITE
                elif batch.width > 1:
                    again += self._parts_of(batch)
                else:
                    self.fault = outcome if isinstance(outcome, str) else f"{OUT_OF_RANGE}; correct the dataset"
            batches = again
        return added

    def _parts_of(self, failed: _Batch) -> list[_Batch]:
        """Divide a batch until the failing example is alone, so that all others still count, in their places."""
        entries = list(failed.examples.items())
        if len(entries) == 1:  # It may fail only under `vmap`.
            return [_Batch(failed.read, {0: entries[0][1]}, 1, self._seed())]
        return [failed._replace(examples=dict(entries[first::_PARTS])) for first in range(min(_PARTS, len(entries)))]

    def _add(self, total: ClippedSum | PlainSum, model: IsolatedModel, batch: _Batch) -> Tensor | str:
        """Return how many examples count. A batch that fails adds nothing, and gives its error, or on a device -1."""
        filler = next(iter(batch.examples.values()))  # Any example fills the empty places; their gradients are dropped.
        try:
            with self.objective.blame("loss"), seeded(batch.seed, self.device), model.flagging() as flags:
                stacked = batch.read(list(map(batch.examples.get, range(batch.width), repeat(filler))))
                targets = on_tensors(torch.clone, stacked[1])  # The loss may change them in place.
                is_wide = batch.width > 1
                gradients, losses, scores = model.gradients(stacked) if is_wide else model.gradient(_first(stacked))
                ratios = self._binary.ratios(model, scores, targets, losses)
        except P2pflError as error:
            return str(error)  # The error itself holds on to the activations.
        losses = unless_flagged(losses.to(self.device), flags, math.nan)
        return unless_flagged(total.add(gradients, losses, list(batch.examples), ratios), flags, -1)


def _shape(value: Nested) -> Hashable:
    """Return what examples must have in common to be stacked."""
    if isinstance(value, Tensor):
        return value.shape, value.dtype, value.layout, value.device
    if isinstance(value, tuple | list):
        return type(value), *map(_shape, value)
    if isinstance(value, Mapping):
        return type(value), *((key, _shape(item)) for key, item in value.items())
    kind: type = type(value)
    return (kind,)


def _stacked(*values: Nested) -> Tensor | Callable[[list[int]], Nested]:
    """Stack tensors. For other values, return what gives one row's: `vmap` takes none, so such an example is alone."""
    if isinstance(values[0], Tensor):
        return torch.stack(values)

    def of_one(rows: list[int]) -> Nested:
        (row,) = rows
        return values[row]

    return of_one


def _first(stacked: Example) -> Nested:
    return on_tensors(lambda tensor: tensor[0], stacked)

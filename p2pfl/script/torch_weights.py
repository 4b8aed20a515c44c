"""The `Weights` of a `torch.nn.Module`, which may be sharded. Its keys are those of the `state_dict`."""

import json
import warnings
import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from itertools import compress
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning import safetensors_file
from p2pfl.learning.loading.weights import unwrapped
from p2pfl.learning.script_module import kinds_of, save_model
from p2pfl.learning.starting_point import KINDS
from p2pfl.learning.steps.kept_state import load_into, state_of
from p2pfl.learning.tensors.copies import differing, overwrite, to_cpu
from p2pfl.learning.tensors.pieces import checksum, widened
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.learning.tensors.raw_torch import raw_of, tensor_of
from p2pfl.learning.tensors.state_types import with_types
from p2pfl.learning.tensors.subclasses import is_wrapper, plain_state
from p2pfl.learning.tensors.tensor_codec import decode, encode_lazily
from p2pfl.script.model import shards
from p2pfl.script.model.modules import Modules, parts_of, plain_averages_in
from p2pfl.script.model.quantization import size_observers, watching_ranges
from p2pfl.script.model.weights import Evaluate, Mark, Parts, grid_of
from p2pfl.script.optimizers.held_weights import HeldWeights, from_distances, set_train_mode, train_mode_of
from p2pfl.script.optimizers.in_place import Copier, keeping_containers
from p2pfl.script.optimizers.kept_dict import KeptDict
from p2pfl.script.optimizers.kept_format import FORMAT, OF_EACH_OBJECT, in_current_format
from p2pfl.script.optimizers.kept_places import Label, places_in_keep, places_of_unlisted
from p2pfl.script.optimizers.schedules import is_loader
from p2pfl.script.optimizers.state import (
    correct_rates,
    first_rates,
    groups_of,
    names_in,
    optimizers_of,
    restore_dtypes,
    restore_groups,
    storable,
    warn_of_lost_accountant,
)
from p2pfl.script.optimizers.unlisted import MADE_LATE, NOT_STORED, LateWatch, unlisted
from p2pfl.script.warning import Mistake, some, warn

OF_RANKS = "ranks"
"""If the ranks' kept states differ, `links/ranks/link.py` stores them as a list under this key."""


class TorchWeights:
    """Reads and writes a module's tensors in place; see `p2pfl.script.model.weights.Weights`.

    If the model is sharded, all ranks call each method together.

    Attributes:
        is_first_rank: False in the other ranks, which take part in each read but get no tensors.
        keep: the script's objects, and from `keep_unlisted` on also the optimizers and schedulers that it has left out.
        lost: after `restore`, what that could not restore, if anything matters.
        private_loss: the loss of DP-SGD, whose state `evaluate=` must not change either.

    Raises:
        InvalidConfig: `keep` has the model or an object without a state, or the model's weights cannot be written.
    """

    def __init__(self, model: nn.Module, keep: Sequence[Any]) -> None:
        averages = plain_averages_in(model).values()
        averaged = {id(each) for average in averages for each in (average.source, *average.children())}
        averaged.update(map(id, parts_of(model)))
        for kept in keep:
            held = [unwrapped(kept) if isinstance(kept, nn.Module) else kept]
            held += kept.values() if isinstance(kept, dict) else ()
            if not averaged.isdisjoint(map(id, held)):
                raise InvalidConfig("p2pfl.join: keep has the model, which comes from the average; remove it there")
            has_state = hasattr(kept, "state_dict") and hasattr(kept, "load_state_dict")
            if not (has_state or isinstance(kept, torch.Generator | np.random.Generator | dict)):
                raise InvalidConfig(
                    f"p2pfl.join: keep has a {type(kept).__name__}; "
                    "it takes objects with state_dict, the Generators of torch and NumPy, and dicts of numbers"
                )
        if any(type(module).__name__ == "FullyShardedDataParallel" for module in model.modules()):
            raise InvalidConfig(
                "p2pfl.join: FullyShardedDataParallel shows only copies of its weights; use fully_shard (FSDP 2)"
            )
        _verify_plain(model)
        size_observers(model)
        self.model = model
        self.is_first_rank = True
        self.private_loss: Any = None
        self.keep = list(keep)
        self._listed = len(keep)
        self._late: list[Any] = []
        self._late_watch: LateWatch | None = None
        self._unstored: list[str] = []
        self.lost: Mistake | None = None
        self._rates = [first_rates(each) for each in keep]
        self._storables = [storable(each, model) for each in keep]
        for kind, each in zip(self._kinds(), self._storables, strict=True):
            _verify_storable(kind, each)
        self._held = HeldWeights(model, self.keep)
        self.changed_after_step: set[str] = set()
        self._shapes: dict[str, tuple[int, ...]] = {}
        self._has_begun = False

    def shapes(self) -> dict[str, tuple[int, ...]]:
        """Return the shape of each tensor by key."""
        shapes = {}
        for key, tensor in self._state().items():
            if nn.parameter.is_lazy(tensor):
                raise InvalidConfig(f"the model's {key} has no shape yet; call the model once before p2pfl.join")
            shapes[key] = tuple(tensor.shape)
        self._shapes = shapes
        return shapes

    def tied(self) -> dict[str, str]:
        """Return the keys that name the same tensor as an earlier key (tied weights), each with the first such key."""
        first_keys: dict[int, str] = {}  # by the identity of the tensor
        tied = {}
        for key, tensor in self._state().items():
            first_key = first_keys.setdefault(id(tensor), key)
            if first_key != key:
                tied[key] = first_key
        return tied

    def parameters_among(self, keys: Collection[str], *, guess: bool) -> list[str]:  # noqa: ARG002 - torch knows
        """Return those of the keys that are parameters. Frozen ones count, since the script may unfreeze them."""
        state = self._state()
        return [key for key in keys if isinstance(state[key], nn.Parameter) and state[key].is_floating_point()]

    def write(self, tensors: Mapping[str, RawTensor]) -> None:
        """Copy these values into the model. Weights in its optimizers' states move along."""
        state = self._state_with(tensors)
        with self._held.following({state[key] for key in tensors}):
            _overwrite([(shards.shard_of(state[key]), _part(state[key], raw)) for key, raw in tensors.items()])

    def add_outer_step(self, average: Mapping[str, RawTensor], start: Mapping[str, RawTensor]) -> bool:
        """See `Weights.add_outer_step`. Weights in the optimizers' states move along."""
        state = self._state_with(start)
        with self._held.outer_step({state[key] for key in start}):
            # Through `data`, torch counts no write, which would pass for a step of training.
            own = {key: shards.shard_of(state[key]).data for key in start}
            changed = list(compress(own, differing([(own[key], _part(state[key], average[key])) for key in own])))
            self.changed_after_step.update(changed)
            _overwrite([(own[key], _part(state[key], start[key])) for key in own if key not in self.changed_after_step])
            for key in own.keys() & self.changed_after_step:
                with torch.inference_mode() if state[key].is_inference() else torch.no_grad():
                    old, new = (_part(state[key], each[key]).to(own[key]) for each in (average, start))
                    own[key].copy_(torch.where(own[key] == 0, own[key], own[key] - old + new))
        return not changed

    def note_result(self) -> None:
        """Give the job's result to the optimizers that hold weights."""
        self._held.take_result()

    def read(self, keys: Collection[str]) -> dict[str, RawTensor]:
        """Return the present values of these tensors, gathered from all shards. Other ranks than the first get none."""
        state = self._state_with(keys)
        tensors = {}
        for key in keys:
            values = shards.whole_at_rank_0(state[key])
            if self.is_first_rank:  # A GPU may lack the room for more than one gathered tensor.
                tensors[key] = values.cpu() if shards.is_sharded(state[key]) else values
        return dict(zip(tensors, map(raw_of, to_cpu(list(tensors.values()))), strict=True))

    def each_whole(self, keys: Sequence[str]) -> Iterator[RawTensor]:
        """Yield these tensors at every rank, each gathered from all shards."""
        state = self._state_with(keys)
        return (raw_of(shards.whole(state[key])) for key in keys)

    @contextmanager
    def watch_round(self, round: int) -> Iterator[None]:
        """Return a context that follows the optimizers that hold weights, and in the first round the observers."""
        self._has_begun = True
        ranges = watching_ranges(self.model) if self.is_first_rank and not round else nullcontext()
        with ranges, self._held.round(warns=self.is_first_rank):
            yield
        if self._late_watch is not None and (late := self._late_watch.lasting()):
            self._late += late
            self._add_to_keep(late)
            self._warn(MADE_LATE.format(names=some([type(each).__name__ for each in late])))

    def keep_also(self, objects: Sequence[Any]) -> None:
        """List what a trainer has made since it joined. It precedes `keep_unlisted`."""
        self._add_to_keep(objects)
        self._listed = len(self.keep)

    def keep_unlisted(self) -> list[Any]:
        """Add the model's other optimizers and schedulers to `keep`, and return them. It precedes `restore`."""
        self._late_watch = LateWatch(self.model, self.keep)
        self._add_to_keep(unlisted(self.model, self.keep))
        return self.keep[self._listed :]

    def _add_to_keep(self, objects: Sequence[Any]) -> None:
        for each in objects:
            try:
                self._storables.append(storable(each, self.model))
            except InvalidConfig:
                self._give_up(each)
            else:
                self.keep.append(each)
                is_late = any(each is late for late in self._late)  # Its rates may have decayed since it was made.
                self._rates.append([] if is_late else first_rates(each))

    def _drop_unstorable(self) -> bool:
        """Take out of `keep` what the script has not listed, and cannot be stored. Return whether there was any."""
        places = [place for place in range(self._listed, len(self.keep)) if not _can_store(self._storables[place])]
        for place in reversed(places):
            self._give_up(self.keep[place])
            del self.keep[place], self._storables[place], self._rates[place]
        return bool(places)

    def _give_up(self, unstorable: Any) -> None:
        self._late_watch = None  # It would find that object again.
        self._unstored.append(type(unstorable).__name__)
        self._warn(NOT_STORED.format(names=self._unstored[-1]))

    def _warn(self, mistake: Mistake) -> None:
        if self.is_first_rank:
            warn(mistake)

    def tensors(self) -> Mapping[str, Tensor]:
        """Return the model's own tensors by key."""
        return self._state()

    def pulling_optimizer(self) -> str | None:
        """See `HeldWeights.pulling_optimizer`."""
        return self._held.pulling_optimizer()

    def marks(self, keys: Collection[str]) -> dict[str, Mark]:
        """Return the marks of this rank's shards of these tensors."""
        state = self._state_with(keys)
        own = [shards.shard_of(state[key]) for key in keys]
        grids = to_cpu(list(map(grid_of, own)))
        return {key: _mark_of(tensor, grid) for key, tensor, grid in zip(keys, own, grids, strict=True)}

    def checksums(self, keys: Collection[str]) -> dict[str, int]:
        """Return the checksums of this rank's shards of these tensors."""
        state = self._state_with(keys)
        return {key: checksum(shards.shard_of(state[key])) for key in keys}

    def metrics(self, evaluate: Evaluate) -> object:
        """Call the user's function with the model in the mode `eval`, and restore modules' and optimizers' modes."""
        modes = [(module, module.training) for module in self.model.modules()]
        of_optimizers = [(each, train_mode_of(each)) for each in optimizers_of(self.model, self.keep)]
        self.model.eval()
        try:
            return evaluate(self.model.given if isinstance(self.model, Modules) else self.model)
        finally:
            for module, was_training in modes:
                module.training = was_training
            for optimizer, mode in of_optimizers:
                set_train_mode(optimizer, mode)

    def kept_state(self, progress: Mapping[str, Any] | None = None) -> Parts:
        """Return the classes and states of the objects in `keep`, and the counters of plain moving averages."""
        try:
            return self._encoded(progress)
        except Exception:
            if not self._drop_unstorable():
                raise
        return self._encoded(progress)

    def _encoded(self, progress: Mapping[str, Any] | None) -> Parts:
        counters = {name: average.counters() for name, average in plain_averages_in(self.model).items()}
        if not (self.keep or progress or counters or self._unstored):
            return []
        model_state = self._state()
        states = shards.with_plain_shards(self._held.as_distances(list(map(state_of, self._storables)), model_state))
        kept = {
            "format": FORMAT,
            "kinds": self._kinds(),
            "states": states,
            "groups": [groups_of(each, model_state) for each in self.keep],
            "rates": self._rates,
            "names": [names_in(each, model_state) for each in self.keep],
            "modes": list(map(train_mode_of, self.keep)),
            "late": [any(each is late for late in self._late) for each in self.keep],
            "lasting": [each.lasting() if isinstance(each, KeptDict) else [] for each in self._storables],
            "listed": self._listed,
            "unstored": self._unstored,
            "dtypes": self._dtypes(),
            "devices": self._devices(),
            "held": sorted(self._held.names),
            "counters": counters,
            "progress": dict(sorted((progress or {}).items())),
        }
        return encode_lazily(kept, "p2pfl.join: the state of what is kept")

    def restore(self, kept_state: bytes) -> dict[str, Any]:
        """Give the objects in `keep` their states from before a restart, and return the loop's progress."""
        kept = decode(kept_state, [each.device for each in self.model.parameters()])
        if OF_RANKS in kept:  # With several ranks, each would have been given only its own state.
            raise other_number_of_ranks(before=len(kept[OF_RANKS]), now=1)
        kept = in_current_format(kept, self._kinds())
        for name, average in plain_averages_in(self.model).items():
            average.restore_counters(kept["counters"].get(name, {}))
        model_state = self._state()
        kept, places = self._placed(kept, model_state)
        restored = [self.keep[place] for place in places]
        warn_of_lost_accountant(self.keep, restored)
        for each, groups in zip(restored, kept["groups"], strict=True):
            restore_groups(each, groups, model_state)
        if not self._has_begun:  # `ScheduleFreeWrapper` stores no mode. Without a state, a switch moves no weight.
            for each, mode in zip(restored, kept["modes"], strict=True):
                set_train_mode(each, mode)
        states = from_distances(shards.with_sharded_tensors(kept["states"], model_state.values()), model_state)
        self._held.names.update(kept["held"])
        copier = Copier(model_state.values())
        has_moved = kept["devices"] not in (None, self._devices())
        with keeping_containers(restored, copier):
            for place, state, lasting in zip(places, states, kept["lasting"], strict=True):
                if isinstance(target := self._storables[place], KeptDict):
                    target.restore(with_types(state, target.state_dict), lasting, copier, has_moved=has_moved)
                # A script that has begun would go on with its iterator, which a loader's state would no longer follow.
                elif not (self._has_begun and is_loader(self.keep[place])):
                    _load(type(self.keep[place]).__name__, target, state)
                    if kept["dtypes"] == self._dtypes():
                        restore_dtypes(target, state)
            correct_rates(restored, kept["rates"])
        return dict(kept["progress"])

    def _placed(self, kept: dict[str, Any], model_state: Mapping[str, Tensor]) -> tuple[dict[str, Any], list[int]]:
        """Return a stored state without the unlisted objects that are gone, and the others' places. Set `lost`."""
        present = [Label(type(each).__name__, names_in(each, model_state)) for each in self.keep]
        stored = list(map(Label, kept["kinds"], kept["names"], strict=False))
        of_listed = places_in_keep(stored[: kept["listed"]], present)
        places = [*of_listed, *places_of_unlisted(stored[kept["listed"] :], present, taken=of_listed)]
        # One that was there from the start is gone only if the script has been changed.
        missed = [
            kind
            for kind, is_late, at in zip(kept["kinds"], kept["late"], places, strict=True)
            if is_late and at is None
        ]
        self.lost = None
        if not self._has_begun and (missed or kept["unstored"]):
            self.lost = (
                MADE_LATE.format(names=some(missed)) if missed else NOT_STORED.format(names=some(kept["unstored"]))
            )
        are_here = [place is not None for place in places]
        left = {key: list(compress(kept[key], are_here)) for key in OF_EACH_OBJECT}
        return kept | left, [place for place in places if place is not None]

    def _dtypes(self) -> list[str]:
        return sorted({str(each.dtype) for each in self.model.parameters()})

    def _devices(self) -> list[str]:
        return sorted({each.device.type for each in self.model.parameters()})

    def _kinds(self) -> list[str]:
        return [type(each).__name__ for each in self.keep]

    def _state_with(self, keys: Collection[str]) -> dict[str, Tensor]:
        state = self._state()
        safetensors_file.verify_has_values(state)
        if lost := [key for key in keys if key not in state]:
            raise InvalidConfig(
                f"p2pfl.join: the model has lost its tensor {lost[0]} since it joined; prune, reparametrize or add "
                "adapters before p2pfl.join, or after the training"
            )
        if resized := [key for key in keys if key in self._shapes and state[key].shape != self._shapes[key]]:
            raise InvalidConfig(
                f"p2pfl.join: the model's {resized[0]} has changed its shape since it joined; if the first pass sets "
                "that, call the model once, on data that all may see, before p2pfl.join and p2pfl.save_model"
            )
        return state

    def _state(self) -> dict[str, Tensor]:
        """Return the model's tensors under all their keys. They are not cached, since `model.to` replaces buffers."""
        return plain_state(unwrapped(self.model))


def save_module(model: nn.Module, path: str | Path) -> None:
    """Do `p2pfl.save_model` for a torch module, which may be sharded."""
    model = unwrapped(model)
    _verify_plain(model)
    size_observers(model)
    if not any(map(shards.is_sharded, model.state_dict(keep_vars=True).values())):
        save_model(model, path)
        return
    whole = shards.gathered(model)
    kinds = json.dumps(kinds_of(model))
    try:
        if torch.distributed.get_rank() == 0:
            safetensors_file.save_model(Path(path), whole, {KINDS: kinds}, every_name=True)
    finally:
        torch.distributed.barrier()  # The other ranks may read the file next.


def other_number_of_ranks(before: int, now: int) -> InvalidConfig:
    """Return the error for a restart with another number of ranks, if each rank had a kept state of its own."""
    return InvalidConfig(
        f"p2pfl.join: keep has another state for each of the {before} ranks before the restart, and now there are "
        f"{now}; start {before} again"
    )


def _load(kind: str, target: Any, state: Any) -> None:
    try:
        with warnings.catch_warnings():  # `restore_dtypes` undoes that cast.
            warnings.filterwarnings("ignore", "Optimizer.load_state_dict currently casts", FutureWarning)
            load_into(target, state)
    except ValueError as error:
        raise InvalidConfig(
            f"p2pfl.join: {kind} in keep refuses its state from before the restart: {error}; make it as it was then"
        ) from error


def _verify_plain(model: nn.Module) -> None:
    for key, tensor in plain_state(unwrapped(model)).items():
        if is_wrapper(shard := shards.shard_of(tensor) if shards.is_sharded(tensor) else tensor):
            raise InvalidConfig(
                f"the model's {key} is a trained or sharded {type(shard).__name__}, whose values cannot be averaged; "
                "quantize only weights that are frozen and not sharded, and train adapters beside them"
            )


def _verify_storable(kind: str, kept: Any) -> None:
    """Refuse a state that cannot be stored now, and not after a round's work."""
    try:
        encode_lazily(shards.with_plain_shards(state_of(kept)), f"p2pfl.join: in keep, the {kind}")
    except InvalidConfig:
        raise
    except Exception:  # noqa: BLE001 - a lazy module, for example, has a state only after its first step
        return


def _can_store(kept: Any) -> bool:
    try:
        encode_lazily(shards.with_plain_shards(state_of(kept)), "its state")
    except Exception:  # noqa: BLE001 - the script's code, which it has never asked p2pfl to call
        return False
    return True


def _part(tensor: Tensor, raw: RawTensor) -> Tensor:
    return shards.part_for(tensor, tensor_of(raw))


def _overwrite(pairs: Sequence[tuple[Tensor, Tensor]]) -> None:
    # An EMA may have made its tensors in inference mode, outside of which they cannot be written.
    with torch.inference_mode():
        overwrite([pair for pair in pairs if pair[0].is_inference()])
    with torch.no_grad():
        overwrite([pair for pair in pairs if not pair[0].is_inference()])


def _mark_of(tensor: Tensor, grid: Tensor) -> Mark:
    writes = None if tensor.is_inference() else tensor._version  # Tensors from `inference_mode` have no counter.
    return Mark(zlib.crc32(raw_of(widened(grid)).data.data), (tensor.data_ptr(), writes))

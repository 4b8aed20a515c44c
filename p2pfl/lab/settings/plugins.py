"""Loads a user's own classes into a simulation, and checks what their methods return.

A *scenario* is the settings of a simulation. In place of a built-in name, it can name a class as FILE.py:CLASS, such as
`attackers.attack = "mine.py:Flip"`. `load_own` makes an object of that class.

The simulator calls such an object only through an adapter, whose name begins with `Own`, for "the user's own". The
adapter has the same interface, hands out read-only arrays, and checks the results. It makes each call inside `called`,
which turns an exception into one line, and refuses a method that changes its object.

Topologies have their adapter in `own_topology.py`. An `Algorithm` needs none: the engine checks all algorithms alike.
"""

import re
from collections.abc import Mapping, Sequence
from operator import attrgetter
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.options import options_for
from p2pfl.lab.attacks import ATTACKS, Attack, Scene
from p2pfl.lab.dense.sampling import Shares
from p2pfl.lab.settings.contracts import Partition
from p2pfl.lab.settings.named_files import CLASSES
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.theory.compress import Compressor
from p2pfl.lab.theory.robust import Pool, Rule, Weights
from p2pfl.learning.loading.class_files import ClassFile, is_own
from p2pfl.learning.nested import tensors
from p2pfl.learning.task import Data, Examples
from p2pfl.learning.trainers.call_checks import called

Floats = NDArray[np.floating[Any]]


def load_own(scenario: Scenario, key: str, kind: type, more: Mapping[str, object] | None = None) -> Any:
    """Make an object of the class that a scenario names.

    Args:
        scenario: the scenario.
        key: the setting that holds FILE.py:CLASS, such as "attackers.attack". `CLASSES` maps it to the setting with the
            class's options, here "attackers.options".
        kind: what the class must be a subclass of.
        more: values that the simulator offers, such as the shapes of the model. A dataclass gets those for which it
            has a field.

    Raises:
        InvalidConfig: there is no such class, or it has other options.
    """
    kind_in_words = re.sub(r"(?<=.)(?=[A-Z])", " ", kind.__name__).lower()  # for errors: "rate schedule"
    file = ClassFile.read(attrgetter(key)(scenario), Path(), kind_in_words)
    user_class = file.load(kind, f"p2pfl.lab.{kind.__name__}", kind_in_words)
    user_class.name = user_class.__name__

    fields = getattr(user_class, "__dataclass_fields__", {})
    offered = {field: value for field, value in (more or {}).items() if field in fields}
    options_key = CLASSES[key]
    options = options_for(user_class, attrgetter(options_key)(scenario), options_key, other=offered)
    return file.make(user_class, kind_in_words, **offered, **options)


def attack_of(scenario: Scenario) -> Attack | None:
    """Return the attack of a scenario; None if nobody attacks."""
    terms = scenario.attackers
    if not terms.among(scenario.peers):
        return None
    if is_own(terms.attack):
        return OwnAttack(load_own(scenario, "attackers.attack", Attack))
    return ATTACKS[terms.attack]


class OwnCompressor(Compressor):
    """A user's compressor."""

    def __init__(self, wrapped: Compressor) -> None:
        self._wrapped = wrapped

    def size(self, values: int) -> int:
        """Return the size in bytes; see `Compressor`."""
        with called(self._wrapped, "size"):
            size = self._wrapped.size(values)
        if not isinstance(size, int | np.integer) or size < 0:
            raise InvalidConfig(
                f"{type(self._wrapped).__name__}.size returned {size!r}; return a whole number of bytes"
            )
        return int(size)

    def received(self, rows: NDArray[np.float32], random: np.random.Generator) -> NDArray[np.float32]:
        """Return what receivers decode; see `Compressor`."""
        with called(self._wrapped, "received"):
            made = self._wrapped.received(_read_only(rows), random)
        return _verified(self._wrapped, "received", made, rows).astype(np.float32)


class OwnRule(Rule):
    """A user's robust rule, which combines a peer's vector with those that it received, some of which may be lies."""

    def __init__(self, wrapped: Rule) -> None:
        self._wrapped = wrapped

    def aggregate(self, own: Floats, received: Floats, weights: Weights) -> Floats:
        """Return the combined vector of each of m peers, [m, P].

        Args:
            own: each peer's own vector, [m, P].
            received: the k vectors that each peer has received, [m, k, P].
            weights: their weights, [m, k].
        """
        # The engine also lists the peer's own vector among the received ones, with the weight 0.
        has_weight = weights != 0  # [m, k]
        combined = own.copy()
        counts = has_weight.sum(1)
        # The user's rule gets only vectors with a weight. Peers with equally many of these fit into one array, and so
        # into one call.
        for count in np.unique(counts[counts > 0]):
            peers = counts == count  # bool [m]
            entries = has_weight & peers[:, None]  # bool [m, k]
            own_vectors = own[peers]
            others = received[entries].reshape(-1, count, own.shape[1])
            their_weights = weights[entries].reshape(-1, count)
            with called(self._wrapped, "aggregate"):
                made = self._wrapped.aggregate(_read_only(own_vectors), _read_only(others), _read_only(their_weights))
            combined[peers] = _verified(self._wrapped, "aggregate", made, own_vectors, others)
        return combined

    def verify(self, count: int) -> None:
        """Check the number of vectors; see `Rule`."""
        with called(self._wrapped, "verify"):
            self._wrapped.verify(count)


class OwnPool(OwnRule, Pool):
    """A user's robust rule that treats the peer's own vector like all others."""

    _wrapped: Pool

    def pool(self, vectors: Floats, weights: Weights) -> Floats:
        """Combine k vectors into one: [..., k, P] gives [..., P]."""
        with called(self._wrapped, "pool"):
            made = self._wrapped.pool(_read_only(vectors), _read_only(weights))
        return _verified(self._wrapped, "pool", made, vectors[..., 0, :], vectors)


class OwnAttack(Attack):
    """A user's attack."""

    def __init__(self, wrapped: Attack) -> None:
        self._wrapped = wrapped
        self.name = wrapped.name
        self.strength = wrapped.strength
        self.alone = wrapped.alone

    @property
    def lies(self) -> bool:
        """Whether attackers send something else than what they have trained."""
        return self._wrapped.lies

    @property
    def poisons(self) -> bool:
        """Whether attackers train on something else than their own data."""
        return self._wrapped.poisons

    def lie(self, scene: Scene, strength: float, random: np.random.Generator) -> Floats:
        """Return what attackers send; see `Attack`."""
        arrays = {name: _read_only(value) for name, value in vars(scene).items() if isinstance(value, np.ndarray)}
        read_only_scene = Scene(**(vars(scene) | arrays))
        with called(self._wrapped, "lie"):
            made = self._wrapped.lie(read_only_scene, strength, random)
        return _verified(self._wrapped, "lie", made, scene.own, scene.honest)

    def poison(self, examples: Examples, classes: int, random: np.random.Generator) -> Examples:
        """Return what an attacker trains on; see `Attack`."""
        with called(self._wrapped, "poison"):
            made = self._wrapped.poison(examples, classes, random)
        name = f"{type(self._wrapped).__name__}.poison"
        given = _forms_of_inputs(examples)
        if not isinstance(made, Examples) or _forms_of_inputs(made) != given:
            raise InvalidConfig(f"{name} must return Examples with inputs of shape {given}")
        are_finite = all(bool(tensor.isfinite().all()) for tensor in tensors(made.inputs))
        if made.targets.dtype != examples.targets.dtype or not are_finite:
            raise InvalidConfig(f"{name} must return finite inputs, and targets of type {examples.targets.dtype}")
        return made


def _forms_of_inputs(examples: Examples) -> str:
    return " and ".join(f"{list(tensor.shape)}, {tensor.dtype}" for tensor in tensors(examples.inputs))


def _read_only(array: NDArray[Any]) -> NDArray[Any]:
    """Return a view that users' methods cannot write to, because others use the same numbers."""
    view = array.view()
    view.flags.writeable = False
    return view


def _verified(owner: object, method: str, made: object, like: Floats, *other_inputs: Floats) -> Floats:
    """Check the result of a user's method, and return it.

    Args:
        owner: the user's object. Its class is named in errors.
        method: the method's name.
        made: what the method returned.
        like: an input whose shape the result must have. The result is converted to its type.
        other_inputs: the method's further inputs.

    Raises:
        InvalidConfig: the result has another shape, or has nan although all inputs are finite.
    """
    name = f"{type(owner).__name__}.{method}"
    if not isinstance(made, np.ndarray) or made.shape != like.shape:
        actual = f"shape {list(made.shape)}" if isinstance(made, np.ndarray) else type(made).__name__
        raise InvalidConfig(f"{name} returned {actual}; return an array of shape {list(like.shape)}")
    if np.isnan(made).any() and all(np.isfinite(each).all() for each in (like, *other_inputs)):
        raise InvalidConfig(f"{name} returned nan for finite numbers; look for a division by 0")
    return made.astype(like.dtype, copy=False)


def shares_of(partition: Partition, data: Data, peers: int, seed: int) -> Shares:
    """Return which training examples each peer gets, by a user's partition.

    Raises:
        InvalidConfig: the partition does not return an array of valid indices for each peer.
    """
    random = np.random.Generator(np.random.PCG64(seed))
    with called(partition, "divide"):
        parts = partition.divide(data, peers, random)
    name = f"{type(partition).__name__}.divide"
    count = len(data.train)
    if not isinstance(parts, Sequence | np.ndarray) or len(parts) != peers:
        raise InvalidConfig(f"{name} must return a list of {peers} arrays, one for each peer")
    arrays = [np.asarray(part) for part in parts]
    for peer, part in enumerate(arrays):
        is_list_of_integers = part.ndim == 1 and part.size > 0 and part.dtype.kind in "iu"
        if not is_list_of_integers or part.min() < 0 or part.max() >= count:
            raise InvalidConfig(
                f"{name}: the examples of peer {peer} must be at least one whole number from 0 to {count - 1}, in an "
                f"array of one dimension, not of shape {list(part.shape)} and type {part.dtype}"
            )
    return Shares.of([part.astype(np.int64) for part in arrays])

"""Gives a member's script the same random numbers at each start, until it connects to its peer.

So a split without a seed survives a restart, and the next job. Otherwise training rows would become validation rows.

Invariant: no round or evaluation draws from that seed, or a restart would repeat its batches and its noise.
No two sums of the script's own numbers have one seed; `seed_variable` sees to that.
"""

import hashlib
import os
import random
import sys
from collections.abc import Callable
from functools import wraps
from types import ModuleType
from typing import Any

from p2pfl.script.after_import import AfterImport

SEED = "P2PFL_SEED"
"""The environment variable in which `p2pfl run` gives the seed to its script. No further process inherits it."""


class _Generator:
    """The global generator of `random` or `numpy.random`. Neither tells its seed, so this notes who sets it."""

    def __init__(self, module: Any, getter: str, setter: str) -> None:
        self._seed: Callable[..., None] = module.seed
        self._before_script: list[int] = []
        """The state with our seed that the script's own has replaced; empty while it has set none."""
        get_state, set_state = getattr(module, getter), getattr(module, setter)

        def words() -> list[int]:
            return list(get_state()[1])  # Both have the state of the Mersenne Twister there.

        @wraps(self._seed)
        def seed(*arguments: Any, **options: Any) -> None:
            self._before_script = self._before_script or words()
            self._seed(*arguments, **options)

        @wraps(set_state)
        def set_and_compare(state: Any) -> None:
            set_state(state)
            if self._before_script == words():  # A library has seeded it only for a while.
                self._before_script = []

        for name, function in (("seed", seed), (setter, set_and_compare)):
            function.__module__, function.__qualname__ = module.__name__, name  # for pickle, as in `worker_init_fn`
            setattr(module, name, function)

    def refresh(self) -> None:
        if not self._before_script:
            self._seed()


_refreshers: list[Callable[[], None]] = []
_finders: list[AfterImport] = []


def seed_script() -> None:
    """Seed the generators of Python, NumPy and PyTorch, if `p2pfl run` has given this process a seed."""
    if not (seed := os.environ.pop(SEED, "")):
        return
    import rich.style  # noqa: F401, PLC0415 - many libraries import it, and it then draws a number

    def seed_of(name: str) -> bytes:
        """Drawn weights can show a generator's seed, but none shows another's."""
        return hashlib.sha256(f"{name} {seed}".encode()).digest()

    def seed_numpy(module: ModuleType) -> None:
        module.seed(list(seed_of("numpy")))
        _refreshers.append(_Generator(module, "get_state", "set_state").refresh)

    def seed_torch(torch: ModuleType) -> None:
        def refresh() -> None:
            # A script may have drawn its own seed from ours. Opacus takes its noise from this generator.
            if torch.initial_seed() == own or "opacus" in sys.modules:
                torch.seed()

        torch.manual_seed(own := int.from_bytes(seed_of("torch")[:7]))
        _refreshers.append(refresh)

    random.seed(seed_of("python"))
    _refreshers.append(_Generator(random, "getstate", "setstate").refresh)
    for name, action in (("numpy.random", seed_numpy), ("torch", seed_torch)):
        if name in sys.modules:
            action(sys.modules[name])
        else:
            _finders.append(AfterImport(name, action))
    sys.meta_path[:0] = _finders


def refresh_generators() -> None:
    """Give fresh entropy to each generator that still follows the seed of `seed_script`. Later calls do nothing."""
    if _finders:
        sys.meta_path[:] = [each for each in sys.meta_path if each not in _finders]
        _finders.clear()
    while _refreshers:
        _refreshers.pop()()

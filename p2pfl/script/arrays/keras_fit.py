"""A Keras script calls `fit` once a round, and Keras takes each call for a whole training. This file bridges that."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from p2pfl.core.annotations import signature_of
from p2pfl.core.errors import InvalidConfig

_PLATEAU_STATE = ("best", "wait", "cooldown_counter")
"""What `ReduceLROnPlateau` resets when a `fit` begins. With one epoch in each, its rate would never fall."""


class KerasFit:
    """Stands in for a model's `fit` during rounds: it refuses `use_ema`, and lets `ReduceLROnPlateau` count on."""

    def __init__(self) -> None:
        self._plateaus: dict[tuple[int, str], dict[str, Any]] = {}
        """By position and monitored metric, because a script may make new callbacks for each `fit`."""

    @contextmanager
    def round(self, model: Any) -> Iterator[None]:
        """Take the calls of `model.fit` in this context. Keras has no other way to see their callbacks."""
        original = model.fit
        is_of_instance = "fit" in vars(model)

        def fit(*arguments: Any, **options: Any) -> Any:
            _verify_optimizer(getattr(model, "optimizer", None))
            call = signature_of(original).bind(*arguments, **options)
            named = call.arguments if "callbacks" in call.arguments else options
            if named.get("callbacks"):
                named["callbacks"] = self._counting_on(named["callbacks"])
            return original(*arguments, **options) if named is options else original(*call.args, **call.kwargs)

        vars(model)["fit"] = fit
        try:
            yield
        finally:
            del vars(model)["fit"]
            if is_of_instance:
                vars(model)["fit"] = original

    def _counting_on(self, callbacks: Any) -> Any:
        """Return the callbacks, and behind them one that undoes the reset of each `ReduceLROnPlateau`."""
        keras = sys.modules["keras"]
        listed = keras.tree.flatten(callbacks)
        plateaus = [each for each in listed if isinstance(each, keras.callbacks.ReduceLROnPlateau)]
        if not plateaus:
            return callbacks

        def restore(_: Any) -> None:
            for index, plateau in enumerate(plateaus):
                vars(plateau).update(self._plateaus.get((index, plateau.monitor), {}))

        def store(_: Any) -> None:
            for index, plateau in enumerate(plateaus):
                self._plateaus[index, plateau.monitor] = {name: getattr(plateau, name) for name in _PLATEAU_STATE}

        return [*listed, keras.callbacks.LambdaCallback(on_train_begin=restore, on_train_end=store)]


def _verify_optimizer(optimizer: Any) -> None:
    if getattr(optimizer, "use_ema", False):
        raise InvalidConfig(
            "p2pfl.join: with use_ema=True, each fit ends by writing the optimizer's own copy over the weights, which "
            "undoes the averaging; compile the model without use_ema"
        )
    if hasattr(optimizer, "inner_optimizer"):  # mixed precision
        _verify_optimizer(optimizer.inner_optimizer)
    for part in getattr(optimizer, "optimizers", ()):
        _verify_optimizer(part)

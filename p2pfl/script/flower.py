"""`p2pfl.join_flower`: a `ClientApp` of Flower as a member. It is a script that calls the app in each round."""

from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any

from p2pfl.learning.flower_app import PARTITION_ID, Arrays, FlowerApp
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.script.frameworks import weights_of
from p2pfl.script.joined import join
from p2pfl.script.model.weights import DefaultEvaluate
from p2pfl.script.role import Role, own_role

_EMPTY: Mapping[str, Any] = MappingProxyType({})


def join_flower(
    folder: str | Path | None,
    app: Any,
    model: Any,
    *,
    run_config: Mapping[str, Any] = _EMPTY,
    node_config: Mapping[str, Any] = _EMPTY,
    train_config: Mapping[str, Any] = _EMPTY,
    evaluate_config: Mapping[str, Any] = _EMPTY,
    **options: Any,
) -> Any:
    """Take part in a federation with a `ClientApp` of Flower, and return the model with the last average.

    The app gets the messages of Flower's FedAvg, with the records `arrays` and `config`. Its `context.state` survives
    a restart.

    Args:
        folder: the member's folder, with a charter that all have signed. None under `p2pfl run`.
        app: a `ClientApp` with `@app.train()`, and perhaps `@app.evaluate()`.
        model: the model that the app trains, in any form that `p2pfl.join` takes. It gives the arrays their keys.
        run_config: the app's `context.run_config`.
        node_config: its `context.node_config`. Unless it sets them, `partition-id` and `num-partitions` are each
            copy's own in a trial. Elsewhere they are 0 and 1, so that a member trains on all its data.
        train_config: what the record `config` has for training, beside `server-round`.
        evaluate_config: the same for evaluating.
        options: `examples`, `job`, `same`, `better` and `compare_code`, as for `p2pfl.join`.

    Raises:
        InvalidConfig: the folder, the charter, the model or the app's reply does not fit.
        RoundFailed: the peer has ended before the last round.
    """
    role = own_role()
    flower = FlowerApp(app, run_config, {**_partition_of(role), **node_config})

    def evaluate(average: Any) -> dict[str, float]:
        return flower.evaluate(_arrays_of(average), evaluate_config)

    with join(
        folder, model, keep=[flower], evaluate=DefaultEvaluate(evaluate, runs_always=True), **options
    ) as federation:
        for round in federation:
            trained, loss = flower.train(_arrays_of(federation.model), round, train_config)
            if role is not None and flower.node_config.is_partition_read:
                role.tell("app_partitioned", by="script" if PARTITION_ID in node_config else "trial")
            federation.model = _with_arrays(federation.model, trained)
            if loss is not None:
                federation.report(loss)
    return federation.model


def _partition_of(role: Role | None) -> dict[str, int]:
    if role is None or role.site or role.mode == "centralized":
        return {PARTITION_ID: 0, "num-partitions": 1}
    return {PARTITION_ID: role.index, "num-partitions": role.peers}


def _arrays_of(model: Any) -> Arrays:
    weights = weights_of(model, keep=())
    return {key: values.numbers() for key, values in weights.read(weights.shapes()).items()}


def _with_arrays(model: Any, arrays: Arrays) -> Any:
    weights = weights_of(model, keep=())
    weights.write({key: RawTensor.of(array) for key, array in arrays.items()})
    return weights.model

"""Calls a `ClientApp` of Flower with the messages that its strategy FedAvg would send. Written for `flwr` 1.42."""

import base64
import sys
import time
from collections.abc import Mapping
from importlib import import_module
from numbers import Real
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig

Arrays = Mapping[str, NDArray[Any]]
"""A model's arrays by key, in the order of its `state_dict` or its `get_weights`."""
PARTITION_ID = "partition-id"


def is_client_app(value: object) -> bool:
    """Return whether a value is a `ClientApp` of Flower."""
    module = sys.modules.get("flwr.clientapp.client_app")  # If it is not imported, no app can exist.
    return isinstance(value, getattr(module, "ClientApp", ()))


class _NodeConfig(dict[str, Any]):
    """Notes whether the app asks for its partition."""

    is_partition_read = False

    def __getitem__(self, key: str) -> Any:
        self.is_partition_read |= key == PARTITION_ID
        return super().__getitem__(key)

    def get(self, key: str, default: Any = None) -> Any:
        self.is_partition_read |= key == PARTITION_ID
        return super().get(key, default)


class FlowerApp:
    """An app with its context.

    Args:
        app: a `ClientApp` with `@app.train()`, and perhaps `@app.evaluate()`.
        run_config, node_config: what the app finds in its context. Tables in them get keys with dots, as in Flower.

    Raises:
        InvalidConfig: the app has no function to train.
    """

    def __init__(self, app: Any, run_config: Mapping[str, Any], node_config: Mapping[str, Any]) -> None:
        if not is_client_app(app) or "train.default" not in app._registered_funcs:
            raise InvalidConfig(
                "the Flower app has no function with @app.train(); add one, or give its NumPyClient to p2pfl.FlowerTask"
            )
        self._app = app
        self._flwr = flwr = import_module("flwr.app")
        self.node_config = _NodeConfig(_flat(node_config))
        self._context = flwr.Context(
            run_id=1, node_id=1, node_config=self.node_config, state=flwr.RecordDict(), run_config=_flat(run_config)
        )
        self._server_round = 0
        """The round that was last trained, counted from 1 as in Flower. An evaluation is sent with this number too."""

    def train(self, arrays: Arrays, round: int, config: Mapping[str, Any]) -> tuple[Arrays, float | None]:
        """Let the app train in a round, counted from 0. Return its arrays, and its `train_loss` or `loss` if any.

        Raises:
            InvalidConfig: the app replies with an error, or with other arrays than it got.
        """
        self._server_round = round + 1
        reply = self._reply("train", arrays, config)
        records = list(reply.array_records.values())
        if len(records) != 1:
            raise InvalidConfig(f"the Flower app replied with {len(records)} ArrayRecords; reply with the model alone")
        trained = {key: array.numpy() for key, array in records[0].items()}
        metrics = _numbers_in(reply)
        return _like(arrays, trained), metrics.get("train_loss", metrics.get("loss"))

    def evaluate(self, arrays: Arrays, config: Mapping[str, Any]) -> dict[str, float]:
        """Return the app's numbers, with `eval_loss` as `loss` and `num-examples` as `examples`, if it evaluates."""
        if "evaluate.default" not in self._app._registered_funcs:
            return {}
        metrics = _numbers_in(self._reply("evaluate", arrays, config))
        if "num-examples" in metrics:
            metrics["examples"] = metrics.pop("num-examples")
        if "loss" not in metrics and "eval_loss" in metrics:
            metrics["loss"] = metrics.pop("eval_loss")
        return metrics

    def state_dict(self) -> dict[str, Any]:
        """Return `context.state` in Flower's own encoding, as text, and the last round."""
        encoded = import_module("flwr.common.serde").recorddict_to_proto(self._context.state).SerializeToString()
        return {"state": base64.b64encode(encoded).decode(), "server_round": self._server_round}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Take back what `state_dict` returned."""
        message = import_module("flwr.proto.recorddict_pb2").RecordDict.FromString(base64.b64decode(state["state"]))
        self._context.state = import_module("flwr.common.serde").recorddict_from_proto(message)
        self._server_round = state["server_round"]

    def _reply(self, message_type: str, arrays: Arrays, config: Mapping[str, Any]) -> Any:
        """Call the app, and return the `RecordDict` of its reply."""
        flwr = self._flwr
        content = flwr.RecordDict()
        content["arrays"] = flwr.ArrayRecord({key: flwr.Array(array) for key, array in arrays.items()})
        content["config"] = flwr.ConfigRecord({**config, "server-round": self._server_round})
        # Without metadata, Flower would ask its runtime for the sender.
        metadata = flwr.Metadata(
            run_id=self._context.run_id,
            message_id=f"{message_type}-{self._server_round}",
            src_node_id=0,
            dst_node_id=self._context.node_id,
            reply_to_message_id="",
            group_id=str(self._server_round),
            created_at=time.time(),
            ttl=flwr.DEFAULT_TTL,
            message_type=message_type,
        )
        reply = self._app(flwr.Message(content=content, metadata=metadata), self._context)
        if reply.has_error():
            raise InvalidConfig(f"the Flower app could not {message_type}: {reply.error.reason}; correct the app")
        return reply.content


def _flat(config: Mapping[str, Any]) -> dict[str, Any]:
    flat: dict[str, Any] = {}
    for key, value in config.items():
        if isinstance(value, Mapping):
            flat |= {f"{key}.{inner_key}": inner for inner_key, inner in _flat(value).items()}
        else:
            flat[key] = value
    return flat


def _numbers_in(reply: Any) -> dict[str, float]:
    metrics = {name: value for record in reply.metric_records.values() for name, value in record.items()}
    return {name: float(value) for name, value in metrics.items() if isinstance(value, Real)}


def _like(given: Arrays, trained: Arrays) -> Arrays:
    """Return an app's arrays under the keys and in the shapes of those that it was given."""
    is_from_list = list(trained) == [str(number) for number in range(len(given))]
    if is_from_list and trained.keys() != given.keys():
        trained = dict(zip(given, trained.values(), strict=True))
    if unmatched := trained.keys() ^ given.keys():
        raise InvalidConfig(
            f"only one of the model and the Flower app's reply has {min(unmatched)}; reply with all arrays that it got"
        )
    for key, array in given.items():
        is_one_number = trained[key].size == array.size == 1
        if trained[key].shape != array.shape and not is_one_number:
            raise InvalidConfig(
                f"the Flower app replied with the shape {list(trained[key].shape)} for {key} {list(array.shape)}; "
                "give p2pfl the model that the app trains"
            )
    return {key: np.reshape(trained[key], array.shape) for key, array in given.items()}

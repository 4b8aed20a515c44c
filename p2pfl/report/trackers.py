"""Sends training curves, such as the loss by round, to a *tracker*: TensorBoard, MLflow, or Weights & Biases.

Each peer writes a *trace*, a file of events. `Curves` reads these files and hands the numbers to a `CurveLogger` for
each member. So it works while peers run and for any earlier run, and no fault of a tracker reaches a peer. To support
another tracker, add a subclass of `CurveLogger` to `LOGGERS`.
"""

import math
import os
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from types import MappingProxyType, TracebackType
from typing import Any, Self

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.trace import Entry, Evaluated, Event, RoundEnded, SharedEvaluated
from p2pfl.node.disk.home import CONFIG_FILE, open_home
from p2pfl.node.disk.run_files import PEERS_FOLDER
from p2pfl.node.disk.tracefile import TRACE_FILE, TraceReader

_REPLACEMENTS = {"@": "_at_", "_": ""}
"""A character that a tracker forbids becomes "_", unless it is listed here. wandb forbids a leading "_" itself."""
_MAX_NAME = 240
"""MLflow allows 250 characters, and `_Names` may append a number."""


class CurveLogger(ABC):
    """Takes the curves of one member."""

    @abstractmethod
    def log(self, values: Mapping[str, float], rounds: int, at: float) -> None:
        """Add a point to each curve.

        Args:
            values: finite numbers, by the curve's name.
            rounds: the number of completed rounds.
            at: when it was measured, in seconds since 1970.
        """

    @abstractmethod
    def close(self) -> None:
        """Write what is left."""

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:  # fmt: skip
        self.close()


class _Names(dict[str, str]):
    """The names of curves as a tracker allows them. Different curves keep different names.

    Args:
        forbidden: a pattern for the characters that it does not allow.
    """

    def __init__(self, forbidden: str) -> None:
        super().__init__()
        self._forbidden = re.compile(forbidden)

    def __missing__(self, name: str) -> str:
        """Choose the tracker's name for a curve when it is first asked for."""
        plain = self._forbidden.sub(lambda match: _REPLACEMENTS.get(match[0], "_"), name)
        # MLflow takes names for paths, so no part may be empty or begin with a dot.
        parts = [part.lstrip(".") for part in plain.split("/")]
        plain = "/".join(part for part in parts if part)[:_MAX_NAME] or "metric"
        taken = set(self.values())
        chosen = plain
        number = 1
        while chosen in taken:
            number += 1
            chosen = f"{plain}_{number}"
        self[name] = chosen
        return chosen


class TensorBoardLogger(CurveLogger):
    """Writes event files. Show them with `tensorboard --logdir FOLDER`."""

    def __init__(self, folder: Path, member: str) -> None:
        self._writer = event_writer()(str(folder / member))
        self._names = _Names(r"[^\w\-./]")

    def log(self, values: Mapping[str, float], rounds: int, at: float) -> None:
        """See `CurveLogger.log`."""
        for name, value in values.items():
            self._writer.add_scalar(self._names[name], value, rounds, walltime=at)

    def close(self) -> None:
        """See `CurveLogger.close`."""
        self._writer.close()


class MlflowLogger(CurveLogger):
    """Writes a database, in which each member is a run. Show it with `mlflow ui --backend-store-uri sqlite:///FILE`."""

    def __init__(self, folder: Path, member: str) -> None:
        os.environ["MLFLOW_DISABLE_TELEMETRY"] = "true"  # read when mlflow is imported
        try:
            import alembic  # noqa: F401, PLC0415 - an extra; it creates the tables
            from mlflow.entities import Metric  # noqa: PLC0415 - an extra
            from mlflow.tracking import MlflowClient  # noqa: PLC0415 - an extra
        except ImportError as error:
            raise _missing("mlflow") from error
        self._metric = Metric
        self._names = _Names(r"[^\w\- ./]")
        folder.mkdir(parents=True, exist_ok=True)
        self._client = MlflowClient(f"sqlite:///{(folder / 'mlflow.db').absolute()}")
        existing = self._client.get_experiment_by_name("p2pfl")
        place = (folder / "artifacts").absolute().as_uri()
        experiment = self._client.create_experiment("p2pfl", place) if existing is None else existing.experiment_id
        self._run = self._client.create_run(experiment, run_name=member).info.run_id

    def log(self, values: Mapping[str, float], rounds: int, at: float) -> None:
        """See `CurveLogger.log`."""
        points = [self._metric(self._names[name], value, round(1000 * at), rounds) for name, value in values.items()]
        self._client.log_batch(self._run, points)

    def close(self) -> None:
        """See `CurveLogger.close`."""
        self._client.set_terminated(self._run)


class WandbLogger(CurveLogger):
    """Writes a run of Weights & Biases that stays on this machine until `wandb sync FOLDER` uploads it.

    Nothing about the machine, the program or its source goes into it.
    """

    def __init__(self, folder: Path, member: str) -> None:
        try:
            import wandb  # noqa: PLC0415 - an extra
        except ImportError as error:
            raise _missing("wandb") from error
        folder.mkdir(parents=True, exist_ok=True)
        settings = wandb.Settings(
            mode="offline", console="off", silent=True, disable_git=True, disable_code=True, save_code=False,
            x_disable_meta=True, x_disable_stats=True, x_disable_machine_info=True, x_save_requirements=False,
        )  # fmt: skip
        self._run: Any = wandb.init(
            project="p2pfl", name=member, dir=str(folder), settings=settings, reinit="create_new"
        )
        # The x axis is a metric: wandb's built-in step may not decrease, and a restarted peer may repeat a round.
        self._run.define_metric("*", step_metric="rounds")
        self._names = _Names(r"^_|[^\w\- /]")  # wandb nests names at a dot, and reserves a leading underscore

    def log(self, values: Mapping[str, float], rounds: int, at: float) -> None:
        """See `CurveLogger.log`."""
        named = {self._names[name]: value for name, value in values.items()}
        self._run.log({**named, "rounds": rounds, "_timestamp": at})

    def close(self) -> None:
        """See `CurveLogger.close`."""
        self._run.finish()


LOGGERS: Mapping[str, Callable[[Path, str], CurveLogger]] = MappingProxyType({
    "tensorboard": TensorBoardLogger, "mlflow": MlflowLogger, "wandb": WandbLogger,
})  # fmt: skip
"""The loggers by name, each made from the folder that it may write to and the member's name."""


def event_writer() -> Any:
    """Return tensorboardX's `SummaryWriter`.

    Raises:
        InvalidConfig: tensorboardX is not installed.
    """
    try:
        from tensorboardX import SummaryWriter  # noqa: PLC0415 - an extra
    except ImportError as error:
        raise _missing("tensorboard") from error
    return SummaryWriter


def _missing(extra: str) -> InvalidConfig:
    return InvalidConfig(f"{extra} needs an extra, which is not installed; pip install 'p2pfl-mesh[{extra}]'")


class _TrainingEnd:
    """Ends the curves of a training with `training.monitor` at its last trained round.

    Later rounds return to an earlier model, and after an early stop their numbers follow the planned rounds.
    """

    def __init__(self) -> None:
        self._keeps_best = False
        self._is_settling = False

    def is_passed(self, event: Event) -> bool:
        """Take a trace's next event, and return whether it lies beyond the curves."""
        if isinstance(event, SharedEvaluated):
            self._keeps_best |= event.is_best or event.ends_training
            return False
        if isinstance(event, RoundEnded):
            self._is_settling = event.settling
        return self._keeps_best and self._is_settling


class Curves:
    """Reads the traces of a run as they grow, and logs the points in them. Call `close` at the end.

    Args:
        path: the folder of a run of `p2pfl demo`, or of a member; or the traces by their curves' names.
        logger: the name of the logger in `LOGGERS`.
        folder: where it writes.

    Raises:
        InvalidConfig: there is no run, no such logger, or its extra is not installed.
    """

    def __init__(self, path: Path | Mapping[str, Path], logger: str, folder: Path) -> None:
        if logger not in LOGGERS:
            raise InvalidConfig(f"there is no logger {logger!r}; take one of {', '.join(LOGGERS)}")
        traces = _traces_in(path) if isinstance(path, Path) else path
        self._readers = {name: TraceReader(trace) for name, trace in traces.items()}
        self._ends = {name: _TrainingEnd() for name in self._readers}
        self._exit_stack = ExitStack()
        self._loggers = {name: self._exit_stack.enter_context(LOGGERS[logger](folder, name)) for name in self._readers}

    def send_new(self) -> int:
        """Pass on what peers have written since the last call; return the number of points."""
        count = 0
        for name, reader in self._readers.items():
            for entry in reader.read_new():
                if self._ends[name].is_passed(entry.event):
                    continue
                for values, rounds in points_of(entry):
                    finite = {key: value for key, value in values.items() if math.isfinite(value)}
                    if finite:
                        self._loggers[name].log(finite, rounds, entry.at)
                    count += len(finite)
        return count

    def close(self) -> None:
        """Close all loggers."""
        self._exit_stack.close()


_BUILT_IN_CURVES = ("train_loss", "group_loss", "seconds", "members", "rounds")
"""The curves that every run has. A task's metric with such a name gets the prefix `test_`."""


def points_of(entry: Entry) -> Iterator[tuple[dict[str, float], int]]:
    """Yield the points of curves in an entry of a trace: the values, and the number of completed rounds."""
    match entry.event:
        case Evaluated(rounds, metrics):
            yield (
                {f"test_{name}" if name in _BUILT_IN_CURVES else name: value for name, value in metrics.items()},
                rounds,
            )
        case SharedEvaluated(rounds, metrics):
            yield {f"all_members/{name}": value for name, value in metrics.items()}, rounds
        case RoundEnded() as ended:
            values = {
                "train_loss": ended.loss,
                "group_loss": ended.group_loss,
                "seconds": ended.seconds,
                "members": 1.0 + len(ended.heard),  # this peer, and those that it has averaged with
            }
            yield {name: value for name, value in values.items() if value is not None}, ended.round + 1


def _traces_in(path: Path) -> dict[str, Path]:
    """Return the traces of a run, by the member's name."""
    homes = sorted((path / PEERS_FOLDER).glob(f"*/{CONFIG_FILE}")) or [path / CONFIG_FILE]
    if not homes[0].is_file():
        raise InvalidConfig(f"{path}: is neither a run nor a member's folder; p2pfl demo creates a run")
    opened = [open_home(file.parent) for file in homes]
    return {home.config.name: home.run_path / TRACE_FILE for home in opened}

"""The `Link` of a local-only or centralized baseline: it counts rounds and asks for metrics, and has no peer."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import tomlkit

from p2pfl.core.settings import merged, parse_toml
from p2pfl.learning.raw_tensor import RawTensor, read_raw_tensors
from p2pfl.node.jobs.training.script_messages import (
    Answer,
    Evaluate,
    Evaluated,
    Request,
    Train,
    Trained,
)
from p2pfl.node.script.peer_link import Load, Terms
from p2pfl.node.script.trial.role import Role


class BaselineLink:
    """Gives a script the trial's initial weights, and lets it train alone. `Link` describes the methods."""

    def __init__(self, role: Role, terms: Terms) -> None:
        self._role = role
        self._terms = _with_work_of(role.peers, terms) if role.mode == "centralized" else terms
        self._rounds_done = 0
        self._is_finished = False

    def terms(self) -> Terms:
        return self._terms

    def connect(self) -> bool:
        return not self._is_finished

    def exchange(self, answer: Answer, load: Load) -> Request | None:
        if isinstance(answer, Evaluated):
            self._role.tell("evaluated", rounds=self._rounds_done, metrics=answer.metrics)
            self._is_finished = self._rounds_done == self._terms.charter.training.rounds
            return None if self._is_finished else Train(self._rounds_done)
        if isinstance(answer, Trained):
            self._rounds_done += 1
        elif self._rounds_done == 0:
            own_shapes = answer.tensors
            load({name: tensor for name, tensor in self.initial_model().items() if name not in own_shapes})
        return Evaluate()

    def load_last_average(self, load: Load) -> Mapping[str, RawTensor]:
        del load  # The script has the last model already.
        return {}

    def initial_model(self) -> Mapping[str, RawTensor]:
        return read_raw_tensors(Path(self._terms.initial))

    def disconnect(self) -> None:
        """Do nothing: a new loop repeats the unfinished round."""


def _with_work_of(peers: int, terms: Terms) -> Terms:
    """Return terms under which `federation.batches` yields as many batches as at all peers together."""
    training = terms.charter.training
    work = {"local_steps": training.local_steps * peers, "window": training.window * peers}
    values = merged(parse_toml(terms.charter_text, "the charter"), {"training": work})
    return replace(terms, charter_text=tomlkit.dumps(values))

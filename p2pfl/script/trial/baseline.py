"""The `Link` of a local-only or centralized baseline, and its `secure_sum`."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import tomlkit

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import Settings, merged, parse_toml
from p2pfl.node.disk.charter_file import CHARTER_FILE, load_charter
from p2pfl.node.disk.shared_values import Values
from p2pfl.node.jobs.training.script.messages import (
    Answer,
    Evaluated,
    Request,
)
from p2pfl.node.jobs.training.script.values import checked_statistics, describe_statistics
from p2pfl.script.links.link import Load
from p2pfl.script.links.local_link import LocalLink
from p2pfl.script.links.terms import Terms, read_terms
from p2pfl.script.role import Role


class BaselineLink(LocalLink):
    """Reports each evaluation to the launcher. The first copy's first one gives the trial its list of metrics."""

    def __init__(self, role: Role, terms: Terms) -> None:
        super().__init__(_terms_for(role, terms), terms.charter.training.rounds)
        self._role = role
        self._shares = role.shares_metrics

    def exchange(self, answer: Answer, load: Load) -> Request | None:
        if not isinstance(answer, Evaluated):
            return super().exchange(answer, load)
        if self._role.is_first and self._rounds_done == 0:
            self._describe(answer)
        request = super().exchange(answer, load)
        best_round = self._kept.rounds if self._kept.tensors else None
        self._role.tell("evaluated", rounds=self._rounds_done, metrics=answer.metrics, best_round=best_round)
        return request

    def _describe(self, answer: Evaluated) -> None:
        self._role.tell("described", metrics=_as_json(answer.shared), withheld=answer.withheld)
        if not self._shares:
            return
        if not answer.shared:
            raise InvalidConfig(
                "--share-metrics and training.monitor need metrics; give p2pfl.join evaluate=, a function of the model "
                'that returns a dict such as {"loss": 0.3, "examples": 200}'
            )
        self._role.wait_at("train")  # Meanwhile the launcher writes the list into the charter.
        terms = _terms_for(self._role, read_terms(Path(self._role.trial, CHARTER_FILE)))
        self._terms = replace(terms, shapes=self._terms.shapes)


def baseline_sum(role: Role, values: Values) -> Values:
    """Return a baseline's own values as the totals. The first copy's give the trial its list of statistics."""
    charter = Path(role.trial, CHARTER_FILE)
    if not role.is_first and charter.exists():  # Sites that unite their lists get here before there is one.
        return checked_statistics(load_charter(charter).shared_statistics, values)
    listed = describe_statistics(values)
    role.tell("summed", statistics=_as_json(listed))
    return checked_statistics(listed, values)


def _as_json(listed: Mapping[str, Settings]) -> dict[str, Any]:
    return {name: each.model_dump(mode="json", exclude_none=True) for name, each in listed.items()}


def _terms_for(role: Role, terms: Terms) -> Terms:
    return _with_work_of(role.peers, terms) if role.mode == "centralized" else terms


def _with_work_of(peers: int, terms: Terms) -> Terms:
    """Return terms under which `federation.batches` yields as many batches as at all peers together."""
    training = terms.charter.training
    work = {"local_steps": training.local_steps * peers, "window": training.window * peers}
    if terms.charter.is_private_script:  # The noise pays for a number of steps, so the batches grow instead.
        work = {"batch_size": training.batch_size * peers}
    values = merged(parse_toml(terms.charter_text, "the charter"), {"training": work})
    return replace(terms, charter_text=tomlkit.dumps(values))

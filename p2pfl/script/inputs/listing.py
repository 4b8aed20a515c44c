"""Finds each transformer's entry in the job's list, which a trial's first copy writes as it goes."""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import INPUTS_FILE, MAX_TRANSFORMERS, Inputs, ListedTransformer, parse_inputs, verify_public
from p2pfl.node.disk.inputs_file import read_limited
from p2pfl.node.disk.store import write_atomic
from p2pfl.node.jobs.training.script.values import Values
from p2pfl.script.links.peer_link import Terms
from p2pfl.script.model.leaves import is_instance
from p2pfl.script.privacy.rules import warn_of_data
from p2pfl.script.role import Role
from p2pfl.script.warning import warn

if TYPE_CHECKING:
    from p2pfl.script.inputs.fitting import Fitting

CALLER = "p2pfl.fit"
AFTER_JOIN = f"{CALLER} is called after p2pfl.join; call it before"


def is_transformer(value: object) -> bool:
    return is_instance(value, "sklearn.base", "BaseEstimator")


def fittings_in(values: Any) -> dict[Any, "Fitting"]:
    """Return the pairs of a transformer and its rows among the values of `secure_sum`, by their keys."""
    pairs: dict[Any, Any] = {}
    for key, value in values.items() if isinstance(values, Mapping) else ():
        if is_transformer(value):
            raise InvalidConfig(f"p2pfl.secure_sum: {key!r} is a transformer without rows; give (transformer, rows)")
        if isinstance(value, tuple | list) and len(value) == 2 and is_transformer(value[0]):
            if any(value[0] is other for other, _ in pairs.values()):
                raise InvalidConfig(f"p2pfl.secure_sum: {key!r} has the transformer of another value; give it its own")
            pairs[key] = value
    if not pairs:
        return {}
    from p2pfl.script.inputs.fitting import Fitting  # noqa: PLC0415 - imports scikit-learn and pandas

    return {key: Fitting(f"{key!s:.80}", transformer, rows) for key, (transformer, rows) in pairs.items()}


@dataclass
class Listing:
    """The list as one script knows it. `author` is the script's role if it writes the list."""

    entries: list[ListedTransformer]
    is_private: bool
    author: Role | None = None
    _digests: dict[str, list[bytes]] = field(default_factory=lambda: defaultdict(list))

    @classmethod
    def of_job(cls, terms: Terms) -> "Listing":
        return cls(_entries_in(terms.inputs), terms.charter.privacy is not None)

    @classmethod
    def of_trial(cls, role: Role) -> "Listing":
        path = Path(role.trial, INPUTS_FILE)
        if role.is_first:
            return cls([], role.is_private, role)
        return cls(_entries_in(read_limited(path) if path.exists() else ""), role.is_private)

    def own_values(self, fitting: "Fitting") -> Values:
        """Check a transformer's rows against its entry, and return its values for the sum."""
        if (digest := fitting.digest) is not None:
            earlier = self._digests[fitting.kind]
            if digest not in earlier:
                earlier.append(digest)
            if number := earlier.index(digest):
                fitting.name += f" {number + 1}"
        if self.author is not None:
            entry = fitting.draft(self.entries)
            if entry not in self.entries:
                self._append(entry, self.author)
        elif self.entries:
            entry = fitting.find(self.entries)
        else:
            raise InvalidConfig(f"{CALLER}: the job lists no inputs; propose one --like a trial of this script")
        return fitting.own_values(entry, warn_of_data if self.is_private else warn)

    def _append(self, entry: ListedTransformer, author: Role) -> None:
        if author.is_open("join"):
            raise InvalidConfig(AFTER_JOIN)
        if len(self.entries) == MAX_TRANSFORMERS:
            raise InvalidConfig(f"{CALLER}: a job may list {MAX_TRANSFORMERS:,} transformers; use a ColumnTransformer")
        content = Inputs(format=1, transformers=(*self.entries, entry)).content()
        inputs = parse_inputs(content, CALLER)
        if self.is_private:
            verify_public(inputs, CALLER)
        write_atomic(Path(author.trial, INPUTS_FILE), content)
        author.tell("listed", sha256=sha256(content).hexdigest())
        self.entries.append(entry)


def _entries_in(content: str | bytes) -> list[ListedTransformer]:
    return list(parse_inputs(content, INPUTS_FILE).transformers) if content else []

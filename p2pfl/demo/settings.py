"""The options of `p2pfl demo`, and which of them go together. `run.py` makes a federation of them.

The demo can add three kinds of noise for differential privacy:

    in sums         protects a member's whole data    `noise`, `epsilon`, or both; a missing one follows from the other
    for rows        protects each row of a table      `epsilon` without `noise`, for the task `tabular`
    in gradients    protects each example             `example_noise`, for other tasks
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import settings_from
from p2pfl.core.terms import MAX_EPSILON
from p2pfl.gossip.round.rules import MIN_MASKED

_SECTIONS = ("training", "averaging", "deadlines", "privacy", "security", "data")
_FIELDS = {
    "training": ("rounds", "local_steps", "batch_size"),
    "averaging": ("topology", "group_size", "bits"),
    "data": ("alpha",),
}
"""The keys of `--set` that are also fields of `DemoSettings`, and from which the demo derives more, such as noise."""
_DATA_OPTIONS = {"peers": "--peers", "index": "--peers", "path": "--data"}


@dataclass(frozen=True)
class DemoSettings:
    """The settings of `p2pfl demo`.

    Attributes:
        group_size: intended number of members in a group. Half of the demo's peers, so that there are two groups; the
            charter's default, 8, would put all peers into one.
        masks: whether the members' updates are masked.
        bits: bits of a masked value. As in a new job, 16 and 8 stand for `averaging.halved`.
        parts: into how many random parts the model is divided, of which each round averages one.
        alpha: the Dirichlet concentration of the peers' shares of data; smaller values make them differ more.
        noise: the deviation of the noise in sums, as a multiple of the largest norm of an update; 0 if not given.
        epsilon: the privacy budget of the whole run, at a delta of 1e-5; 0 if not given.
        example_noise: the deviation of the noise in gradients, as a multiple of their largest norm; 0 for none.
        chaos: whether peers are killed, frozen and disconnected during the run.
        liar: how the second peer cheats, a name in `p2pfl.simulation.liars.LIES`. Empty for the usual demo; "none" for
            the demo of a liar with only honest peers, to compare with.
        data: a file or folder of which each peer reads a share; empty for the task's own data.
        target: the column of that file to predict, for the task `tabular`. `local_steps` and `batch_size` are then
            ignored, and chosen to suit the table.
        reading: options for reading that table, with the keys of `data.reading` in `peer.toml`.
        patience: training stops after so many rounds without a lower held-out loss; 0 for never. None is the default:
            that of `p2pfl charter new` for a user's table, and otherwise never.
        changes: settings of the charter, or of each peer's `[data]`, as `training.rounds=20`. They overrule the above.
        is_alpha_given: whether the user chose `alpha`, and so must be told if it has no effect.
    """

    peers: int = 8
    topology: str = "groups"
    group_size: int = 4
    rounds: int = 60
    task: str = "digits"
    alpha: float = 0.5
    seed: int = 0
    local_steps: int = 2
    batch_size: int = 32
    tolerance: float = 1e-6
    suite: str = "aes"
    masks: bool = True
    bits: int = 32
    parts: int = 1
    noise: float = 0.0
    epsilon: float = 0.0
    example_noise: float = 0.0
    chaos: bool = False
    liar: str = ""
    data: str = ""
    target: str = ""
    reading: Mapping[str, Any] | None = None
    patience: int | None = None
    changes: tuple[str, ...] = ()
    is_alpha_given: bool = False

    @property
    def has_noise_for_rows(self) -> bool:
        """Whether noise protects each row of a table."""
        return self.task == "tabular" and bool(self.epsilon) and not self.noise

    @property
    def has_noise_in_sums(self) -> bool:
        """Whether noise protects each member's whole data."""
        return bool(self.noise or self.epsilon) and not self.has_noise_for_rows


def with_changes(settings: DemoSettings) -> DemoSettings:
    """Return the settings with the fields that `changes` overrule.

    Raises:
        InvalidConfig: a change is in no section that the demo lets users set, or its value is of the wrong type.
    """
    tables = settings_from(settings.changes)
    fields: dict[str, Any] = {}
    for section, table in tables.items():
        if section not in _SECTIONS or not isinstance(table, dict):
            raise InvalidConfig(f"--set {section}: name a key in {', '.join(_SECTIONS)}, e.g. training.rounds=20")
        for key in table.keys() & _FIELDS.get(section, ()):
            default = getattr(DemoSettings, key)
            types = (int, float) if isinstance(default, float) else (type(default),)
            if type(table[key]) not in types:
                raise InvalidConfig(f"--set {section}.{key}: cannot be {table[key]!r}; give a value such as {default}")
            fields[key] = table[key]
    for key, option in _DATA_OPTIONS.items():
        if key in tables.get("data", {}):
            raise InvalidConfig(f"--set data.{key}: the demo sets that for each peer; use {option}")
    if "masks" in tables.get("averaging", {}):
        fields["masks"] = str(tables["averaging"]["masks"]).lower() != "off"
    return replace(settings, **fields, is_alpha_given=settings.is_alpha_given or "alpha" in fields)


def verify_settings(settings: DemoSettings) -> None:
    """Raise `InvalidConfig` if an option is out of its range, or does not go with another."""
    if not 2 <= settings.peers <= 128:
        raise InvalidConfig(f"--peers {settings.peers}: must be 2 to 128")
    if settings.masks and settings.peers < MIN_MASKED:
        raise InvalidConfig(
            f"--peers {settings.peers}: with two peers, each can compute the other's update from the average; "
            f"use {MIN_MASKED} or more, or add --no-masks"
        )
    if settings.bits not in {32, 16, 8} or (settings.bits != 32 and not settings.masks):
        raise InvalidConfig(
            f"--bits {settings.bits}: must be 32, 16 or 8, and only 32 works without secure aggregation"
        )
    _verify_data(settings)
    _verify_noise(settings)


def _verify_data(settings: DemoSettings) -> None:
    needs_target = bool(settings.data) and settings.task == "tabular"
    if bool(settings.target) != needs_target:
        raise InvalidConfig(
            "--data FILE and --target COLUMN belong together for --task tabular, and other tasks have no target; "
            "give all three, or leave --target out"
        )
    if settings.data and not Path(settings.data).exists():
        raise InvalidConfig(f"--data {settings.data}: no such file or folder")


def _verify_noise(settings: DemoSettings) -> None:
    if settings.has_noise_in_sums and not settings.masks:
        raise InvalidConfig("--noise and --epsilon need secure aggregation; leave out --no-masks")
    if settings.example_noise < 0:
        raise InvalidConfig(f"--example-noise: must not be negative, but is {settings.example_noise:g}")
    if settings.example_noise and settings.task == "tabular":
        raise InvalidConfig("--example-noise: not possible with the task tabular; give --epsilon in its place")
    if settings.noise < 0 or not 0 <= settings.epsilon <= MAX_EPSILON:
        raise InvalidConfig(f"--noise must not be negative, and --epsilon must be 0 to {MAX_EPSILON:g}")

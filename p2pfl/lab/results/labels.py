"""Labels simulated runs for plots and tables that compare them, and finds a setting to plot their results against.

A run's *scenario* is its settings, which have dotted keys such as `data.alpha`. A label names only the settings in
which the compared runs differ, as in "ring, alpha 0.5".
"""

from __future__ import annotations

import dataclasses
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.metrics import OWN
from p2pfl.core.text import counted
from p2pfl.lab.results.results import Results
from p2pfl.lab.settings.dotted import flat
from p2pfl.lab.settings.given_graph import graph_title
from p2pfl.lab.settings.named_files import sites_hash
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.settings.scenario_sites import SiteTable
from p2pfl.lab.theory.compress import COMPRESSORS
from p2pfl.lab.theory.robust import RULES
from p2pfl.learning.loading.class_files import is_own, short

MIN_TREND = 3
"""The fewest values of a setting that make a trend."""

MAX_IN_NAME = 4
"""The most settings in the name of a run, if the runs are of several scenarios: a guess."""

NOT_COMPARED = ("name", "description", "sweep", "sites")
"""The sites are compared as a whole."""

OTHER_WORDS = {"consensus": "consensus distance", "train_loss": "training loss"}
"""The columns of curves that are not measured on one model."""


def differences(runs: Sequence[Results], without: str | None = None) -> list[dict[str, Any]]:
    """Return each run's values of the settings in which runs differ; None where a setting does not matter to a run.

    The dotted key `without` is left out. Runs with equal settings are told apart by the key `release`, if that differs.
    """
    all_settings = compared_settings(runs)
    if len({repr(settings) for settings in all_settings}) < len(runs):
        for run, settings in zip(runs, all_settings, strict=True):
            settings["release"] = run.summary.get("version")
    first = all_settings[0]
    keys = dict.fromkeys(key for settings in all_settings for key in settings if key != without)
    if all(run.scenario.training.steps_max in (None, run.scenario.training.local_steps) for run in runs):
        keys.pop("training.steps_max", None)  # Under DP-SGD, its default follows the steps.
    differing_keys = [key for key in keys if any(settings.get(key) != first.get(key) for settings in all_settings)]
    by_run = []
    for run, settings in zip(runs, all_settings, strict=True):
        unused = unused_keys(run.scenario)
        by_run.append({key: None if key in unused else settings.get(key) for key in differing_keys})
    return by_run


def compared_settings(runs: Sequence[Results]) -> list[dict[str, Any]]:
    """Return each run's settings by their dotted keys, such as `data.alpha`. A networkx graph is given by its name."""
    titles = {graph_title(text) for run in runs if (text := run.scenario.averaging.graph)}
    names = Counter(title.rpartition(" #")[0] for title in titles)
    names.update(run.scenario.averaging.topology for run in runs if not run.scenario.averaging.graph)
    by_run = []
    for run in runs:
        pairs = flat(run.scenario.settings())
        settings = {key: value for key, value in pairs if key.partition(".")[0] not in NOT_COMPARED}
        if text := settings.pop("averaging.graph", None):
            name = graph_title(text).rpartition(" #")[0]
            settings["averaging.topology"] = name if names[name] == 1 else graph_title(text)
        if run.scenario.sites is not None:
            settings["sites"] = _sites_text(run.scenario, [each.scenario for each in runs])
        by_run.append(settings)
    return by_run


def _sites_text(scenario: Scenario, scenarios: Sequence[Scenario]) -> str:
    """Return the name of the file with a scenario's sites; with a part of their hash if other sites have it, too."""
    rows = cast(SiteTable, scenario.sites).rows
    tables = [each.sites for each in scenarios if each.sites is not None]
    path = next(table.read_from for table in tables if table.rows == rows)  # Equal tables have one name.
    name = Path(path).name or "sites"
    is_shared = any(Path(table.read_from).name == Path(path).name and table.rows != rows for table in tables)
    return f"{name} #{sites_hash(scenario.settings())[:6]}" if is_shared else name


def unused_keys(scenario: Scenario) -> set[str]:
    """Return the dotted keys that have no effect in a scenario, such as the attackers' count if there is no attack."""
    compression = scenario.compression
    defense = scenario.defense
    defense_options = _fields(RULES.get(defense.rule))
    compressor_options = _fields(COMPRESSORS.get(compression.name))
    keys = {f"defense.{key}" for key in ("share", "radius") if key not in defense_options}
    keys |= {f"compression.{key}" for key in ("ratio", "bits", "rank") if key not in compressor_options}
    # Vectors from a linear compressor are averaged as they are, except by CHOCO-SGD, which always uses error feedback.
    if compression.linear and not scenario.training.traits.compresses:
        keys |= {"compression.error_feedback", "compression.gamma"}
    elif not compression.error_feedback:  # `gamma` is the step size of averaging with error feedback.
        keys.add("compression.gamma")
    if scenario.faults.parts == 1:
        keys |= {"faults.split", "faults.heal"}
    if not scenario.privacy.epsilon:
        keys |= {"privacy.delta", "privacy.survivors"}
    if scenario.attackers.attack == "none":
        keys |= {f"attackers.{key}" for key in ("count", "fraction", "strength")}
    return keys


def _fields(kind: type | None) -> list[str]:
    """Return the options of a built-in defense or compressor. `kind` is None for a user's class, which has none."""
    return [] if kind is None else [field.name for field in dataclasses.fields(cast(Any, kind))]


def labels_of(runs: Sequence[Results], without: str | None = None) -> list[str]:
    """Name runs by the settings in which they differ, or by their folders if they do not differ.

    If the runs come from several scenarios and differ in many settings, such labels would be too long. Then each label
    begins with the name of the run's scenario. No label names the setting `without`.
    """
    differing = differences(runs, without)
    if not any(differing):
        if without is not None:
            return [run.scenario.name for run in runs]
        return [run.path.name if run.path else f"{run.scenario.name} {place}" for place, run in enumerate(runs)]
    has_one_scenario = len({run.scenario.name for run in runs}) == 1
    most_settings = max(sum(value is not None for value in settings.values()) for settings in differing)
    if has_one_scenario or most_settings <= MAX_IN_NAME:
        return settings_texts(differing)
    return _labels_by_scenario(runs, without)


def _labels_by_scenario(runs: Sequence[Results], without: str | None) -> list[str]:
    """Label each run by its scenario's name. Runs that share a name also get what tells them from each other."""
    names = [run.scenario.name for run in runs]
    labels = list(names)
    for name in set(names):
        indices = [index for index, other in enumerate(names) if other == name]
        if len(indices) > 1:
            labels_within = labels_of([runs[index] for index in indices], without)
            for index, label in zip(indices, labels_within, strict=True):
                labels[index] = f"{name}: {label}"
    return labels


@dataclass(frozen=True)
class Trend:
    """A numeric setting in which runs differ.

    Attributes:
        key: the dotted key of the setting.
        values: its value in each run.
        groups: for each run, its other settings in words. Runs with the same text form a curve.
    """

    key: str
    values: tuple[float, ...]
    groups: tuple[str, ...]


def trend_of(runs: Sequence[Results], without: str | None = None) -> Trend | None:
    """Return the first numeric setting that has `MIN_TREND` values among runs that are otherwise equal, or None."""
    differing = differences(runs, without)
    for key in differing[0]:
        values = [settings[key] for settings in differing]
        are_numbers = all(isinstance(value, int | float) and not isinstance(value, bool) for value in values)
        if not are_numbers:
            continue
        groups = settings_texts([_without(settings, key) for settings in differing])
        points = set(zip(groups, values, strict=True))
        points_by_curve = Counter(group for group, _ in points)
        if max(points_by_curve.values()) >= MIN_TREND:
            return Trend(key, tuple(map(float, values)), tuple(groups))
    return None


def _without(settings: Mapping[str, Any], key: str) -> dict[str, Any]:
    return {other: value for other, value in settings.items() if other != key}


def settings_texts(differing: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return each run's settings in words, such as "ring, alpha 0.5". Settings that are None are left out."""
    values_by_key = {}
    for key in differing[0]:
        values_by_key[key] = [settings[key] for settings in differing if settings[key] is not None]
    texts = []
    for settings in differing:
        parts = [_setting_text(key, value, values_by_key) for key, value in settings.items() if value is not None]
        texts.append(", ".join(parts))
    return texts


def _setting_text(key: str, value: Any, values_by_key: Mapping[str, Sequence[Any]]) -> str:
    """Return one setting in words. `values_by_key` has the values of all compared settings in all runs."""
    name = _short_key(key, values_by_key.keys())
    if value in ("", (), [], {}):
        return f"no {name}"
    word = value_text(value)
    if is_own(word):  # a user's class, FILE.py:CLASS
        word = class_text(word, values_by_key[key])
    elif key == "averaging.options.file":
        word = _file_text(word, values_by_key[key])
    return word if _is_clear_without_key(key, value, values_by_key) else f"{name} {word}"


def _short_key(key: str, all_keys: Iterable[str]) -> str:
    """Return the last part of a dotted key, or the whole key if another one has the same last part."""
    last_part = key.rpartition(".")[2]
    is_shared = any(other != key and other.rpartition(".")[2] == last_part for other in all_keys)
    return key if is_shared else last_part


def value_text(value: Any) -> str:
    """Return the value of a setting as labels show it."""
    if isinstance(value, bool):
        return str(value).lower()
    return f"{value:g}" if isinstance(value, float) else str(value)


def class_text(value: str, all_values: Sequence[Any]) -> str:
    """Shorten FILE.py:CLASS to CLASS. The file's name stays if another file has a class of the same name."""
    with_same_class = {other for other in all_values if short(str(other)) == short(value)}
    return short(value) if len(with_same_class) == 1 else Path(value).name


def _file_text(path: str, all_paths: Sequence[Any]) -> str:
    """Return a file's name, with only as many folders as tell it from the other files."""
    parts = Path(path).parts
    others = {Path(str(other)).parts for other in all_paths} - {parts}
    for count in range(1, len(parts)):
        if all(other[-count:] != parts[-count:] for other in others):
            return str(Path(*parts[-count:]))
    return path


def _is_clear_without_key(key: str, value: Any, values_by_key: Mapping[str, Sequence[Any]]) -> bool:
    """Return whether a value can stand alone in a label, as `ring` can, and `on` or `0.5` cannot."""
    is_word = isinstance(value, str) and value not in ("on", "off")
    is_value_of_other_key = any(value in values for other, values in values_by_key.items() if other != key)
    # If another run's label says "no KEY", this one names the key, too.
    is_empty_in_some_run = not all(values_by_key[key])
    return is_word and not is_value_of_other_key and not is_empty_in_some_run


def renamed(label: str, names: Mapping[str, str]) -> str:
    """Return a label in which each setting that is a key of `names`, or the whole label, has that key's value."""
    if not names:
        return label
    known = "|".join(map(re.escape, sorted(names, key=len, reverse=True)))
    return re.sub(f"(?:^|(?<=[,:] ))(?:{known})(?=[,:] |$)", lambda part: names[part[0]], label)


def chosen_labels(made: Sequence[str], given: Sequence[str] | Mapping[str, str]) -> tuple[list[str], dict[str, str]]:
    """Return the labels that a user has chosen in place of those `made` by `labels_of`, and the renamed settings.

    Raises:
        InvalidConfig: there is not one label for each run, or no label has a name that is to be replaced.
    """

    def is_known(name: str) -> bool:
        return any(renamed(label, {name: f"{name}?"}) != label for label in made)

    known = "; ".join(dict.fromkeys(part for label in made for part in label.split(", ")))
    if not isinstance(given, Mapping):
        texts = [given] if isinstance(given, str) else [*map(str, given)]
        pairs = [text.partition("=") for text in texts]
        if not any(equals and is_known(old) for old, equals, _ in pairs):
            if texts and len(texts) != len(made):
                raise InvalidConfig(
                    f"{counted(len(texts), 'label')} for {counted(len(made), 'row')}; give one for each row, or "
                    f"OLD=NEW to rename any of: {known}"
                )
            return texts or list(made), {}
        if plain := [old for old, equals, _ in pairs if not equals]:
            raise InvalidConfig(f"label {plain[0]!r}: others rename a setting; write OLD=NEW for this one, too")
        given = {old: new for old, _, new in pairs}
    names = {str(old): str(new) for old, new in given.items()}
    if unknown := [name for name in names if not is_known(name)]:
        raise InvalidConfig(f"label {unknown[0]!r}: no run is called so; rename any of: {known}")
    return [renamed(label, names) for label in made], names


def metric_words(metric: str, run: Results) -> str:
    """Return a metric's name with the models on which it is measured: each peer's own, or the mean of all."""
    of_task = metric.removeprefix("peer_").removeprefix(OWN) in ("loss", run.summary["metric"], *run.peers)
    if run.summary.get("observed") and not of_task and metric not in OTHER_WORDS:  # Only the user knows its models.
        return metric.replace("_", " ")
    if metric.startswith("peer_"):
        return f"{metric.removeprefix('peer_')} of peers' models"
    if metric.startswith(OWN):
        return f"{metric.removeprefix(OWN)} on peers' own test data"
    return OTHER_WORDS.get(metric, f"{metric} of the mean model")

"""Reads a trial's settings for `p2pfl propose --like TRIAL`."""

import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from p2pfl.core.algorithm_traits import is_own
from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import merged, parse_toml, validate
from p2pfl.core.terms import SecurityTerms, TrainingTerms
from p2pfl.core.terms.hints import HintTerms
from p2pfl.core.terms.series import combinations
from p2pfl.core.terms.training import without_monitor
from p2pfl.core.text import printable
from p2pfl.node.charter.inherited_clip import changes_of_updates
from p2pfl.node.disk.charter_file import CHARTER_FILE, load_charter
from p2pfl.node.disk.inputs_file import trial_lists
from p2pfl.node.disk.store import read_text
from p2pfl.node.disk.trial_files import JOB_FILE, RESULT_FILE, START_FILE
from p2pfl.node.jobs.survey.entries import default_size

_ON_METRICS = "metrics: "
"""Leads a trial's notes on how members can get metrics over all sites."""


def names_trial(like: str) -> bool:
    """Return whether the value of `--like` is a path, and not the beginning of a job's id."""
    is_hexadecimal = set(like.lower()) <= set("0123456789abcdef")
    if is_hexadecimal:
        return bool(like) and Path(like, JOB_FILE).is_file()
    return "/" in like or Path(like).exists()


def settings_like(
    trial: Path,
    changes: Mapping[str, Any],
    security: SecurityTerms | None = None,
    tell: Callable[[str], None] = lambda _: None,
    *,
    is_continued: bool = False,
    sends_code: bool = False,
) -> dict[str, Any]:
    """Return a trial's settings with these changes. They name its initial weights, never its trained ones.

    Args:
        trial: the trial's folder.
        changes: keys of a job's file.
        security: the consortium's, which no job can change.
        tell: is called with what the job takes from the trial's measurements, and what it does not.
        is_continued: whether the job continues another. The trial then gives only its list of metrics.
        sends_code: whether the job gets the trial's script.

    Raises:
        InvalidConfig: the folder is no trial's; the trial was weighted and the changes give no new bound; or they add
            DP-SGD and name no other initial weights.
    """
    path = _job_file_of(trial)
    values = _settings_in(path)
    training = _table(changes, "training")
    is_evaluation = training.get("rounds") == 0
    asks_for_metrics = bool(is_evaluation or training.get("monitor") or changes.get("share_metrics"))
    if asks_for_metrics:
        values.pop("share_metrics", None)  # A trial lists its metrics also if it has not shared them.
    elif changes.get("share_metrics") is False:
        values["training"] = without_monitor(_table(values, "training"))
    if is_continued:
        if sends_code and not asks_for_metrics:
            return dict(changes)
        if not asks_for_metrics:
            raise InvalidConfig(
                f"with --continue, --like {trial} gives only its metrics or its script; add --share-metrics, "
                "--rounds 0 or --send-script"
            )
        return merged({"shared": {"metrics": _table(values, "shared").get("metrics", {})}}, changes)
    if is_evaluation:
        if "start" not in changes:
            raise InvalidConfig("--rounds 0 evaluates a trained model; name it with --continue JOB or --start FILE")
        return merged({key: value for key, value in values.items() if key not in ("epsilon", "privacy")}, changes)
    if values.get("weighted") and "weighted" not in changes:
        raise InvalidConfig(
            f"--like {trial}: the trial weighted by examples; add --weighted MAX, an upper bound on any real "
            "member's number of examples, or --weighted 0 for equal weights"
        )
    if _has_dp_sgd(changes) and not _has_dp_sgd(values) and "start" not in changes:
        raise InvalidConfig(
            f"--like {trial}: the trial had no DP-SGD, so its initial weights may show your exact number of rows; "
            "run it again with --epsilon, or name weights that owe nothing to your data with --start FILE"
        )
    values["start"] = str(trial.absolute() / str(values.get("start", START_FILE)))
    values.setdefault("extrapolates", False)  # A trial of a release before 0.9.0 has not tried that.
    values = _with_tried_algorithm(values, trial)
    if isinstance(changes.get("averaging"), Mapping) and changes["averaging"].get("topology", "edges") != "edges":
        values = merged(values, {"averaging": {"edges": []}})
    tried_parameters = combinations(values.get("parameters", {}))
    tried_training = validate(TrainingTerms, values.get("training", {}), str(path))
    values = _with_tried_updates(merged(values, changes), trial, tried_training, tell)
    if not (trial / CHARTER_FILE).exists():  # The job's file and the weights were copied alone.
        return values
    tried = load_charter(trial / CHARTER_FILE)
    if security is not None and tried.security.suite not in (security.suite, SecurityTerms().suite):
        tell(
            f"WARNING: the trial ran under {tried.security.suite}, but the job runs under this consortium's suite, "
            f"{security.suite}"
        )
    _tell_of_metrics(trial, changes, tell)
    has_other_parameters = combinations(values.get("parameters", {})) != tried_parameters
    return _with_clip_norm(values, trial, tried, tell, has_other_parameters=has_other_parameters)


def survey_like(trial: Path, changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a survey of a trial's lists, with these changes. They have none of its values.

    Raises:
        InvalidConfig: the folder is no trial's, or its script has no list to survey.
    """
    tried = _settings_in(_job_file_of(trial))
    lists = trial_lists(trial)
    if not lists:
        raise InvalidConfig(
            f"--survey: the script of {trial} takes no classes or categories from its data; leave it out, or call "
            "p2pfl.union or p2pfl.fit in the script, and run the trial again"
        )
    if _has_dp_sgd(tried):
        raise InvalidConfig(f"--survey: {trial} has DP, which does not cover a survey; write the lists into the script")
    size = default_size(lists)
    parameters = combinations(tried.get("parameters", {}))[0]
    return merged({"kind": "survey", "lists": list(lists), "size": size, "parameters": parameters}, changes)


def _job_file_of(trial: Path) -> Path:
    path = trial / JOB_FILE
    if not path.is_file():
        raise InvalidConfig(f"--like {trial}: there is no {path}; name the folder of p2pfl run SCRIPT, or a job's id")
    return path


def _tell_of_metrics(trial: Path, changes: Mapping[str, Any], tell: Callable[[str], None]) -> None:
    if "share_metrics" in changes or _table(changes, "training").get("monitor"):
        return
    for note in _result_of(trial).get("notes", ()):
        if note.startswith(_ON_METRICS):
            tell(note.removeprefix(_ON_METRICS))


def _settings_in(path: Path) -> dict[str, Any]:
    values = parse_toml(read_text(path, "the trial's settings"), str(path))
    if "inputs" in values:
        values["inputs"] = str(path.parent.absolute() / str(values["inputs"]))
    return values


def _with_tried_algorithm(values: dict[str, Any], trial: Path) -> dict[str, Any]:
    """Name the trial's copy of a user's algorithm, because the original may have changed or moved."""
    algorithm = str(_table(values, "training").get("algorithm"))
    if not is_own(algorithm):
        return values
    return merged(values, {"training": {"algorithm": str(trial.absolute() / Path(algorithm).name)}})


def _has_dp_sgd(values: Mapping[str, Any]) -> bool:
    return values.get("epsilon") not in (None, "none") or bool(_table(values, "privacy").get("examples"))


def _table(values: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    """Return a table of unchecked settings. If it is no table, the draft says so later."""
    table = values.get(key)
    return table if isinstance(table, Mapping) else {}


def _with_clip_norm(
    values: dict[str, Any], trial: Path, tried: Charter, tell: Callable[[str], None], *, has_other_parameters: bool
) -> dict[str, Any]:
    """Add the trial's bound, unless the user has chosen one, or honest updates of the job may be longer."""
    training = validate(TrainingTerms, values.get("training", {}), "the job: training")
    result = _result_of(trial)
    clip_norm = result.get("clip_norm")
    if clip_norm is None or "clip_norm" in training.model_fields_set:
        return values
    if not result.get("clip_norm_is_safe"):
        if not _has_dp_sgd(values) and training.traits.can_clip:  # Other updates cannot take the trial's bound.
            tell("This job will not clip updates, so one member's mistake can ruin the model.")
            tell(
                f"To clip updates, propose with --set training.clip_norm={clip_norm:g}; "
                "raise it if members have more data."
            )
        return values
    changed = _changes_since(trial, tried.training, values)
    if has_other_parameters:
        changed.append("--param")
    if changed:
        tell(
            f"the trial's training.clip_norm of {clip_norm:g} is left out, because {changed[0]} differs; for a bound "
            "on mistaken updates, run a trial with the job's settings"
        )
        return values
    tell(f"training.clip_norm is {clip_norm:g}, from the trial's largest update; --set training.clip_norm=0 for none")
    return merged(values, {"training": {"clip_norm": clip_norm}})


def _with_tried_updates(
    values: dict[str, Any], trial: Path, tried: TrainingTerms, tell: Callable[[str], None]
) -> dict[str, Any]:
    """Keep the longest updates of the trials with the job's parameters, unless honest ones may now be longer."""
    if not (updates := _table(values, "hints").get("updates")):
        return values
    hints = validate(HintTerms, {"updates": updates}, "the job: hints")
    changed = _changes_since(trial, tried, values)
    wanted = [hints.update_for(each) for each in combinations(values.get("parameters", {}))]
    if "privacy" not in changed and (changed or None in wanted):  # No trial could give a job with DP a length.
        tell(
            f"the length of the trial's updates is left out where {(changed or ['--param'])[0]} differs, so nothing "
            "stops a member's far longer update; for that, run a trial with the job's settings"
        )
    kept = [] if changed else [each.model_dump(exclude_none=True) for each in wanted if each is not None]
    return merged(values, {"hints": {"updates": kept}})


def _changes_since(trial: Path, tried: TrainingTerms, values: Mapping[str, Any]) -> list[str]:
    """Return the settings by which honest updates of the job may be longer than the trial's."""
    training = validate(TrainingTerms, values.get("training", {}), "the job: training")
    changed = changes_of_updates(tried, training)
    if training.rounds > tried.rounds:
        changed.append("training.rounds")
    if values.get("privacy") or values.get("epsilon") not in (None, "none"):  # A trial with noise has its own bound.
        changed.append("privacy")
    if Path(str(values["start"])).resolve() != (trial / START_FILE).resolve():
        changed.append("start")
    return changed


def _result_of(trial: Path) -> dict[str, Any]:
    """Return a trial's `clip_norm`, whether honest members will stay below it, and its `notes`."""
    path = trial / RESULT_FILE
    if not path.exists():
        return {}
    try:
        result = json.loads(read_text(path, "the trial's result"))
        bound = result.get("clip_norm")
        return {
            "clip_norm": None if bound is None else float(bound),
            "clip_norm_is_safe": bool(result.get("clip_norm_is_safe")),
            "notes": [printable(note) for note in result.get("notes", ())],
        }
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise InvalidConfig(f"{path}: is damaged; remove it, or run the trial again") from error

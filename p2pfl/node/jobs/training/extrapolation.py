"""Decides where spectral extrapolation is a script's default, and in which form.

It is laid over the default of `drift.py`. So wherever it gives way, a job has the algorithm that is chosen there.
"""

from collections.abc import Collection, Mapping
from typing import Any

from p2pfl.core.algorithm_traits import traits_of
from p2pfl.core.charter import Charter
from p2pfl.core.conflicts import obstacle_in
from p2pfl.core.settings import merged
from p2pfl.core.sketch import sketch
from p2pfl.core.terms import TrainingTerms
from p2pfl.node.jobs.training.drift import CORRECTION, has_stars
from p2pfl.node.jobs.training.star_price import has_common_model

IN_GROUPS = "spectral"
IN_STARS = "spectral-diffusion"


def is_open(chosen: Mapping[str, Any] | None) -> bool:
    """Return whether the keys of `[training]` that a user has given leave the algorithm open, or the inner one."""
    chosen = chosen or {}
    options = chosen.get("options", {})
    names_none = "algorithm" not in chosen or traits_of(chosen["algorithm"]).shares_a_part
    return names_none and isinstance(options, Mapping) and options.keys() <= {"personal"}


def extrapolated(charter: Charter, *, suits_correction: bool) -> tuple[Charter, str]:
    """Return a script's job with the default's extrapolation; or unchanged, with a note if a setting prevents that.

    The form for stars also corrects drift, so it needs an optimizer that `suits_correction`.
    """
    if not charter.is_script or not charter.rounds:
        return charter, ""
    if _has_common_start(charter):
        name = IN_GROUPS
    elif suits_correction and has_stars(charter):
        name = IN_STARS
    else:
        return charter, ""
    changed = _changed(charter, _naming(charter.training, name))
    if obstacle := obstacle_in(changed, charter):
        if charter.training.loss_patience is not None and not charter.training.traits.shares_a_part:
            return charter, "this job uses FedAvg; for the faster default, add --set training.monitor=loss"
        return charter, f"{name} is left out, because it does not work {obstacle}"
    return changed, ""


def without_default(charter: Charter) -> Charter:
    """Undo `extrapolated`. An algorithm that the default cannot have set stays."""
    training = charter.training
    traits = training.traits
    options = {key: value for key, value in (training.options or {}).items() if key != "inner"}
    has_default_form = has_stars(charter) if traits.corrects_drift else _has_common_start(charter)
    if not (charter.is_script and traits.extrapolates and has_default_form) or {*options} - {"personal"}:
        return charter
    if traits.shares_a_part:
        return _changed(charter, {"options": options})
    return _changed(charter, {"algorithm": CORRECTION if traits.corrects_drift else TrainingTerms().algorithm})


def in_fitting_form(charter: Charter) -> Charter:
    """Return a job in which a `spectral` that the user has named has the form for its topology."""
    if charter.training.traits.starts_ahead and charter.averaging.masks == "on" and not _has_common_start(charter):
        return _changed(charter, _naming(charter.training, IN_STARS))
    return charter


def with_named_form(sections: Mapping[str, Any], members: Collection[str], *, is_script: bool) -> dict[str, Any]:
    """Do `in_fitting_form` for a new job's sections. A script's options without an algorithm are for `spectral`."""
    training = sections.get("training", {})
    if is_script and training.get("options") and "algorithm" not in training:
        sections = merged(sections, {"training": {"algorithm": IN_GROUPS}})
    named = sketch(sections).model_copy(update={"invited": tuple(members)})
    fitted = in_fitting_form(named)
    return dict(sections) if fitted is named else merged(sections, algorithm_terms(fitted))


def algorithm_terms(charter: Charter) -> dict[str, Any]:
    """Return the sections that name a job's algorithm."""
    return {"training": charter.training.model_dump(include={"algorithm", "options"}, exclude_none=True)}


def _has_common_start(charter: Charter) -> bool:
    # Several groups have none, strictly, but gain all the same.
    return not charter.averaging.is_graph or has_common_model(charter)


def _naming(training: TrainingTerms, name: str) -> dict[str, Any]:
    if training.traits.shares_a_part:
        return {"options": {**(training.options or {}), "inner": name}}
    return {"algorithm": name}


def _changed(charter: Charter, training: Mapping[str, Any]) -> Charter:
    return charter.model_copy(update={"training": charter.training.model_copy(update=training)})

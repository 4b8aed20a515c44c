"""Drafts the terms of a study that a member proposes, from its options and from its own table.

The terms are the keys of `StudyCharter`: the study's options, and what each of its columns holds. A study may also use
a model: either one from a file, which is sent along with the proposal, or a *propensity model*, which an earlier study
has fitted to say how likely each row is to be treated.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from p2pfl.core.privacy import rho_for
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.node.charter.noise_terms import epsilon_from
from p2pfl.node.disk.store import write_atomic
from p2pfl.node.jobs.kind import Request, Values
from p2pfl.studies.answer import MODEL_FILE
from p2pfl.studies.catalog import study_of
from p2pfl.studies.job.columns import answer_folder, declarations
from p2pfl.studies.job.noise import proposed_options
from p2pfl.studies.job.rows import table_path, with_model_in
from p2pfl.studies.job.shares import ENGINE
from p2pfl.studies.models.fitted import Fitted, load_fitted
from p2pfl.studies.noisy.catalog import noisy_of
from p2pfl.studies.propensity import load_propensity_model, model_columns
from p2pfl.studies.rows import first_few
from p2pfl.studies.scales import Scale
from p2pfl.studies.study import Study
from p2pfl.tables.expressions import is_replaced

MAX_TITLE = 100
"""The most characters of a proposal's title."""


def draft_study(request: Request) -> tuple[str, Values]:
    """Return the title and the terms of a proposal, and put the files that go with it into `request.files`."""
    from p2pfl.studies.drafting import draft  # noqa: PLC0415 - a standing peer reads no tables
    from p2pfl.studies.noisy.files import draft_noisy, verify_own_rows  # noqa: PLC0415
    from p2pfl.studies.stops import read_cells, scales_of  # noqa: PLC0415
    from p2pfl.tables.read_options import options_of  # noqa: PLC0415

    study = _requested_study(request)
    if model_file := getattr(study, "model", ""):
        content = json.dumps(load_fitted(request.beside / model_file).to_json()).encode()
        write_atomic(request.files / MODEL_FILE, content)
    propensity = None
    if study.propensity:
        folder = answer_folder(request.home, study.propensity)
        propensity = load_propensity_model(folder)
        study = study.changed(propensity=folder.parent.name)  # The job's folder is named by its full id.
    study = with_model_in(study, request.files)

    paths = [table_path(request.dataset)]
    options = options_of(request.dataset.data)
    if study.epsilon is not None:
        options = proposed_options(request.home.path, request.dataset)
        study, columns = draft_noisy(study, paths, options)
        verify_own_rows(paths[0], columns, options)
        # No row may enter these terms, so they have only what the proposer has declared.
        scales = {name: Scale(currency=sign) for name in columns if (sign := options.of(name).currency)}
    else:
        study, columns, notes = draft(study, paths, options, propensity)
        scales = scales_of(study, read_cells(study, paths[0], options), columns)
        for note in notes:
            request.tell(note)
        if scales:
            request.tell(_scales_text(scales))
    terms = dict(_terms(request, study, columns, propensity))
    if scales:
        terms["scales"] = {name: scale.model_dump(mode="json", exclude_none=True) for name, scale in scales.items()}
    return study_title(study), terms


def _scales_text(scales: Mapping[str, Scale]) -> str:
    return (
        "the proposal shows the invited members a rounded median and IQR, the two codes or the currency of "
        f"{first_few(list(scales), 10)} in your whole table, so that they can check their units"
    )


def _requested_study(request: Request) -> Study:
    """Return the study with the proposer's options. The limits of its data set may make the defaults stricter."""
    limits = request.dataset.limits
    default_min_rows = max(Study.model_fields["min_rows"].default, limits.min_rows)
    values = {"min_rows": default_min_rows, **request.values, "kind": request.kind}
    if isinstance(values.get("epsilon"), str):  # `propose --epsilon` gives a text, which may be "none".
        epsilon = epsilon_from(values["epsilon"])
        values["epsilon"] = None if epsilon == "none" else epsilon
    study = study_of(values)
    if study.epsilon is None:
        return study
    noisy_of(study)  # Raises if this study is not offered with noise.
    return study.changed(colluders=max(study.colluders, limits.colluders))


def study_title(study: Study) -> str:
    """Return the title of a study whose proposer gives none."""
    title = " ".join(study.title().split())
    return title if len(title) <= MAX_TITLE else f"{title[: MAX_TITLE - 3]}..."


def _terms(request: Request, study: Study, columns: Mapping[str, ColumnTerms], propensity: Fitted | None) -> Values:
    """Return the keys of `StudyCharter`, whose docstring explains each. Those that do not apply are left out."""
    terms: dict[str, Any] = {
        "study": with_model_in(study, Path()).to_json(),  # without the proposer's own folder
        "columns": {name: column.model_dump(mode="json", exclude_none=True) for name, column in columns.items()},
    }
    if propensity:
        terms["propensity_columns"] = list(model_columns(propensity))
    # Columns that the proposer computes from others go with their formulas.
    declared = declarations(request.dataset, [*columns, *terms.get("propensity_columns", ())])
    # One that replaces its source only adapts the proposer's file.
    if derived := {name: text for name, text in declared.items() if not is_replaced(name, declared)}:
        terms["derived"] = derived
    if study.on_shares:
        terms["engine"] = ENGINE
    if study.epsilon is not None:
        terms["rho"] = rho_for(study.epsilon)
    return terms

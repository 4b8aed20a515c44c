"""Writes the inputs, the totals and the shared metrics of a script's model beside its exported file."""

from pathlib import Path

import numpy as np

from p2pfl.core.inputs import INPUTS_FILE
from p2pfl.core.terms.shared import TOTALS_FILE
from p2pfl.core.text import printable
from p2pfl.models.input_export import exported_inputs, exported_totals
from p2pfl.node.disk.own_statistics import OWN_STATISTICS_OF
from p2pfl.node.disk.shared_values import FinalEvaluation, evaluations_in, final_evaluation
from p2pfl.node.disk.store import write_atomic
from p2pfl.node.monitoring.shared_metrics import METRICS_FILE, evaluation_lines, metrics_content
from p2pfl.report.trained_model import MemberModel


def export_shared(path: Path, trained: MemberModel) -> list[str]:
    """Write the files that belong to the model at `path`, and return lines about them.

    Those of an earlier export to the same path are removed, since they are of another model.
    """
    charter = trained.run.charter
    if not charter.is_script:
        return []
    totals_path = _beside(path, TOTALS_FILE)
    metrics_path = _beside(path, METRICS_FILE)
    inputs_path = _beside(path, INPUTS_FILE)
    for earlier in (totals_path, metrics_path, inputs_path):
        if earlier.is_file():
            earlier.unlink()
    is_site_model = OWN_STATISTICS_OF in trained.origin  # The shared metrics are those of the averaged statistics.
    evaluation = None if is_site_model else _evaluation_of(trained)
    lines = [] if is_site_model else evaluation_lines(charter, evaluation)
    if evaluation is not None:
        write_atomic(metrics_path, metrics_content(charter, evaluation))
        lines.append(f"{metrics_path}: these metrics")
    home = trained.peer.home
    if charter.model.inputs is not None:
        write_atomic(inputs_path, exported_inputs(charter, home.charter_path.parent, home.run_path))
        lines.append(f"{inputs_path}: the model's columns, their statistics, and its categories and classes")
    if charter.shared_statistics:
        write_atomic(totals_path, exported_totals(charter, home.charter_path.parent, home.run_path))
        lines.append(f"{totals_path}: the totals of secure_sum with which the model was trained")
    return [printable(line) for line in lines]


def _beside(model: Path, name: str) -> Path:
    if model.is_dir():
        return model / name
    return model.with_name(f"{model.name.removesuffix('.safetensors')}.{name}")


def _evaluation_of(trained: MemberModel) -> FinalEvaluation | None:
    """Return the shared metrics that were measured on this very model, if any."""
    run = trained.peer.home.run_path
    final = final_evaluation(run)
    if "monitor" in trained.origin:
        rounds = int(trained.origin["best_rounds"])
        if final is not None and final.rounds == rounds:  # It also has the arrays.
            return final
        metrics = next(each.metrics for each in evaluations_in(run) if each.rounds == rounds)
        return FinalEvaluation(rounds, {name: np.array(value, float) for name, value in metrics.items()})
    is_another = trained.is_finetuned or "unfinished" in trained.origin or "best_rounds" in trained.origin
    return None if is_another else final

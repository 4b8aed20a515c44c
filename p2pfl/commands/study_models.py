"""Finds the model of a study for `predict`, `evaluate`, `importance` and `export`, and exports it."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfl.core.errors import InvalidConfig

if TYPE_CHECKING:
    from p2pfl.models.study_model import StudyModel
    from p2pfl.node.consortium.client import JobHandle


def study_model(run: Path, job: "JobHandle | None", read: Sequence[str] = (), **options: object) -> "StudyModel | None":
    """Return the model of `job`, or of the folder or file `run`; None if that is no study. `read` is `--read`.

    Raises:
        InvalidConfig: the study has no model, or one of `options` is given, which only a training has.
    """
    from p2pfl.node.jobs.kind import KINDS

    is_folder = (
        any((run / name).is_file() for name in ("answer.json", "model.json")) and not (run / "peer.toml").exists()
    )
    if not (is_folder or run.suffix == ".json" if job is None else KINDS.get(job.kind) == "study"):
        return None
    for name in (name for name, value in options.items() if value):
        raise InvalidConfig(f"--{name} applies only to a training, and this is a study; leave it out")
    from p2pfl.models.study_model import StudyModel
    from p2pfl.node.jobs.study import ANSWER_FOLDER, table_path
    from p2pfl.studies.fitted import load_fitted
    from p2pfl.tables.read_options import NO_OPTIONS, options_of, with_answers
    from p2pfl.tables.table import Table, read_table

    if job is None:
        return StudyModel(load_fitted(run), options=with_answers(NO_OPTIONS, read))
    own = job.finished()
    reading = options_of(own.dataset.data)

    def own_table() -> tuple[Table, str]:
        return read_table(
            table_path(own.dataset), own.charter.columns, reading, every_row=True
        ), own.charter.study.where

    return StudyModel(load_fitted(own.folder / ANSWER_FOLDER), own.member, with_answers(reading, read), own_table)


def export_study(model: "StudyModel", output: Path) -> None:
    """Write a study's model as ONNX or JSON, by the ending of the file's name."""
    from p2pfl.node.disk.store import write_atomic

    if output.suffix.lower() == ".json":
        write_atomic(output, json.dumps(model.fitted.to_json()).encode())
    elif output.suffix.lower() != ".onnx" or not model.fitted.about.columns:
        raise InvalidConfig(
            f"{output}: write a study's model as .json, which XGBoost loads if it has trees, or as .onnx"
        )
    else:
        from p2pfl.models.study_onnx import study_onnx

        write_atomic(output, study_onnx(model.fitted, model.options))

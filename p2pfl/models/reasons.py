"""Reason codes: which columns of a row speak most for its label."""

import numpy as np

from p2pfl.models.table_model import Array, Inputs, TableModel
from p2pfl.node.disk.table_files import Column


def reason_columns(model: TableModel, inputs: Inputs, labels: Array | None, count: int) -> dict[str, Column]:
    """Return the columns `reason 1` with the name of a column, `effect 1` with its effect, and so on up to `count`.

    The reasons for a label are the columns that speak for it, so a row may have fewer than `count`. The reasons for a
    number, for which `labels` is None, are the columns that change it most in either direction.
    """
    effects = model.effects(inputs, labels)
    strengths = np.abs(effects) if labels is None else effects
    strongest = np.argsort(-strengths, axis=1, kind="stable")[:, :count]
    names = np.array(list(model.columns), object)
    rows = np.arange(inputs.rows)
    columns: dict[str, Column] = {}
    for rank, chosen in enumerate(strongest.T, 1):
        is_reason = strengths[rows, chosen] > 0
        columns[f"reason {rank}"] = np.where(is_reason, names[chosen], "").tolist()
        columns[f"effect {rank}"] = np.where(is_reason, effects[rows, chosen], np.nan)
    return columns

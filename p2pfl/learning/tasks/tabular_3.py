"""Version 3 of the task `tabular`: no row depends on another, and none is refused.

The model, the loss and the optimizer are those of version 2. What differs is the way from the file to the examples,
which noise for single rows needs: each row is translated by the terms alone (`p2pfl.tables.translate`), and held out by
its own hash (`p2pfl.tables.held_out`).

With noise, `p2pfl.learning.trainers.table_gradients` computes the gradients. Without it, a member trains with the
guards of `p2pfl.learning.tasks.tabular_guards`.
"""

from pathlib import Path

import torch

from p2pfl.core.table_terms import TableTerms
from p2pfl.learning.task import Data, Examples
from p2pfl.learning.tasks.tabular_2 import Tabular2
from p2pfl.tables.held_out import held_out_by_hash
from p2pfl.tables.translate import translate_table


class Tabular3(Tabular2):
    """Classes or a number from a table's row; see `Tabular2` for the model.

    `data` fails only if a setting is wrong, or if a file cannot be opened or lacks a column. No cell is an error, and
    both parts of its result may be empty.
    """

    def with_table(self, table: TableTerms) -> "Tabular3":
        """Return the task for a table."""
        return Tabular3(table)

    def _examples(self, path: Path) -> Examples:
        table = translate_table(path, self._terms(), clips_target=False)
        return Examples(torch.from_numpy(table.inputs), torch.from_numpy(table.targets))

    def _split(self, examples: Examples) -> Data:
        is_held_out = torch.from_numpy(held_out_by_hash(examples.inputs.numpy(), examples.targets.numpy()))
        train = Examples(examples.inputs[~is_held_out], examples.targets[~is_held_out])
        test = Examples(examples.inputs[is_held_out], examples.targets[is_held_out])
        return Data(train, test)

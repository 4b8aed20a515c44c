"""Users' code works with annotations that only a type checker can evaluate."""

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import torch

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.options import options_for
from p2pfl.learning.nested import call

if TYPE_CHECKING:
    from torch import Tensor


class Difference(torch.nn.Module):
    def forward(self, first: Tensor, second: Tensor | None) -> Tensor:
        return first - second


@dataclass
class Options:
    betas: tuple[float, float] = (0.9, 0.99)
    mask: Tensor | None = None
    masks: "list[Tensor] | None" = None


def test_a_model_is_called_by_its_signature():
    batch = {"second": torch.tensor(1), "first": torch.tensor(3), "labels": torch.tensor(0)}
    assert call(Difference(), batch) == 2


def test_an_option_is_checked_beside_fields_of_undefined_types():
    assert options_for(Options, {"betas": [0, 1]}, "options") == {"betas": (0.0, 1.0)}
    with pytest.raises(InvalidConfig, match="betas must be of type"):
        options_for(Options, {"betas": "high"}, "options")


@pytest.mark.parametrize("option", ["mask", "masks"])
def test_an_option_of_an_undefined_type_names_the_import(option):
    with pytest.raises(InvalidConfig, match="import it outside `if TYPE_CHECKING:`"):
        options_for(Options, {option: [1]}, "options")


def test_code_that_meets_users_code_reads_no_signature_itself():
    root = Path(p2pfl.__file__).parent
    files = [file for layer in ("learning", "script", "lab/dense") for file in (root / layer).rglob("*.py")]
    readers = ("inspect.signature(", "get_type_hints(")
    assert [file for file in files if any(reader in file.read_text() for reader in readers)] == []

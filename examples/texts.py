"""Classifies texts with a pretrained model of `transformers`. Use it as `texts.py:Texts`.

The setting `path` in a peer's `[data]` table names a CSV file with the columns `text` and `label`, a number from 0.
"""

import csv
from collections.abc import Iterable, Mapping
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from torch import nn
from transformers import AutoConfig, AutoModelForSequenceClassification, AutoTokenizer

import p2pfl


class Texts(p2pfl.Task):
    """Trains all layers. The model computes its loss itself."""

    starts_from = "start"  # a folder from save_pretrained, which only the author of the charter needs

    def model(self) -> nn.Module:
        """Return the model with random weights. Its configuration and its real weights come with the charter."""
        return AutoModelForSequenceClassification.from_config(AutoConfig.from_pretrained(self.pretrained))

    @cached_property
    def tokenizer(self) -> Any:
        """The tokenizer, which also comes with the charter."""
        return AutoTokenizer.from_pretrained(self.pretrained)

    def data(self, settings: Mapping[str, Any]) -> p2pfl.Data:
        """Return the rows as two lists, which are datasets. Each fifth is held out."""
        with Path(settings["path"]).open(encoding="utf-8-sig", newline="") as file:
            rows = list(csv.DictReader(file))
        train = [row for number, row in enumerate(rows) if number % 5]
        return p2pfl.Data(train[settings.get("index", 0) :: settings.get("peers", 1)], rows[::5])

    def collate(self, items: list[dict[str, str]]) -> dict[str, Any]:
        """Return the tokenizer's dict, with the labels."""
        return {
            **self._tokens([row["text"] for row in items]),
            "labels": torch.tensor([int(r["label"]) for r in items]),
        }

    def optimizer(self, parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        """Return AdamW."""
        return torch.optim.AdamW(parameters, lr=1e-4)

    def read_inputs(self, path: Path) -> Any:
        """Return the tokens of each line of a text file, for `p2pfl predict`."""
        return self._tokens(path.read_text("utf-8-sig").splitlines())

    def _tokens(self, texts: list[str]) -> Any:
        return self.tokenizer(texts, padding=True, truncation=True, max_length=128, return_tensors="pt")

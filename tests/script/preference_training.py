"""Runs TRL's `DPOTrainer` in a job that starts from other weights than the script. Needs the environment `trl`."""

import math
from pathlib import Path

import pytest
import torch
from datasets import Dataset
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast
from trl import DPOConfig, DPOTrainer

import p2pfl
from tests.script.stand_in import Crash, StandIn

WORDS = ["end", "it", "is", "good", "bad"]


def network(seed):
    torch.manual_seed(seed)
    sizes = {"vocab_size": len(WORDS), "n_embd": 8, "n_layer": 1, "n_head": 2, "n_positions": 8}
    return GPT2LMHeadModel(GPT2Config(initializer_range=0.5, bos_token_id=0, eos_token_id=0, **sizes))


def losses():
    words = Tokenizer(models.WordLevel({word: number for number, word in enumerate(WORDS)}, "end"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    plain = {"use_cpu": True, "bf16": False, "save_strategy": "no", "report_to": [], "disable_tqdm": True}
    trainer = DPOTrainer(
        str(Path("base").absolute()),
        args=DPOConfig("output", max_steps=4, learning_rate=0.01, logging_steps=1, **plain),
        train_dataset=Dataset.from_list([{"prompt": "it is", "chosen": " good", "rejected": " bad"}] * 8),
        processing_class=PreTrainedTokenizerFast(tokenizer_object=words, eos_token=WORDS[0], pad_token=WORDS[0]),
        callbacks=[p2pfl.HuggingFaceCallback("bank")],
    )
    trainer.train()
    return [log["loss"] for log in trainer.state.log_history if "loss" in log]


network(0).save_pretrained("base")
with StandIn(network(1), 4).as_peer():
    straight = losses()
assert straight[0] == pytest.approx(math.log(2)), "the policy has no margin over its reference"
with StandIn(network(1), 4, crash_before=2).as_peer():
    with pytest.raises(Crash):
        losses()
    assert losses() == pytest.approx(straight[2:])

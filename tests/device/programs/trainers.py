"""Trains in bfloat16 with `lightning`, or with Hugging Face's `trainer`."""

import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import p2pfl
from tests.device.programs.ending import note_weights

y = torch.randint(2, (1200,))
x = torch.randint(10, (1200, 8)) + 10 * y[:, None]
rows, held_out = p2pfl.partition(TensorDataset(x[200:], y[200:])), TensorDataset(x[:200], y[:200])


def with_lightning():
    import lightning

    class Words(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = nn.Sequential(nn.Embedding(20, 8), nn.Flatten(), nn.Linear(64, 2))

        def training_step(self, batch):
            scores = self.layers(batch[0])
            assert (scores.dtype, scores.is_cpu) == (torch.bfloat16, False)
            return nn.functional.cross_entropy(scores, batch[1])

        def validation_step(self, batch):
            self.log("accuracy", (self.layers(batch[0]).argmax(1) == batch[1]).float().mean())

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.02, fused=True)

    model = Words()
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    callbacks = [p2pfl.LightningCallback()]
    trainer = lightning.Trainer(max_epochs=4, devices=1, precision="bf16-mixed", callbacks=callbacks, **quiet)
    trainer.fit(model, DataLoader(rows, 32, shuffle=True), DataLoader(held_out, 100))
    return model


def with_trainer():
    import transformers

    sizes = {"vocab_size": 20, "hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = transformers.BertForSequenceClassification(transformers.BertConfig(**sizes, intermediate_size=32))
    options = {"num_train_epochs": 4, "learning_rate": 3e-3, "eval_strategy": "epoch", "save_strategy": "no"}
    transformers.Trainer(
        model=model,
        args=transformers.TrainingArguments("output", bf16=True, disable_tqdm=True, **options),
        train_dataset=[{"input_ids": tokens, "label": label} for tokens, label in rows],
        eval_dataset=[{"input_ids": tokens, "label": label} for tokens, label in held_out],
        compute_metrics=lambda each: {"accuracy": (each.predictions.argmax(1) == each.label_ids).mean()},
        callbacks=[p2pfl.HuggingFaceCallback()],
    ).train()
    assert model.device.type != "cpu"
    return model


note_weights({"lightning": with_lightning, "trainer": with_trainer}[sys.argv[1]]())

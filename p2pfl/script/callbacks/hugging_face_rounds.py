"""Ends the rounds of a `transformers.Trainer`, whatever it logs."""

from typing import Any

import torch

from p2pfl.script.callbacks.rounds import TrainerRounds


class RoundEnds:
    """Ends a round after its last step, and before the trainer evaluates and saves, which so get the average.

    No hook is sure to come at that point, or to have the loss: a subclass may rename or drop what the trainer logs.
    So this wraps the method to which the trainer passes its running sum of losses after each step.
    """

    def __init__(self, rounds: TrainerRounds, trainer: Any) -> None:
        self._rounds = rounds
        self._trainer = trainer
        self.steps = 0
        """How many steps this round has had."""
        self._loss_sum: torch.Tensor | float = 0.0
        self._counted: torch.Tensor | float = 0.0
        """The part of the trainer's running sum that is counted already. A log sets that sum to 0."""
        trainer._maybe_log_save_evaluate = self._after_step

    def remove(self) -> None:
        del self._trainer._maybe_log_save_evaluate

    def _after_step(self, tr_loss: torch.Tensor, *arguments: Any, **options: Any) -> None:
        trainer = self._trainer
        self._loss_sum += tr_loss.detach() - self._counted
        if self.steps and self._rounds.steps.is_round_due():
            self._end_round()
        type(trainer)._maybe_log_save_evaluate(trainer, tr_loss, *arguments, **options)
        self._counted = tr_loss.detach().clone()

    def _end_round(self) -> None:
        trainer = self._trainer
        loss = trainer.accelerator.gather(self._loss_sum).mean().item() / self.steps
        self._loss_sum = 0.0
        self.steps = 0
        self._rounds.next_round(loss)
        if self._rounds.is_finished:  # After missed rounds or early stopping, the trainer does not expect the end.
            args, control = trainer.args, trainer.control
            control.should_training_stop = True
            control.should_save |= args.save_strategy == "steps"
            control.should_evaluate |= args.eval_strategy == "steps" and args.metric_for_best_model is not None

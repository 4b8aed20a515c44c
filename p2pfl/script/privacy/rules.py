"""What a job with DP-SGD refuses in a script. Others see a member fail, so no refusal here depends on a row."""

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.node.jobs.training.script.values import Values, checked_statistics
from p2pfl.script.warning import Mistake

NO_DP = (
    "federation.private: this job has no DP-SGD, and so no budget for private steps; add --epsilon 3 to p2pfl run in "
    "a trial, or to p2pfl propose"
)
ONLY_ONCE = "federation.private: call it once, before `for round in federation`; join datasets with ConcatDataset"
ONE_MODULE = (
    "p2pfl.join: this job has DP-SGD, which calls the model itself, and so takes no dict or list of modules; put them "
    "into one nn.Module with a forward, and an EMA into keep"
)
NO_BATCHES = (
    "federation.batches: this job has DP-SGD, which draws its own batches; write `for _ in private: optimizer.step()`"
)
NO_SUM = (
    "p2pfl.secure_sum: this job has DP-SGD, and exact totals would show single rows; scale by public constants, such "
    "as known ranges or published means"
)
NO_HELD_OUT = (
    "p2pfl.join: this job evaluates with DP; before the loop write federation.private(train_set, loss=..., "
    "held_out=validation_set), or give the trainer's callback held_out=, which is [] at a member without such rows"
)
READY_MADE = "a ready-made schedule, whose length may follow from the number of rows"
BOTH_PERSONS = "federation.private: with held_out=, give both persons= and held_out_persons=, or neither"
ROWS_NOT_COUNTED = Mistake(
    "rows-not-counted", "some rows of held_out= are not in the metrics: {reason}", "", caller="federation.private"
)
EVALUATION_UNDONE = Mistake(
    "evaluation-undone",
    "evaluate= changes {name}, which the model or the loss can read, and DP-SGD undoes that",
    "keep results in a variable that neither of them uses",
)


def unsupported(what: str) -> InvalidConfig:
    """Return the error for a way of training that cannot make private steps."""
    return InvalidConfig(
        f"p2pfl.join: this job has DP-SGD, which does not work with {what}; train with PyTorch in one process, or "
        "propose the job without --epsilon"
    )


def refusal(what: str, step: str) -> InvalidConfig:
    """Return the error for a trainer's setting with which DP-SGD would silently train something else."""
    return InvalidConfig(f"p2pfl: this job has DP-SGD, which does not work with {what}; {step}")


def statistics_for(charter: Charter, values: Values) -> Values:
    """Return the arguments of `secure_sum` in the job's types. Raises `InvalidConfig` if the job does not sum them."""
    if charter.is_private_script:
        raise InvalidConfig(NO_SUM)
    return checked_statistics(charter.shared_statistics, values)

"""How far an honest member moves the model in a round, by the charter and the task."""

from p2pfl.core.charter import Charter
from p2pfl.learning.task import Task
from p2pfl.learning.training_terms import algorithm_of


def honest_step(task: Task, charter: Charter) -> float:
    """Return the L2 norm by which a member's model may differ from the last average; 0 if nothing limits it.

    Unless `VectorLayout.is_clipped`, this says nothing of the vector's other sections, or of the first average.
    """
    training = charter.training
    if charter.task.table is None and type(task).measure is not Task.measure and not charter.exempts_statistics:
        return 0.0  # It may write statistics in any round.
    algorithm = algorithm_of(training, charter.averaging)
    outer_step = training.traits.outer_step
    if algorithm is not None and outer_step is not None:
        return training.clip_norm * outer_step(algorithm.options())
    if training.loss_patience is None:
        return training.clip_norm
    # Members return to the best average, `patience` rounds back, whose loss they learned a round later.
    return training.clip_norm * (training.loss_patience + 1)

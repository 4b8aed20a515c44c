"""Judges a personalized or fine-tuned model by its own figures, if the member's data rejects the global one."""

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.held_out_check import Metrics
from p2pfl.core.terms.shared import EXAMPLES
from p2pfl.core.text import printable
from p2pfl.models.model import Model, TableModelAdapter
from p2pfl.models.personal.table_models import GlobalModel, PersonalModel
from p2pfl.models.task_model import TaskModel, metrics_of
from p2pfl.node.disk.mistakes_file import Mistake
from p2pfl.node.disk.own_figures import read_figures
from p2pfl.node.jobs.training.better_model import check_other, personalized_metrics
from p2pfl.report.trained_model import TrainedModel

ALL_THE_SAME = "to use it all the same, add --unfinished"


def judge_finetuned(model: Model, fault: Mistake, *, as_network: bool) -> str:
    """Return the warning with which a model of `--finetuned` may be used, although the result has this fault.

    Args:
        model: what `open_model` has returned.
        fault: why the member's data rejects the global model.
        as_network: whether it is to be written to a file that can hold only a network.

    Raises:
        InvalidConfig: the member's data rejects this model too, or its figures are unknown.
    """
    inner = model.model if isinstance(model, TableModelAdapter) else model
    if isinstance(inner, PersonalModel):
        if as_network:  # That would be a third model, which nobody has measured.
            raise InvalidConfig(
                f"{fault.problem}, and safetensors would only get that model after further rounds; for the "
                "personalized model, write a file that ends in .onnx"
            )
        kind, run = "personalized", inner.network.trained.peer.home.run_path
        metrics = personalized_metrics(run)
    elif isinstance(inner, GlobalModel | TaskModel):
        kind, run = "fine-tuned", inner.trained.peer.home.run_path
        metrics = _measured(inner.trained, fault)
    else:
        raise TypeError(type(inner))
    if (check := check_other(read_figures(run), metrics)) is None:
        raise InvalidConfig(f"{fault.problem}, and the {kind} model has no figure to judge it by; {ALL_THE_SAME}")
    figure = f"the {kind} model has {printable(check.gain.metric)} {check.gain.after:.4g}"
    if check.is_rejected:
        raise InvalidConfig(f"{fault.problem}, and {figure}, which is rejected too; {fault.advice}; {ALL_THE_SAME}")
    return f"warning: this member's held-out data rejects the global model; {figure}, and passes"


def _measured(trained: TrainedModel, fault: Mistake) -> Metrics:
    try:
        held_out = trained.data().test
    except InvalidConfig as error:
        raise InvalidConfig(
            f"{fault.problem}, so the fine-tuned model must be measured first: {error}; {ALL_THE_SAME}"
        ) from error
    return {EXAMPLES: len(held_out), **metrics_of(trained, trained.model, held_out)}

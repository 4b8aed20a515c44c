"""Gives a member's model that member's own running statistics of batch norm, for `p2pfl export --own-statistics`."""

from dataclasses import replace

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.disk.own_statistics import (
    OWN_STATISTICS_OF,
    OwnStatisticsFiles,
    is_judged_with_own,
    warning_about_plain_model,
)
from p2pfl.report.trained_model import MemberModel, TrainedModel

NOT_WITH_DP = "--own-statistics does not work with differential privacy, because those have no noise; leave it out"
NONE_KEPT = (
    "--own-statistics: {member} has none from this job; they need a script with a model of PyTorch, whose batch norm "
    "is trained and averaged, under p2pfl 0.10.0 or later; leave the option out"
)
NONE_FOR_EARLIER = "--own-statistics: this member has them only for other rounds' models; leave the option out"
WHICH = (
    "the script of {member} has validated and saved this model with that site's own statistics of batch norm; add "
    "--own-statistics to deploy it there, or --averaged-statistics for the global model, as for --start"
)


def with_own_statistics(trained: TrainedModel, *, is_last: bool) -> TrainedModel:
    """Put them into `trained.model`, and return that with its origin. `is_last` is False for `--best`.

    Raises:
        InvalidConfig: the job has DP, or its script has kept no statistics.
    """
    from p2pfl.learning.tensors.raw_torch import raw_of, tensor_of  # noqa: PLC0415 - loads torch

    charter = trained.run.charter
    if charter.privacy is not None:
        raise InvalidConfig(NOT_WITH_DP)
    run = trained.peer.home.run_path
    origin = dict(trained.origin)
    tensors = trained.model.state_dict(keep_vars=True)
    files = OwnStatisticsFiles(run, charter.training)
    is_newest = is_last and "best_rounds" not in origin
    own = files.of_model({name: raw_of(tensor) for name, tensor in tensors.items()}, is_last=is_newest)
    if own is None:
        raise InvalidConfig(NONE_FOR_EARLIER if files.latest() else NONE_KEPT.format(member=trained.peer.name))
    for name in own.statistics.keys() & tensors.keys():
        tensors[name].data = tensor_of(own.statistics[name]).to(tensors[name].dtype)
    origin |= {OWN_STATISTICS_OF: trained.peer.name, "own_statistics_rounds": str(own.rounds)}
    return replace(trained, origin=origin)


def verify_is_unambiguous(trained: MemberModel) -> None:
    """Raise `InvalidConfig` if the member's figures are not those of the global model, so that the user must choose."""
    if is_judged_with_own(trained.peer.home.run_path):
        raise InvalidConfig(WHICH.format(member=trained.peer.name))


def has_judged_statistics(trained: MemberModel) -> bool:
    """Return whether a model has the statistics of batch norm with which the member's script has evaluated."""
    return (OWN_STATISTICS_OF in trained.origin) == is_judged_with_own(trained.peer.home.run_path)


def own_statistics_lines(trained: MemberModel) -> list[str]:
    """Return what `export` says of a model's statistics of batch norm."""
    if OWN_STATISTICS_OF not in trained.origin:
        return list(filter(None, [warning_about_plain_model(trained.peer.home.run_path)]))
    if not (rounds := int(trained.origin["own_statistics_rounds"])):
        return ["warning: this member had not trained before that model, so its batch norm has no own statistics"]
    return [f"batch norm has this member's own statistics from round {rounds}, so keep the file at this site"]

"""Makes a training peer's *plan*: what its protocol needs to know of the charter and of the task.

The *charter* is the settings that all members have signed. With changing groups or with masks, the plan is a
`GroupPlan`; for plain averaging with the neighbors in a fixed graph, it is a `Plan`. `setup.py` calls `plan_for`.

Peers average one flat vector. It begins with the model's values. Some algorithms and encodings append *extra values*,
such as a tracked gradient; a trainer's `fixed` is their number.
"""

from dataclasses import replace

import numpy as np

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ids import PeerId
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.norm_bound import NormBound
from p2pfl.gossip.overlay.plan import Plan
from p2pfl.gossip.statistics_bound import Statistics, Variances
from p2pfl.learning.constants import float_buffers
from p2pfl.learning.task import Task
from p2pfl.learning.tensor_names import running_variances
from p2pfl.learning.trainers.make_trainer import largest_step
from p2pfl.learning.trainers.ranges import MaskedTrainer, positions_of
from p2pfl.learning.trainers.step_size import honest_step
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.learning.training_terms import vectors_of

GATHER_SECONDS = 10.0
"""How long the peers wait for absent members before round 0, if the charter continues an earlier training. A guess: the
running peers have just agreed on the starting model, and a member that comes later catches up."""


def plan_for(charter: Charter, me: PeerId, task: Task, trainer: Trainer | MaskedTrainer, size: int) -> Plan | GroupPlan:
    """Return a peer's plan with all that depends on its task, for an averaged vector of `size` values."""
    plan = _plan_of(charter, me, size, trainer.fixed, largest_step(task, charter))
    plan = replace(plan, norm_bound=_norm_bound_of(charter, task, trainer, size))
    return plan if charter.continues is None else replace(plan, gather=GATHER_SECONDS)


def _plan_of(charter: Charter, me: PeerId, parameters: int, fixed: int, max_step: float) -> Plan | GroupPlan:
    """Return what a peer's protocol needs to know of the charter.

    Args:
        charter: the charter.
        me: this peer's id.
        parameters: the length of the averaged vector.
        fixed: the number of extra values at its end.
        max_step: the largest L2 norm by which a round's local steps move it; 0 for no limit.

    Raises:
        InvalidConfig: the topology does not exist for this many members, or nothing limits the norm of an update that
            members have to prove.
    """
    if charter.averaging.topology == "groups" or charter.averaging.masks == "on":
        plan = replace(GroupPlan.for_peer(charter, me), parameters=parameters, fixed=fixed, max_step=max_step)
        if plan.are_measured and not max_step:
            raise InvalidConfig(
                "averaging.defense is norm-check, and the task's `measure` writes statistics into the model, which no "
                "norm limits; remove `measure` from the task, or defense from the charter"
            )
        return plan
    return replace(Plan.for_peer(charter, me), parameters=parameters, max_step=max_step)


def _norm_bound_of(charter: Charter, task: Task, trainer: Trainer | MaskedTrainer, size: int) -> NormBound | None:
    """Return the bound on how far an average may move the model, for an averaged vector of `size` values."""
    # If the algorithm averages further vectors beside the model, the bound covers them too, because false ones would
    # enter all later updates. Otherwise it covers only the model's values.
    has_further_vectors = vectors_of(charter.training, charter.averaging) > 1
    bounded_values = size if has_further_vectors else min(trainer.size, size - trainer.fixed)
    # The bound follows from the charter if that limits a step, and otherwise from the steps that this peer measures.
    bound = NormBound.of(charter, honest_step(task, charter), bounded_values)
    bound = bound or NormBound.by_own_steps(charter, bounded_values)
    if bound is None:
        return None
    if charter.averaging.bounds is not None:
        bound = replace(bound, variances=_variances_of(trainer))
    bound = _with_statistics(bound, trainer)
    places = trainer.places if isinstance(trainer, MaskedTrainer) else None
    if places is None or not charter.exempts_statistics or bound.has_table_statistics:
        return bound
    # A value that changes its place makes a long step in the vector, so no place may count in the vector's norm.
    bound = replace(bound, exempt=Statistics(*places))
    averaging = charter.averaging
    if averaging.max_change is not None or averaging.parts_key is not None:
        return bound  # Compressed, such a change takes several rounds. Only the looser limit of statistics allows that.
    return replace(bound, statistics=None, buffers=bound.statistics)


def _variances_of(trainer: Trainer | MaskedTrainer) -> Variances | None:
    """Return where the averaged vector has running variances; None if nowhere."""
    names = running_variances(float_buffers(trainer.model))
    if not names:
        return None
    shared = trainer.shared_positions(positions_of(trainer.model, names))
    offsets = np.zeros(len(shared), np.float32)
    if isinstance(trainer, MaskedTrainer):
        if trainer.center is not None:
            offsets = trainer.center[shared]
        if trainer.places is not None:
            positions, factors = trainer.places
            return Variances(positions[:, np.isin(positions, shared).any(axis=0)], factors, offsets)
    return Variances(shared[None], np.ones(1), offsets)


def _with_statistics(bound: NormBound, trainer: Trainer | MaskedTrainer) -> NormBound:
    """Return the bound with the places of the statistics: the exempt ones, and those with a limit of their own."""
    exempt = trainer.shared_positions(trainer.exempt)
    if isinstance(trainer, MaskedTrainer) and trainer.places is not None:
        positions, factors = trainer.places
    else:
        positions, factors = exempt[None], np.ones(1)
    is_exempt = np.isin(positions, exempt).any(axis=0)
    return replace(
        bound,
        statistics=None if is_exempt.all() else Statistics(positions.compress(~is_exempt, axis=1), factors),
        exempt=Statistics(positions.compress(is_exempt, axis=1), factors) if is_exempt.any() else None,
    )


def neighbor_names(plan: Plan | GroupPlan) -> tuple[str, ...]:
    """Return the names of the members that a peer connects to."""
    if isinstance(plan, GroupPlan):
        return tuple(plan.names[place] for place in plan.neighbors)
    return tuple(plan.names[peer] for peer in plan.weights)

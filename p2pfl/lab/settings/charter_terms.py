"""Turns a scenario, the settings of a simulation, into a charter, the agreement under which real peers train.

That is needed in two places. The simulator's engine `simnet` runs the code of real peers, and gets a whole charter from
`charter_of`. A user who goes from a simulation to a real training gets the settings for a draft from `draft_terms`.

The other engine, `dense`, simulates more than real peers can do. `verify_peers` refuses such settings.
"""

from typing import Any, Literal, get_args

from pydantic import ValidationError

from p2pfl.core.charter import Charter, Member
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms import (
    NOT_FOR_PEERS,
    PROTECTION,
    AveragingTerms,
    ModelTerms,
    PrivacyTerms,
    SecurityTerms,
    TaskTerms,
    TrainingTerms,
)
from p2pfl.gossip.group.feasibility import averaging_faults, privacy_faults
from p2pfl.lab.settings.noise import noise_of_scenario
from p2pfl.lab.settings.plugins import attack_of
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.theory.catalog import SCHEDULES
from p2pfl.lab.theory.robust import MedianOfGroups, NormChecked
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.learning.loading.class_files import is_own, short

MAX_PEERS = 256
"""The most peers on the engine simnet: a guess at how long anybody waits."""
ONLY_SIMULATED = ("attackers", "faults", "stopping", "participation")
"""Settings that only a simulation has."""


def _verify_terms(scenario: Scenario) -> None:
    """Check that a charter can name the scenario's compression, defense, algorithm and topology."""
    if scenario.compression.name != "none":
        raise InvalidConfig(
            "compression: real peers compress with averaging.bits and random_parts; set these, or take the engine "
            '"dense"'
        )
    if scenario.defense.rule not in ("none", MedianOfGroups.name, NormChecked.name):
        raise InvalidConfig('defense: real peers do not support it yet; leave it out, or take the engine "dense"')
    name = scenario.training.algorithm
    if is_own(name):  # a class in a user's file
        raise InvalidConfig(
            "training.algorithm: real peers do not support your own yet; take one that docs/reference/settings.md "
            'lists, or the engine "dense"'
        )
    if name in NOT_FOR_PEERS:  # It maps each such algorithm to the reason.
        raise InvalidConfig(f'real peers do not support it: {NOT_FOR_PEERS[name]}, or take the engine "dense"')
    charter_topologies = get_args(AveragingTerms.model_fields["topology"].annotation)
    topologies = [topology for topology in charter_topologies if topology in SCHEDULES]  # those that the lab also has
    if scenario.averaging.topology not in topologies:
        raise InvalidConfig(
            f"averaging.topology: real peers do not support {short(scenario.averaging.topology)}; take one of "
            f'{", ".join(topologies)}, or the engine "dense"'
        )
    if scenario.averaging.options:
        raise InvalidConfig("averaging.options: topologies of real peers have no options; leave them out")


def verify_peers(scenario: Scenario) -> None:
    """Check that real peers support all settings of a scenario.

    Raises:
        InvalidConfig: a setting is not supported.
    """
    _verify_terms(scenario)
    if scenario.participation < 1:
        raise InvalidConfig(
            "participation: real peers all take part in every round; leave it out, set faults.leave for peers that are "
            'away, or take the engine "dense"'
        )
    if scenario.faults.missed:
        raise InvalidConfig(
            "faults.missed: real peers repeat what is lost, so an exchange does not fail on its own; set faults.loss, "
            'leave or parts, or take the engine "dense"'
        )
    if scenario.averaging.gossip_steps > 1 or scenario.averaging.global_every:
        raise InvalidConfig(
            "averaging: real peers average once in a round, and never all together; leave out gossip_steps and "
            'global_every, or take the engine "dense"'
        )
    if scenario.training.schedule != "constant":
        raise InvalidConfig(
            "training.schedule: real peers have the learning rate of the task's optimizer; leave it out, or take the "
            'engine "dense"'
        )
    attack = attack_of(scenario)
    if attack is not None and not attack.alone:
        raise InvalidConfig(
            f"attackers.attack: {attack.name} needs to know what others send in the same round, which real peers do "
            'not; take another attack, or the engine "dense"'
        )
    if scenario.peers > MAX_PEERS:
        raise InvalidConfig(f'{scenario.peers} peers; the engine "simnet" takes {MAX_PEERS} at most')


def charter_of(scenario: Scenario, parameters: int, steps: int, seed: int) -> Charter:
    """Return the charter with which the engine simnet runs a scenario.

    Args:
        scenario: the scenario.
        parameters: the number of parameters of the model.
        steps: the number of local steps in a round.
        seed: determines the groups.

    Raises:
        InvalidConfig: a charter cannot have these settings.
    """
    training = {key: getattr(scenario.training, key) for key in TrainingTerms.model_fields}
    training["options"] = scenario.training.options or None
    training["local_steps"] = steps
    training["learning_rate"] = scenario.training.learning_rate or None
    if _is_d_psgd(scenario):
        training["algorithm"] = "d-psgd"
    averaging = {key: getattr(scenario.averaging, key) for key in AveragingTerms.model_fields}
    averaging["protection"] = PROTECTION  # the highest level, as in every new charter
    averaging["defense"] = _defense(scenario)
    privacy = _privacy(scenario)
    names = [f"peer-{place}" for place in range(scenario.peers)]
    # Which of the model's values are averaged: all floats (None) of a built-in task, and else those that are trained.
    averaged: Literal["trained"] | None = None if scenario.data.task in BUILT_IN else "trained"
    try:
        charter = Charter(
            name=f"{scenario.name}-{seed}",
            # The simulator has loaded the task and the model already, so their files and hashes are placeholders.
            task=TaskTerms(source=scenario.data.task.rpartition("/")[2], sha256="0" * 64),
            model=ModelTerms(file="m.safetensors", sha256="0" * 64, parameters=parameters, averaged=averaged),
            training=TrainingTerms(**training),
            averaging=AveragingTerms(**averaging),
            privacy=None if privacy is None else PrivacyTerms(**privacy),
            members=tuple(Member(name=name, peer_id=name, addresses=("/memory",)) for name in names),
        )
    except ValidationError as error:
        reason = error.errors()[0]["msg"].removeprefix("Value error, ")
        raise InvalidConfig(f"real peers cannot run this: {reason}") from error
    faults = averaging_faults(scenario.peers, charter.averaging) or privacy_faults(charter)
    if faults:
        raise InvalidConfig(faults[0])
    return charter


def _is_d_psgd(scenario: Scenario) -> bool:
    """Return whether the algorithm is local-sgd without options. A charter calls that d-psgd, its default."""
    return scenario.training.algorithm == "local-sgd" and not scenario.training.options


def _defense(scenario: Scenario) -> str | None:
    """Return the charter's `averaging.defense`."""
    return None if scenario.defense.rule == "none" else scenario.defense.rule


def _privacy(scenario: Scenario) -> dict[str, Any] | None:
    """Return the table [privacy] of a charter; None if there is no noise.

    Raises:
        InvalidConfig: privacy.survivors is too small.
    """
    noise = noise_of_scenario(scenario)
    terms = scenario.privacy
    if noise is None:
        return None
    table: dict[str, Any] = {"noise": noise.multiplier, "epsilon": terms.epsilon, "delta": terms.delta}
    return table | ({} if terms.survivors is None else {"survivors": terms.survivors})


def draft_terms(scenario: Scenario) -> tuple[dict[str, dict[str, Any]], list[str]]:
    """Return the tables of a charter's draft, and a line for each setting of the scenario that a charter cannot have.

    The tables contain only what the scenario sets explicitly. Everything else gets the charter's defaults; so masks are
    on.

    Raises:
        InvalidConfig: real peers do not support a setting.
    """
    _verify_terms(scenario)
    given = scenario.model_dump(exclude_unset=True)
    tables: dict[str, dict[str, Any]] = {}
    for name, kind in (("training", TrainingTerms), ("averaging", AveragingTerms), ("security", SecurityTerms)):
        tables[name] = {key: value for key, value in given.get(name, {}).items() if key in kind.model_fields}
    if (defense := _defense(scenario)) is not None:
        tables["averaging"]["defense"] = defense
    if _is_d_psgd(scenario):
        tables["training"].pop("algorithm", None)
    if not scenario.training.learning_rate:
        tables["training"].pop("learning_rate", None)
    privacy = _privacy(scenario)
    if privacy is not None:
        tables["privacy"] = privacy
    return tables, _left_out(scenario, given)


def _left_out(scenario: Scenario, given: dict[str, Any]) -> list[str]:
    """Return a line for each setting that a charter cannot have. `given` has those that the scenario sets itself."""
    left_out = [f"{name}: only for simulations" for name in (*ONLY_SIMULATED, "engine", "cost") if name in given]
    if scenario.training.epochs:
        left_out.append("training.epochs: a charter counts local_steps; set them")
    for table, key in (("training", "schedule"), ("averaging", "gossip_steps"), ("averaging", "global_every")):
        if key in given.get(table, {}):
            left_out.append(f"{table}.{key}: only for simulations")
    if scenario.sweep:
        left_out.append(
            f"sweep of {', '.join(scenario.sweep)}: a charter has one value of each; --set KEY=VALUE chooses it"
        )
    if "data" in given:
        left_out.append("data: each member names its own data in its peer.toml")
    return left_out

"""Turns a scenario, the settings of a simulation, into a charter, the agreement under which real peers train.

That is needed in two places. The simulator's engine `simnet` runs the code of real peers, and gets a whole charter from
`charter_of`. A user who goes from a simulation to a real training gets the settings for a draft from `draft_terms`.

The other engine, `dense`, simulates more than real peers can do. `verify_peers` refuses such settings.
"""

from collections.abc import Mapping
from typing import Any

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.privacy import Budget
from p2pfl.core.terms import NOT_FOR_PEERS, AveragingTerms, TrainingTerms
from p2pfl.gossip.group.feasibility import averaging_faults, privacy_faults
from p2pfl.gossip.overlay.topology import overlay_of
from p2pfl.lab.settings.noise import noise_of_scenario
from p2pfl.lab.settings.plugins import attack_of
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.settings.scenario_graph import graph_of, graph_terms, simulated_consortium
from p2pfl.lab.settings.tables.rounds import FIXED_GRAPHS, GRAPHS_OF_PEERS
from p2pfl.lab.theory.robust import MedianOfGroups, NormChecked
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.learning.loading.class_files import is_own
from p2pfl.learning.trainers.own_algorithm import pinned
from p2pfl.node.charter.defaults import new_draft, with_defaults
from p2pfl.node.charter.noise_terms import with_least_noise

NOT_SIMULATED: Mapping[str, str] = {
    "name": "a scenario has its own",
    "version": "a scenario is one training",
    "continues": "a scenario is one training",
    "members": "peers says how many there are",
    "invited": "peers says how many there are",
    "relays": "all peers reach each other directly",
    "forwarding": "all peers reach each other",
    "salts": "the seed draws the groups",
    "signatures": "nobody has to agree",
    "task": "[data] names the task; a table's columns are drafted from data.settings.path",
    "model": "the task and the seed give the initial model",
    "contributions": "they are measured after the training, and need the consortium's ledger",
    "shared": "only scripts share statistics and metrics",
    "parameters": "only scripts have them",
    "hints": "only scripts have them",
    "script": "a scenario runs a task, and no script",
    "series": "a scenario is one training",
    "training.algorithm_file": "it follows from the file that training.algorithm names",
    "training.monitor": "it needs a script's shared metrics",
    "training.monitor_mode": "it belongs to training.monitor",
    "training.share_moments": "only scripts share Adam's second moments",
    "averaging.defense": "defense.rule says it",
    "security": "ciphers change no model; [cost] has no time for computing them",
}
"""The keys and tables of a charter that a run does not follow, each with the reason. It follows all others."""
WITHOUT_DEFAULT = ("averaging.regroup", "averaging.bounds", "training.steps_max", "training.options")
"""These keys are the scenario's, and get no default of a draft: the engine dense reads them, too, and both agree."""
MAX_PEERS = 256
"""The most peers on the engine simnet: a guess at how long anybody waits."""
ONLY_SIMULATED = ("attackers", "faults", "stopping", "participation")
"""Settings that only a simulation has."""


def _verify_terms(scenario: Scenario) -> None:
    """Check that a charter can name the scenario's compression, defense, algorithm and topology."""
    if scenario.compression.name != "none":
        raise InvalidConfig("compression: real peers compress with averaging.bits and random_parts; set these instead")
    if scenario.defense.rule not in ("none", MedianOfGroups.name, NormChecked.name):
        raise InvalidConfig("defense: real peers do not support it yet; leave it out")
    name = scenario.training.algorithm
    if name in NOT_FOR_PEERS:  # It maps each such algorithm to the reason.
        raise InvalidConfig(f"real peers do not support it: {NOT_FOR_PEERS[name]}")
    averaging = scenario.averaging
    if is_own(averaging.topology):
        graph_of(scenario)
    elif averaging.topology not in ("groups", *FIXED_GRAPHS):
        raise InvalidConfig(
            f"averaging.topology: real peers do not support {averaging.topology}; take one of "
            f"groups, {', '.join(GRAPHS_OF_PEERS)}, or another fixed graph"
        )
    if averaging.topology == "stars" and averaging.masks == "off":
        raise InvalidConfig("averaging.topology: real peers average in stars only under masks; set masks to on")
    if not averaging.is_graph and averaging.options:
        raise InvalidConfig("averaging.options: groups of real peers have no options; set averaging.group_size instead")


def verify_peers(scenario: Scenario) -> None:
    """Check that real peers support all settings of a scenario.

    Raises:
        InvalidConfig: a setting is not supported.
    """
    _verify_terms(scenario)
    if scenario.participation < 1:
        raise InvalidConfig(
            "participation: real peers all take part in every round; leave it out; faults.leave takes peers away"
        )
    if scenario.faults.missed:
        raise InvalidConfig(
            "faults.missed: real peers repeat what is lost, so an exchange does not fail on its own; set faults.loss, "
            "leave or parts"
        )
    if scenario.averaging.gossip_steps > 1 or scenario.averaging.global_every:
        raise InvalidConfig(
            "averaging: real peers average once in a round, and never all together; leave out gossip_steps and "
            "global_every"
        )
    if scenario.training.schedule != "constant":
        raise InvalidConfig(
            "training.schedule: real peers have the learning rate of the task's optimizer; leave it out"
        )
    attack = attack_of(scenario)
    if attack is not None and not attack.alone:
        raise InvalidConfig(
            f"attackers.attack: {attack.name} needs to know what others send in the same round, which real peers do "
            "not; take another attack"
        )
    if scenario.peers > MAX_PEERS:
        raise InvalidConfig(f'{scenario.peers} peers; the engine "simnet" takes {MAX_PEERS} at most; take fewer')


def charter_of(scenario: Scenario, parameters: int, steps: int, seed: int) -> Charter:
    """Return the charter with which the engine simnet runs a scenario.

    Args:
        scenario: the scenario.
        parameters: the number of parameters of the model.
        steps: the number of local steps in a round that `training.epochs` stands for, if it is set.
        seed: determines the groups.

    Raises:
        InvalidConfig: a charter cannot have these settings.
    """
    tables = _tables(scenario, steps)
    tables["training"], _ = pinned(tables["training"])
    # Which of the model's values are averaged: all floats (None) of a built-in task, and else those that are trained.
    averaged = None if scenario.data.task in BUILT_IN else "trained"
    values = {
        **simulated_consortium(scenario, seed),
        # The simulator has loaded the task and the model already, so their files and hashes are placeholders.
        "task": {"source": scenario.data.task.rpartition("/")[2], "sha256": "0" * 64},
        "model": {"file": "m.safetensors", "sha256": "0" * 64, "parameters": parameters, "averaged": averaged},
    }
    charter = with_defaults(
        new_draft(tables | values, "real peers cannot run this"),
        tables,
        without=WITHOUT_DEFAULT,
    )
    graph = overlay_of(charter) if charter.averaging.is_graph else None
    faults = averaging_faults(scenario.peers, charter.averaging, graph) or privacy_faults(charter, graph)
    if faults:
        raise InvalidConfig(faults[0])
    return charter


def _tables(scenario: Scenario, steps: int, *, keeps_names: bool = False) -> dict[str, Any]:
    """Return the tables of a charter with the scenario's settings. What they leave out gets the default of a draft.

    `[training]` is complete, because the draft of a table would get other steps than were simulated.
    """
    training = {key: getattr(scenario.training, key) for key in TrainingTerms.model_fields}
    training["options"] = scenario.training.options or None
    training["learning_rate"] = scenario.training.learning_rate or None
    if scenario.training.epochs:
        training["local_steps"] = steps
    if _is_d_psgd(scenario):
        training["algorithm"] = "d-psgd"
    averaging = scenario.averaging.model_dump(include=set(AveragingTerms.model_fields), exclude_none=True)
    if scenario.averaging.is_graph:
        averaging |= graph_terms(scenario, keeps_names=keeps_names)
    if scenario.averaging.has_stars and not scenario.has_last_sum and not scenario.averaging.last_sum:
        averaging["last_sum"] = False  # A draft that does not know its size yet would get it.
    if scenario.defense.rule != "none":
        averaging["defense"] = scenario.defense.rule
    tables = {
        "training": training,
        "averaging": averaging,
        "deadlines": {} if scenario.deadlines is None else scenario.deadlines.model_dump(exclude_none=True),
        "security": scenario.security.model_dump(),
    }
    if privacy := _privacy(scenario):
        tables["privacy"] = privacy
    examples = scenario.privacy.examples
    return with_least_noise(tables) if examples is not None and examples.noise is None else tables


def _is_d_psgd(scenario: Scenario) -> bool:
    """Return whether the algorithm is local-sgd without options. A charter calls that d-psgd, its default."""
    return scenario.training.traits.extends_fedavg and not scenario.training.options


def _privacy(scenario: Scenario) -> dict[str, Any]:
    """Return the table [privacy] of a charter; empty if there is no noise.

    Raises:
        InvalidConfig: privacy.survivors is too small.
    """
    noise = noise_of_scenario(scenario)
    table = scenario.privacy.model_dump(exclude_none=True)
    if noise is not None:
        return table | {"noise": noise.multiplier}
    return {"examples": table["examples"]} if "examples" in table else {}


def draft_terms(scenario: Scenario, steps: int = 1) -> tuple[dict[str, dict[str, Any]], list[str]]:
    """Return the tables of a charter's draft, and a line for each setting of the scenario that a charter cannot have.

    The tables are those that the engine simnet runs, except that masks are on unless the scenario sets them.

    Args:
        scenario: the scenario.
        steps: see `charter_of`.

    Raises:
        InvalidConfig: real peers do not support a setting.
    """
    left_out = _left_out(scenario, scenario.model_dump(exclude_unset=True))
    if "masks" not in scenario.averaging.model_fields_set:
        scenario = scenario.model_copy(update={"averaging": scenario.averaging.model_copy(update={"masks": "on"})})
    _verify_terms(scenario)
    return _tables(scenario, steps, keeps_names=True), left_out


def epsilon_spent(scenario: Scenario, parameters: int, steps: int, rounds: int) -> dict[str, float]:
    """Return the epsilon that so many rounds spend, by what it protects: "example" or "member"; none without noise.

    See `charter_of` for the other arguments.
    """
    spent = {}
    if scenario.privacy.examples is not None:
        examples = charter_of(scenario, parameters, steps, seed=0).example_budget
        if examples is not None:
            spent["example"] = examples.spent(rounds * examples.steps)
    if (noise := noise_of_scenario(scenario)) is not None:
        budget = Budget(noise.multiplier, scenario.privacy.epsilon, scenario.privacy.delta, parameters)
        spent["member"] = budget.spent(rounds * budget.rho) if rounds else 0.0
    return spent


def _left_out(scenario: Scenario, given: dict[str, Any]) -> list[str]:
    """Return a line for each setting that a charter cannot have. `given` has those that the scenario sets itself."""
    left_out = [
        f"{name}: only for simulations" for name in (*ONLY_SIMULATED, "engine", "cost", "sites") if name in given
    ]
    for table, key in (("training", "schedule"), ("averaging", "gossip_steps"), ("averaging", "global_every")):
        if key in given.get(table, {}):
            left_out.append(f"{table}.{key}: only for simulations")
    if scenario.training.learning_rate_factor != 1:
        left_out.append("training.learning_rate_factor: only for simulations; multiply the task's learning rate by it")
    if "masks" not in given.get("averaging", {}):
        left_out.append('averaging.masks = "off", the default of simulations; to simulate this charter, set it to "on"')
    if scenario.sweep:
        left_out.append(
            f"sweep of {', '.join(scenario.sweep)}: a charter has one value of each; --set KEY=VALUE chooses it"
        )
    if "data" in given:
        left_out.append("data: each member names its own data in its peer.toml")
    return left_out + _privacy_left_out(scenario)


def _privacy_left_out(scenario: Scenario) -> list[str]:
    """Return a line for each setting that would make a reader expect more privacy than the charter gives."""
    left_out = []
    privacy = scenario.privacy
    if not privacy.epsilon:
        has_delta = "" if privacy.examples is None else f"; privacy.examples.delta is {privacy.examples.delta:g}"
        if privacy.delta != Scenario().privacy.delta:
            left_out.append(f"privacy.delta: it needs privacy.epsilon{has_delta}")
        if privacy.survivors is not None:
            left_out.append("privacy.survivors: it needs privacy.epsilon")
    if privacy.examples is not None and scenario.data.settings.get("person"):
        left_out.append(
            "data.settings.person: DP-SGD protects only single rows, unless a member names its own column of persons"
        )
    return left_out

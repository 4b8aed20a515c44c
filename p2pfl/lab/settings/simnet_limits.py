"""Tells whether the engine simnet can run a scenario, without reading its data.

The engine dense asks before it sends a user to simnet, so that no error recommends an engine that refuses as well.
"""

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.settings.charter_terms import charter_of, verify_peers
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.learning.task import Task
from p2pfl.learning.trainers.make_trainer import verify_terms

NEED_ROUNDS = ("attackers", "defense", "compression", "faults", "participation", "privacy")
"""Tables of a scenario that only engines with rounds support."""


def verify_asynchronous(scenario: Scenario) -> None:
    """Check that AD-PSGD supports all settings of a scenario.

    Raises:
        InvalidConfig: a setting is not supported.
    """
    name = scenario.training.algorithm
    for table in NEED_ROUNDS:
        if getattr(scenario, table) != getattr(Scenario(), table):
            raise InvalidConfig(f"{table}: {name} has no rounds and does not support it; leave it out")
    if key := next(iter(scenario.cost.overheads), None):
        raise InvalidConfig(f"cost.{key}: {name} does not run the code of real peers; leave it out")
    if scenario.averaging.gossip_steps > 1 or scenario.averaging.global_every:
        raise InvalidConfig(f"averaging: {name} averages in pairs; leave out gossip_steps and global_every")
    if scenario.averaging.masks == "on":
        raise InvalidConfig(f"averaging.masks: {name} averages in pairs, which masks cannot hide; set masks to off")


def verify_simnet(scenario: Scenario) -> None:
    """Check that the engine simnet supports all settings of a scenario.

    Raises:
        InvalidConfig: a setting is not supported.
    """
    if scenario.training.traits.is_asynchronous:
        verify_asynchronous(scenario)
    else:
        verify_peers(scenario)


def refusal_of_simnet(scenario: Scenario, task: Task | None = None) -> str:
    """Return the error with which the engine simnet refuses a scenario, and its task if given; empty if it does not."""
    on_simnet = scenario.model_copy(update={"engine": "simnet"})
    try:
        verify_simnet(on_simnet)
        if not scenario.training.traits.is_asynchronous:
            charter = charter_of(on_simnet, parameters=1, steps=1, seed=0)
            if task is not None:
                verify_terms(task, charter.training, charter.averaging, has_example_noise=False)
    except InvalidConfig as error:
        return str(error)
    return ""


def verify_dense(scenario: Scenario) -> None:
    """Check that a scenario for the engine dense has no setting that needs simnet.

    Raises:
        InvalidConfig: it has one.
    """
    if scenario.engine != "dense" or not (reason := scenario.refusal_of_dense):
        return
    if refusal := refusal_of_simnet(scenario):
        raise InvalidConfig(f"{reason}; leave it out, since simnet refuses another setting ({refusal})")
    raise InvalidConfig(f'{reason}; set engine to "simnet"')

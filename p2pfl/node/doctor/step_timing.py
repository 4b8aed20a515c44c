"""The check "training" of `p2pfl doctor`: makes a few local training steps, and times them.

It tells the user whether the steps work, whether those of a round fit into the charter's deadline, and whether another
device would be faster.
"""

import math
import os
from functools import partial
from typing import NamedTuple

import torch

from p2pfl.core.charter import Charter
from p2pfl.learning.devices import accelerators, device_of
from p2pfl.learning.task import Data, Task
from p2pfl.learning.trainers.private_trainer import ExampleNoise, PrivateTrainer
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.learning.vector import flatten, load_model
from p2pfl.node.disk.home import Home
from p2pfl.node.doctor.findings import Environment, Finding, Level

_TIMED_STEPS = 3
"""The steps of the timed round. The middle one is measured, because the first and the last include other work."""
_FASTER = 0.8
"""Another device is recommended if it takes less than this share of the chosen device's time; a guess."""


class _Timing(NamedTuple):
    """How long local steps take on a device, and the loss that they gave."""

    step_seconds: float
    round_seconds: float
    loss: float


def step_finding(home: Home, charter: Charter, task: Task, data: Data, environment: Environment) -> Finding:
    """Time the local steps of a round on the CPU and on each GPU."""
    threads = home.config.threads
    chosen = str(device_of(home.config.device))
    torch.set_num_threads(threads)
    devices = dict.fromkeys(("cpu", *accelerators(), chosen))
    timings = {name: _time_steps(home, charter, task, data, environment, torch.device(name)) for name in devices}
    what = _description(timings, chosen, charter.training.local_steps, f"{threads} of {environment.cores()} cores")
    key = "round" if charter.deadlines.training is None else "training"
    limit = charter.deadlines.training or charter.deadlines.round
    if timings[chosen].round_seconds > limit:
        todo = (
            f"deadlines.{key} is {limit:g} s: raise threads in peer.toml, or agree on a longer "
            "deadline or on training.window"
        )
        return Finding("training", Level.WARN, what, todo)
    return Finding("training", Level.OK, what)


def _description(timings: dict[str, _Timing], chosen: str, local_steps: int, cores: str) -> str:
    """Return the finding's text, given the timings by device, and the device that the member has chosen."""
    loss = timings[chosen].loss  # NaN under differential privacy, which reports no loss
    works = "a local step works" if math.isnan(loss) else f"a local step works: loss {loss:.4g}"
    round_times = [f"{timings['cpu'].round_seconds:.2g} s on {cores}"]
    round_times += [f"{timing.round_seconds:.2g} s on {name}" for name, timing in timings.items() if name != "cpu"]
    step_times = [f"{1e3 * timing.step_seconds:,.1f} ms on {name}" for name, timing in timings.items()]
    clauses = [
        works,
        f"the {local_steps} of a round take about {', and '.join(round_times)}",
        f"a step takes {', '.join(step_times)}",
    ]
    fastest = min(timings, key=lambda name: timings[name].round_seconds)
    if timings[fastest].round_seconds < _FASTER * timings[chosen].round_seconds:
        clauses.append(f'device = "{fastest}" in peer.toml makes them faster')
    return "; ".join(clauses)


def _time_steps(
    home: Home, charter: Charter, task: Task, data: Data, environment: Environment, device: torch.device
) -> _Timing:
    """Make a few local steps on a device, and estimate the time of a round from them."""
    # The trainer reads its clock between steps. So this clock, which records each reading, times single steps.
    readings: list[float] = []

    def clock() -> float:
        readings.append(environment.stopwatch())
        return readings[-1]

    terms = charter.training
    noise = ExampleNoise.of(charter, os.urandom)
    make = Trainer if noise is None else partial(PrivateTrainer, example_noise=noise)
    trainer = make(
        task,
        data,
        local_steps=_TIMED_STEPS,
        batch_size=terms.batch_size,
        clip_norm=terms.clip_norm,
        seed=home.config.seed,
        clock=clock,
        device=device,
    )
    load_model(home.charter_path.parent / charter.model.file, trainer.model)

    # Warm up, because the first step also allocates memory. With no seconds to spend, a round makes just one step.
    trained = trainer.train(flatten(trainer.model), round=0, seconds=0)
    if not trained.steps:  # Some tasks use their first rounds to compute statistics of the data, and make no steps.
        trained = trainer.train(trained.vector, round=1, seconds=0)

    started = environment.stopwatch()
    trained = trainer.train(trained.vector, round=2)
    seconds = environment.stopwatch() - started
    if trained.steps < _TIMED_STEPS:  # This round also computed statistics. Its time is taken as that of one step.
        return _Timing(seconds, seconds * terms.local_steps, trained.loss)
    # The trainer reads the clock before each step but the first, and not after the last.
    before_middle_step, after_middle_step = readings[-2:]
    step = after_middle_step - before_middle_step
    once_a_round = max(0.0, seconds - _TIMED_STEPS * step)  # such as copying the model
    return _Timing(step, once_a_round + terms.local_steps * step, trained.loss)

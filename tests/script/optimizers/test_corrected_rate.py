"""A script that is started again with another learning rate gets that rate, although it keeps its optimizer."""

import numpy as np
import pytest
import torch
from torch.optim.lr_scheduler import ExponentialLR, LambdaLR, OneCycleLR, SequentialLR

from p2pfl.script.frameworks import weights_of

pytestmark = pytest.mark.filterwarnings("error:p2pfl")
SCHEDULES = {
    "none": lambda optimizer, rate: [],
    "from the last rate": lambda optimizer, rate: [ExponentialLR(optimizer, 0.5)],
    "from the first rate": lambda optimizer, rate: [LambdaLR(optimizer, lambda step: step / 10)],
    "one cycle": lambda optimizer, rate: [OneCycleLR(optimizer, rate, 10)],
    "nested": lambda optimizer, rate: [
        SequentialLR(optimizer, [ExponentialLR(optimizer, 0.5), LambdaLR(optimizer, lambda _: 0.3)], [4])
    ],
}


def started(rate, schedule="none"):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), rate)
    keep = [optimizer, *SCHEDULES[schedule](optimizer, rate)]
    return weights_of(model, keep), keep


def rates_of_steps(keep, steps):
    rates = []
    for _ in range(steps):
        rates.append(keep[0].param_groups[0]["lr"])
        for each in keep:
            each.step()
    return rates


def state_of(weights):
    return b"".join(weights.kept_state())


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_a_corrected_rate_holds_and_its_schedule_goes_on(schedule):
    expected = rates_of_steps(started(0.1, schedule)[1], 8)
    mistaken, keep = started(10.0, schedule)
    rates_of_steps(keep, 2)
    corrected, keep = started(0.1, schedule)
    with pytest.warns(UserWarning, match=r"learning rate is .* before the restart"):
        corrected.restore(state_of(mistaken))
    assert rates_of_steps(keep, 3) == pytest.approx(expected[2:5])
    restarted, keep = started(0.1, schedule)
    restarted.restore(state_of(corrected))
    assert rates_of_steps(keep, 3) == pytest.approx(expected[5:])


def test_a_rate_that_the_loop_has_set_survives_a_restart():
    weights, keep = started(1.0)
    keep[0].param_groups[0]["lr"] = 0.5
    state = state_of(weights)
    keep[0].param_groups[0]["lr"] = 0.25
    in_a_notebook = weights_of(weights.model, keep), keep
    for restarted, kept in (started(1.0), started(0.5), in_a_notebook):
        restarted.restore(state)
        assert rates_of_steps(kept, 1) == [0.5]


@pytest.mark.parametrize(("loaded", "expected"), [(0.1, 0.01), (0.001, 0.001)])
def test_an_older_or_newer_checkpoint_of_the_script_repeats_no_decay(loaded, expected):
    weights, keep = started(1.0)
    keep[0].param_groups[0]["lr"] = 0.01
    restarted, keep = started(loaded)
    with pytest.warns(UserWarning, match=f"goes on at {expected}"):
        restarted.restore(state_of(weights))
    assert rates_of_steps(keep, 1) == pytest.approx([expected])


def test_a_corrected_rate_holds_among_arrays():
    model = {"w": np.zeros(1, np.float32)}
    mistaken, corrected = ({"hyperparams": {"learning_rate": np.array(rate, np.float32)}} for rate in (10, 0.1))
    with pytest.warns(UserWarning, match=r"learning rate is 0\.1, and was 10"):
        weights_of(model, [corrected]).restore(state_of(weights_of(model, [mistaken])))
    assert corrected["hyperparams"]["learning_rate"] == pytest.approx(0.1)

"""Trainers send what those of release 0.4.0 sent, within the same bounds, and go on from their checkpoints."""

from functools import partial

import numpy as np
import pytest

from p2pfl.learning.dp_sgd.binary_loss import BinaryLoss
from p2pfl.learning.tensors.tensor_codec import decode
from tests.learning.pinned import CASES, ROUNDS, STORED_BEFORE, Member, read_pins, record

PINNED = read_pins()
BUFFERS = [0, 5, 6, 7, 8]
# CPUs round differently, and the last bit of a bias near 17 is 2e-6.
assert_close = partial(np.testing.assert_allclose, rtol=1e-4, atol=5e-5)


def is_quick(case):
    return case.startswith("clipped") or case.endswith(("/32/buffers", "dp-sgd/32/bare", "tracking/plain/buffers"))


@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=[] if is_quick(case) else pytest.mark.long) for case in CASES]
)
def test_vectors_bounds_and_checkpoints_are_as_pinned(case, monkeypatch):
    monkeypatch.setattr(BinaryLoss, "ratios", lambda *_: None)  # The pins have the bias of plain clipping.
    pinned, today = PINNED[case], record(case)
    if "k-gt" in case and case.endswith("buffers"):  # 0.4.0 also sent a tracker for the buffers, which nobody read.
        pinned = pinned | {"sent": np.array(pinned["sent"])}
        pinned["sent"][:, Member(case).trainer.layout.span("tracker")][:, BUFFERS] = 0
    assert_close(today["sent"], pinned["sent"])
    assert_close(today["model"], pinned["model"])
    if case.startswith("personal") and case.endswith("buffers") and "k-gt" not in case:
        # In place of the 4 personal values, 0.4.0 counted 4 of the scales as part of the model.
        assert today["bound"] == pytest.approx([*pinned["bound"][:2], len(today["model"]) - 4], abs=1e-4)
    else:
        assert today["bound"] == pytest.approx(pinned["bound"])
    assert today["places"] == pinned["places"]
    states = [bytes.fromhex(each["state"]) for each in (pinned, today)]
    assert decode(states[0]).keys() == decode(states[1]).keys()
    for state in states:
        member = Member(case)
        assert member.trainer.restore(state) == []
        for round in range(STORED_BEFORE, ROUNDS):
            assert_close(member.send(pinned["sent"][round], round), pinned["sent"][round + 1])

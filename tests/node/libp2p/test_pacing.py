"""The pacing of circuits, against a bottleneck in virtual time."""

from collections import deque

import pytest

from p2pfl.node.libp2p.pacing import FLOOR, Pacing


@pytest.mark.parametrize("trip", [0.002, 0.05, 0.3])
@pytest.mark.parametrize("rate", [35e3, 1.25e6, 12.5e6])
def test_a_bottleneck_is_filled_and_its_queue_stays_short(rate: float, trip: float) -> None:
    pacing, answers = Pacing(), deque([trip])
    pacing.sent(0, 0.0)
    now = free_at = sent = 0.0
    while now < 20:
        while size := min(pacing.room(now), 256 * 1024):
            pacing.sent(size, now)
            sent += size
            free_at = max(free_at, now) + size / rate
            answers.append(free_at + trip)
            assert free_at - now < 3
        now = answers.popleft()
        pacing.confirm(now)
    assert sent > 0.9 * rate * free_at
    for now in answers:
        pacing.confirm(now)
    assert pacing.room(now + 2) == FLOOR  # Others may have taken the link since.

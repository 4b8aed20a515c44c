"""Peers of a demo take turns less often, and keep the priority that the user gave them."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pfl.trial.scheduling import share_cores


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has these settings, and for each thread")
def test_sharing_cores_keeps_the_priority() -> None:
    def share() -> None:
        before = os.nice(1)
        share_cores()
        assert os.nice(0) == before

    with ThreadPoolExecutor(1) as thread:
        thread.submit(share).result()

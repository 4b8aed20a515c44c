import os

import pytest

# A simulated device would become the accelerator of all other tests in the process.
collect_ignore_glob = [] if "TEST_DEVICE" in os.environ else ["test_*.py"]


@pytest.fixture(params=["moved", "default"])
def device(request):
    """The device, to which a script either moves its tensors, or which it makes torch's default."""
    import torch

    from tests.device.chosen import DEVICE

    torch.set_default_device(DEVICE if request.param == "default" else None)
    yield DEVICE
    torch.set_default_device(None)


@pytest.fixture(autouse=True)
def usable_device():
    """Fail the test that breaks the simulated device, and none after it."""
    from tests.device import simulated
    from tests.device.chosen import DEVICE

    yield
    if DEVICE.type == simulated.NAME:
        assertions = simulated.counter("assertions")
        tripped, assertions.value = assertions.value, 0
        assert not tripped

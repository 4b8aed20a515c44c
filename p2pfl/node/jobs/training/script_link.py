"""The peer's connection to a user's script that has called `p2pfl.join`. `script_task.py` trains over it.

The peer listens on a socket in its run folder. A script connects, sends a *hello*, and then answers requests. If the
script ends, the peer waits for the next one, which takes its place.
"""

import selectors
import weakref
from contextlib import suppress
from pathlib import Path
from typing import Any

from p2pfl.learning.raw_torch import tensor_of
from p2pfl.node.disk.run_files import SOCKET_FILE
from p2pfl.node.jobs.training.script_channel import Channel, listen


class ScriptLink:
    """The connection to the current script. The constructor returns when the first one has connected.

    Attributes:
        hello: what the script has said of itself. `examples` is its number of training examples, `evaluates` whether it
            can evaluate a model, and `own` has its tensors whose shapes differ from those in the charter's model.
        same: by key, the digests of the values that must be equal at all members, as the first script gave them.
        warnings: what the script is to show with its next round.
        is_awaited: whether `wait` blocks, because no script is connected. Any thread may read it.
        needs_constants: whether this script has not yet been sent the tensors that training never changes.
        needs_kept_state: whether it has not yet been sent the stored states, such as that of the optimizer.
    """

    def __init__(self, run: Path) -> None:
        self._listener = listen(run)
        weakref.finalize(self, self._listener.close)
        weakref.finalize(self, (run / SOCKET_FILE).unlink, missing_ok=True)  # programs for backups stumble over it
        self._channel: Channel | None = None
        self.same: dict[str, str] | None = None
        self.warnings: list[str] = []
        self.wait()

    def wait(self) -> None:
        """Return when a script is connected."""
        while self._channel is None:
            self.is_awaited = True
            self._accept()
        self.is_awaited = False

    def has_script(self) -> bool:
        """Return whether a script is connected. Accept one that has come meanwhile, but wait for none."""
        with selectors.DefaultSelector() as selector:
            selector.register(self._listener, selectors.EVENT_READ)
            while self._channel is None and selector.select(0):
                self._accept()
        return self._channel is not None

    def _accept(self) -> None:
        channel = Channel(self._listener.accept()[0])
        with suppress(OSError):
            self._greet(channel)
        if self._channel is None:  # The script was refused, or has gone.
            channel.close()

    def _greet(self, channel: Channel) -> None:
        """Read a script's hello, and either accept the script or tell it why not."""
        hello = channel.receive()
        if self.same is None:
            self.same = hello["same"]
        # The other members have compared their values with those of the first script, so these must not change.
        if differences := hello["same"].items() ^ self.same.items():
            key, _ = min(differences)
            refusal = f"p2pfl.join: same[{key!r}] is not as when this training began; give what the first script gave"
            channel.send({"refusal": refusal})
            return
        tensors = {name: tensor_of(raw).clone() for name, raw in hello["tensors"].items()}
        self.hello = {"own": tensors, "examples": hello["examples"], "evaluates": hello["evaluates"]}
        self._channel = channel
        self.needs_constants = True
        self.needs_kept_state = True

    def ask(self, request: dict[str, object]) -> dict[str, Any] | None:
        """Return the script's answer; None if it is gone. The first request to a script must include the constants."""
        if self._channel is None:
            return None
        try:
            self._channel.send(request)
            self.needs_constants = False
            return self._channel.receive()
        except OSError:
            self._channel.close()
            self._channel = None
            return None

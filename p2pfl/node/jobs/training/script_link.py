"""A peer's connection to its script. If the script ends, the next one that connects takes its place."""

import selectors
import weakref
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from p2pfl.core.terms import AveragingTerms
from p2pfl.node.charter.weighting import count_fault
from p2pfl.node.disk.run_files import SOCKET_FILE
from p2pfl.node.jobs.training.script_channel import Channel, listen
from p2pfl.node.jobs.training.script_messages import (
    Hello,
    Message,
    Refusal,
    Request,
    packed,
    unpacked,
)


class ScriptLink:
    """The connection to the current script. The constructor returns when the first one has connected.

    Attributes:
        hello: what the current script has said of itself.
        same: by key, the digests of the values that must be equal at all members, as the first script gave them.
        warnings: what the script is to show with its next round.
        is_awaited: whether `wait` blocks, because no script is connected. Any thread may read it.
        needs_constants: whether this script has not yet been sent the tensors that training never changes.
        needs_kept_state: whether it has not yet been sent the stored states, such as that of the optimizer.
    """

    def __init__(self, run: Path, averaging: AveragingTerms | None = None) -> None:
        self._averaging = averaging or AveragingTerms()
        self._listener = listen(run)
        weakref.finalize(self, self._listener.close)
        weakref.finalize(self, (run / SOCKET_FILE).unlink, missing_ok=True)  # programs for backups stumble over it
        self._channel: Channel | None = None
        self.same: Mapping[str, str] | None = None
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
        hello = unpacked(Hello, channel.receive())
        if self.same is None:  # This is the first script, whose count gives the member's weight.
            if fault := count_fault(self._averaging, hello.examples):
                channel.send(packed(Refusal(f"p2pfl.join: {fault}")))
                return
            self.same = hello.same
        # The other members have compared their values with those of the first script, so these must not change.
        if differences := hello.same.items() ^ self.same.items():
            key, _ = min(differences)
            refusal = f"p2pfl.join: same[{key!r}] is not as when this training began; give what the first script gave"
            channel.send(packed(Refusal(refusal)))
            return
        copies = {name: replace(raw, data=raw.data.copy()) for name, raw in hello.tensors.items()}
        self.hello = replace(hello, tensors=copies)
        self._channel = channel
        self.needs_constants = True
        self.needs_kept_state = True

    def ask(self, request: Request | Refusal, expected: type[Message]) -> Message | None:
        """Return the script's answer; None if it is gone. The first request to a script must include the constants."""
        if self._channel is None:
            return None
        try:
            self._channel.send(packed(request))
            self.needs_constants = False
            return unpacked(expected, self._channel.receive())
        except OSError:
            self._channel.close()
            self._channel = None
            return None

    def refuse(self, reason: str) -> None:
        """End the script with this error, if one is connected."""
        self.ask(Refusal(f"p2pfl.join: {reason}"), Hello)  # The script raises it, and disconnects.

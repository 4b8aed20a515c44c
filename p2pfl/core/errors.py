"""The package's exceptions, grouped by who caused the error: the caller, another peer, or the environment.

Every message is one line that says what is wrong, where, and what to do. Messages never contain secrets.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from p2pfl.core.ids import PeerId

HOW_MANY = ("min_members", "members")
"""The `settings` of an error about too few members."""


def problem_and_advice(line: str) -> tuple[str, str]:
    """Return the two parts of a message or a fault. All are written as `PROBLEM; ADVICE`, and only here taken apart."""
    problem, _, advice = line.partition("; ")
    return problem, advice


class P2pflError(Exception):
    """The base class of all exceptions of this package. `exit_code` is the exit code of the command line.

    A message is `PROBLEM; ADVICE`. Pass `advice` by itself where a caller shows the two apart, or replaces one.

    Attributes:
        problem: what is wrong, and where.
        advice: what to do; may be empty.
        settings: the keys of the job's settings that can be at fault, the likeliest first. A form marks one's field.
        column: the table's column that it is about, if any. A form marks the field in which that was chosen.
        brief: the message as it reads at that field, without a file's name or a key.
        shared_cause: what other members may learn if it ends a job; see `p2pfl.core.causes`. Empty if not known.
    """

    exit_code = 1
    shared_cause = ""

    def __init__(
        self, *args: object, advice: str = "", settings: tuple[str, ...] = (), column: str = "", brief: str = ""
    ) -> None:
        super().__init__(*args)
        if advice:
            self.problem, self.advice = str(args[0]), advice
            self.args = (f"{self.problem}; {advice}",)
        else:
            self.problem, self.advice = problem_and_advice(str(args[0]) if args else "")
        self.settings, self.column, self.brief = settings, column, brief or str(self)

    def at(self, place: object) -> InvalidConfig:
        """Return the error `PLACE: MESSAGE`, which is about the same settings and column."""
        return InvalidConfig(f"{place}: {self}", settings=self.settings, column=self.column, brief=self.brief)

    def rename(self, old: str, new: str) -> None:
        """Put another name in place of one that means nothing to the reader, such as a temporary file's."""
        self.problem = self.problem.replace(old, new)
        self.advice = self.advice.replace(old, new)
        self.brief = self.brief.replace(old, new)
        self.args = (str(self).replace(old, new),)


@contextmanager
def about_settings(*settings: str) -> Iterator[None]:
    """Add these to the `settings` of an error from a block or function, whose callees do not know what they check."""
    try:
        yield
    except P2pflError as error:
        error.settings += settings
        raise


class LocalError(P2pflError):
    """The caller passed a wrong argument."""

    exit_code = 2


class InvalidConfig(LocalError):
    """A setting, file or command is not valid."""


class OutOfTurn(LocalError):
    """A state machine got an input that its state does not allow. This is a bug in the driver."""


class RemoteError(P2pflError):
    """Another peer broke the protocol. We close the link to it, and go on.

    Attributes:
        peer: the peer at fault; None if it is not known yet.
        reason: what it did, in one line.
    """

    def __init__(self, reason: str, peer: PeerId | None = None) -> None:
        super().__init__(reason if peer is None else f"{peer}: {reason}")
        self.peer = peer
        self.reason = reason


class Malformed(RemoteError):
    """The bytes are not a message of this protocol."""


class TooLarge(RemoteError):
    """A message is larger than allowed."""


class BadSignature(RemoteError):
    """A signature is not valid."""


class BadTag(RemoteError):
    """An encrypted message does not decrypt: it was changed, or encrypted under another key."""


class WrongCharter(RemoteError):
    """A peer has another charter."""


class WrongVersion(RemoteError):
    """A peer speaks none of our protocol versions."""


class NotAMember(RemoteError):
    """A peer that the charter does not list connected."""


class Convicted(RemoteError):
    """Signed statements prove that a member has lied."""


class RoundFailed(P2pflError):
    """A round or the run could not be completed, although every peer followed the protocol."""


class TransportError(P2pflError):
    """The network or the operating system caused an error."""


class Unreachable(TransportError):
    """None of a peer's addresses leads to that peer."""


class OwnPeerDown(Unreachable):
    """The member's own standing peer, which has the connections to the others, is not up."""


class TurnedAway(Unreachable):
    """A peer has proven who it is, and then closed the connection. Its charter may not list us."""


class StreamReset(TransportError):
    """A stream ended in the middle of a frame."""


class StoreFailed(P2pflError):
    """A running peer cannot write a file, for example because the disk is full."""


class AddressInUse(TransportError):
    """Another process uses our address."""

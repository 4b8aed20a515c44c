"""The messages by which peers keep a link, find each other, average with their neighbors, and run other jobs."""

from dataclasses import dataclass
from enum import IntEnum, IntFlag
from typing import ClassVar

from p2pfl.core.ids import Round
from p2pfl.core.wire.sum_messages import Chunk, Have, Proof, StatementMessage, Want, Withheld
from p2pfl.core.wire.versions import SPOKEN, Versions

MAX_WEIGHT = 2**16
"""The integer that stands for a weight of 1. It equals `WEIGHT_ONE` of `p2pfl.crypto.masking.sum_header`."""
MAX_ADDRESSES, MAX_ADDRESS_BYTES = 8, 300
"""Limits of the addresses in a `Whereabouts`. A host name has at most 253 characters."""
MAX_SEQUENCE = 2**48
MAX_PEER_ID_BYTES = 64
SIGNATURE_BYTES = 64
MAX_TOPIC, MAX_BODY_BYTES = 255, 128
"""Limits of a `JobMessage`. They keep it within the size that is allowed for a message with a payload."""


@dataclass(frozen=True, slots=True)
class Hello:
    """The first message on a link: the sender's charter, and the range of protocol versions that it speaks.

    When encoded, it begins with the lowest version. The highest takes a further field, unless it is the same.
    """

    kind: ClassVar[int] = 0
    charter: bytes
    round: Round
    versions: Versions = SPOKEN


class Activity(IntEnum):
    """What a peer does in its round, in the order of time: it waits for links, makes local steps, or is past them."""

    STARTING = 0
    TRAINING = 1
    WAITING = 2


class LinkReport(IntFlag):
    """What a ping says of its sender's transfers; see `p2pfl.gossip.transfers`."""

    IDLE = 0
    RECEIVING = 1
    NEIGHBOR_BUSY = 2
    HAS_UPDATE = 4
    """The sender has the receiver's update of the ping's round."""


@dataclass(frozen=True, slots=True)
class Ping:
    """The sender is alive, and in this round.

    `activity` is sent only on fixed graphs with `deadlines.training`. Releases that cannot read it refuse such terms.
    The same holds for `report` and `deadlines.reconnect`.
    """

    kind: ClassVar[int] = 1
    charter: bytes
    round: Round
    activity: Activity | None = None
    report: LinkReport = LinkReport.IDLE


@dataclass(frozen=True, slots=True)
class Bye:
    """The sender leaves after this round, and has sent all its updates up to it.

    If peers average in groups, extra rounds follow the training, and give all of them the same final model. If `round`
    is an extra round, receivers conclude that the sender has that model. So a sender that lacks it names at most the
    last round of the training, even if it got further.
    """

    kind: ClassVar[int] = 3
    charter: bytes
    round: Round


@dataclass(frozen=True, slots=True)
class Whereabouts:
    """Where a member can be reached: the sender itself, or another member. `round` has no meaning.

    Attributes:
        member: the member's peer id.
        sequence: counts up; of two such messages about a member, the one with the higher number holds.
        addresses: multiaddresses.
        signature: 64 bytes, by the member; see `p2pfl.node.network.discovery`.
    """

    kind: ClassVar[int] = 9
    charter: bytes
    round: Round
    member: str
    sequence: int
    addresses: tuple[str, ...]
    signature: bytes


@dataclass(frozen=True, slots=True)
class Update:
    """A peer's vector of one round; the payload is `length` bytes of little-endian float32.

    Attributes:
        length: the payload's bytes.
        spread: 0 in training rounds. After training, peers go on averaging until their vectors are close. Then this is
            the largest squared distance between two neighbors' vectors that the sender knows of.
        complete: after training, whether `spread` is reliable. Peers pass the largest spread on from neighbor to
            neighbor, and this is false if a message was lost on the way; see `p2pfl.gossip.overlay.settle`.
        weight: the sender's weight, in units of 1 / MAX_WEIGHT.
        same_hops: over how many links all peers have picked this vector as their last; see `p2pfl.gossip.overlay.pick`.
            None while the sender averages. Like `Ping.activity`, it is sent only with `deadlines.training`.
    """

    kind: ClassVar[int] = 2
    charter: bytes
    round: Round
    length: int
    spread: float
    complete: bool
    weight: int = MAX_WEIGHT
    same_hops: int | None = None


@dataclass(frozen=True, slots=True)
class JobMessage:
    """A message of another protocol than averaging, such as an exact sum. That protocol defines the fields.

    It goes only to members that have signed the job's charter. Older releases cannot read such a charter, so they never
    get this message, and it needs no new protocol version.

    Attributes:
        round: the number of a step.
        topic: what the message is about; 0 to `MAX_TOPIC`.
        body: at most `MAX_BODY_BYTES`.
        length: the payload's bytes; 0 if there is none. The job bounds it before memory is allocated.
    """

    kind: ClassVar[int] = 11
    charter: bytes
    round: Round
    topic: int
    body: bytes = b""
    length: int = 0


Message = (
    Hello | Ping | Update | Bye | StatementMessage | Have | Want | Chunk | Proof | Whereabouts | Withheld | JobMessage
)

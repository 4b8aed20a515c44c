"""The limits of a yamux connection, each with the reason for its value.

Large windows make long distances fast, but let a peer fill more memory. Large frames take less CPU time, but delay the
other streams.
"""

from dataclasses import dataclass

from p2pfl.node.libp2p.frames import HEADER, INITIAL_WINDOW


@dataclass(frozen=True)
class Limits:
    """The limits of a connection. Sizes are in bytes, times in seconds."""

    # Windows
    window: int = 32 * 1024 * 1024
    """Window of a stream that the peer opened. Measured with a round trip of 20 ms: 860 MB/s of a possible 1240, but
    only 330 with 8 MiB. Our readers always read, so this much data is on its way, and not in memory. Streams that we
    opened keep the initial window, because only short answers come back on them."""
    buffered: int = 80 * 1024 * 1024
    """All windows together. 16 MiB are reserved for the initial windows of all allowed streams. The rest is enough for
    two full windows; further streams keep the initial one. A link needs one full window, for its bulk lane, and a
    second one while an old lane ends."""
    is_shared: bool = False
    """Whether the connection carries several jobs. Then `window` does not apply: each stream begins with the initial
    window, and can ask for `share`."""
    share: int = 16 * 1024 * 1024
    """Window of a job's stream on a shared connection; it never takes more than half of what is left of `spare`.
    Enough for 1 Gbit/s with a round trip of 60 ms, and for the bulk lanes of three jobs."""
    circuit: int = 16 * 1024 * 1024
    """Window of a circuit. It allows at least 40 MiB/s with a round trip of 200 ms, although the sender may only go on
    each time that half of the window has been read."""
    circuits: int = 256 * 1024 * 1024
    """The windows of all circuits together, in addition to `buffered`; further circuits keep the initial window. This
    costs no memory at a circuit's ends, and the relay has a limit of its own (`relay.MAX_WIDE`)."""
    forwarded: int = 4 * 1024 * 1024
    """Window of one hop of a circuit through members: about 290 Mbit/s with a round trip of 100 ms. These windows
    are in no budget of the connection; `hops.MAX_WIDE` limits them."""

    # Frames
    frame: int = 256 * 1024
    """Largest payload of a frame. Larger ones delay other streams."""
    fast_frame: int = 1020 * 1024
    """The same while the connection is fast (see `yamux.Pace`): a little less than the largest encrypted record."""
    fastest_frame: int = 4 * 1024 * 1024
    """The same while it is four times as fast, so that a frame takes no longer to send."""
    plain_frame: int = 4 * 65519 - HEADER.size
    """The same over standard Noise: four full records of 65,519 bytes."""

    # Counts
    incoming: int = 32
    """Most open streams of the peer. A link needs two; identify and ping need one each for a moment."""
    outgoing: int = 32
    """Most open streams of ours: as many as other peers accept."""
    control: int = 1024
    """Most frames without data that wait to be written. With more, the peer does not read our answers."""

    # Times
    idle: float = 15.0
    """Silence after which the peer is pinged. A guess, below the minute after which some routers drop a connection."""
    answer: float = 30.0
    """Silence after a ping that ends the connection. A guess: several times as long as sending a full socket buffer."""
    stuck: float = 60.0
    """Longest time for writing a frame: 256 KiB at 35 kbit/s. A guess."""
    goodbye: float = 0.5
    """How long to wait for the peer when the connection is closed. A guess: several round trips."""

    @property
    def spare(self) -> int:
        """The part of `buffered` that is not reserved for initial windows."""
        return max(0, self.buffered - (self.incoming + self.outgoing) * INITIAL_WINDOW)

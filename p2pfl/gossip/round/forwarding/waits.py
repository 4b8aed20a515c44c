"""The waits that both roles in forwarding use. A *stage* is the time for one exchange of messages."""

from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.traffic import usual_seconds


def usual_wait(holdings: ChunkStore, chunk: int) -> float:
    """Return the seconds in which an honest member answers a request for its upload of a chunk."""
    return holdings.context.deadlines.step_timeout + usual_seconds(holdings.enrolled.format.size(chunk))


def await_askers(holdings: ChunkStore) -> None:
    """Put off proposing whose uploads are summed, until members that have asked for an upload have given it up."""
    deadlines = holdings.context.deadlines
    deadlines.put_off(Wait.PROPOSE_ANYWAY, holdings.forwarding.answered_at + 2 * deadlines.step_timeout)

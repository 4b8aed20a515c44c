"""The sum of a script's statistics before training, and the answer to members that have missed its end."""

from collections.abc import Callable
from dataclasses import replace

from p2pfl.core import machine as m
from p2pfl.core.errors import P2pflError, RoundFailed
from p2pfl.core.ids import PeerId, Round, Seconds
from p2pfl.core.text import elapsed_text
from p2pfl.core.trace import Waiting
from p2pfl.core.upload_log import Answered
from p2pfl.core.wire import JobMessage
from p2pfl.gossip.exact_sum.messages import Topic
from p2pfl.gossip.exact_sum.study import Sums
from p2pfl.gossip.sharing.named_sum import Cause, Failure, NamedSum, Summing, Values, ignore, job_message, total_of

STATISTICS = "statistics"
LOST = "this member has lost the totals, and nothing is summed twice; copy shared/totals.safetensors from another's run"


class StatisticsMachine:
    """Sums the statistics of all members, over links with all. It finishes without an error once all have agreed.

    A member that gives up tells nobody: the others have their own deadlines, and its script may be started again.

    Args:
        summing: who takes part, and how long to wait.
        own: returns this member's values, once they are on its disk.
        store: writes the totals durably, with their hash chain.
        stored_chain: that of the totals which an earlier start has stored, if any.
    """

    def __init__(
        self,
        summing: Summing,
        own: Callable[[], Values],
        store: Callable[[bytes, Values], None],
        stored_chain: bytes | None = None,
    ) -> None:
        def sums() -> Sums[Values]:
            return (yield from total_of(own(), STATISTICS))

        earlier = [] if stored_chain is None else [Answered(Round(0), stored_chain, b"")]
        self._party = summing.party
        self._sum = NamedSum(summing, summing.id_of(STATISTICS), sums, store, earlier)
        self._agreeing: set[PeerId] = set()
        self._has_finished = False

    @property
    def agreed_chain(self) -> bytes | None:
        """The hash chain of the totals that all members have stored; None until that is known."""
        agreed = self._sum.machine.agreed
        return None if agreed is None else agreed.chain

    @property
    def has_all_keys(self) -> bool:
        """Whether every member has been heard."""
        return self._sum.machine.has_all_keys

    def handle(self, input: m.Input, now: Seconds) -> list[m.Effect]:
        """See `p2pfl.core.machine.Machine`."""
        if self._has_finished or self._is_foreign(input):
            return ignore(input)
        if isinstance(input, m.WorkFailed):
            return self._finish(input.error)
        if isinstance(input, m.StopRequested):
            self._sum.fail(Failure("the script has ended"))
        effects = [_as_wait_at_start(effect) for effect in self._sum.handle(input, now)]
        if (sent := job_message(input)) is not None and sent[1].topic == Topic.AGREED:
            self._agreeing.add(sent[0])
        if self.agreed_chain is None and self._agreeing.issuperset(self._party.others):
            self._sum.fail(Failure(LOST))
        if self._sum.is_working:  # A retry must not meet a thread that still writes.
            return effects
        if self._sum.failure is not None:
            return effects + self._finish(RoundFailed(self._explained(self._sum.failure)))
        return effects + self._finish(None) if self._sum.has_finished else effects

    def _is_foreign(self, input: m.Input) -> bool:
        """Return whether this is a `STOP`, or a message of the training, which faster members may have begun."""
        if not isinstance(input, m.Received | m.BulkOffered | m.BulkReceived):
            return False
        message = input.message
        return not isinstance(message, JobMessage) or message.charter != self._sum.id or message.topic == Topic.STOP

    def _finish(self, error: P2pflError | None) -> list[m.Effect]:
        self._has_finished = True
        return [m.Finish(error)]

    def _explained(self, failure: Failure) -> str:
        if failure.reason == Cause.SILENT:
            names = ", ".join(sorted(self._party.names[peer] for peer in failure.peers))
            return (
                f"no values of {names} came within {elapsed_text(self._party.patience)}, and the sum needs all "
                "members; start this script again when theirs run"
            )
        reason = "members got different totals" if failure.reason == Cause.DIFFERENT else failure.reason
        return f"{reason}; start the script again"


def _as_wait_at_start(effect: m.Effect) -> m.Effect:
    if isinstance(effect, m.Emit) and isinstance(effect.event, Waiting):
        return m.Emit(replace(effect.event, round=0, needed=0))
    return effect


class AfterStatistics:
    """Wraps the machine of a training. A member that crashed at the end of the sum learns from it that all agreed.

    Args:
        machine: the training's.
        sum_id, chain: those of the sum of statistics.
    """

    def __init__(self, machine: m.Machine, sum_id: bytes, chain: bytes) -> None:
        self._machine = machine
        self._agreed = JobMessage(sum_id, Round(0), Topic.AGREED, chain)

    def handle(self, input: m.Input, now: Seconds) -> list[m.Effect]:
        """See `p2pfl.core.machine.Machine`."""
        if (sent := job_message(input)) is None or sent[1].charter != self._agreed.charter:
            return self._machine.handle(input, now)
        peer, message = sent
        if isinstance(input, m.Received) and message.topic in (Topic.KEY, Topic.END):
            return [m.Send(peer, self._agreed)]
        return ignore(input)

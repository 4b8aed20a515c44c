"""One round of one group, from the first advert to the released average, without a coordinator.

    enroll   members advert, a leader proposes who begins, and all say that they are ready: `Began`
    upload   each member sends chunk i of its vector to the i-th member, and signs commitments to all chunks
    forward  third members fetch an upload that an aggregator lacks, or see that it is withheld
    agree    aggregators acknowledge what they hold, a leader proposes survivors, and members vote: `Certificate`
    unmask   survivors reveal what takes the masks off this sum, and off no other
    headers  members make sure that no survivor's upload spoils the sum, or go on without it
    reduce   each aggregator sums its chunk, signs the result and sends it to all
    check    survivors show by random checksums that the results are the sums
    recount  where checksums are missing, members compare the results with the uploads
    lengths  if the charter asks for it, they also show that none of their updates is too long
    adopt    members sign what they adopted, which settles it for all: `Released`
    pull     beside all of them, what got lost is asked for again

Each stage is a class in a file of its own, and stages do not know each other. What a peer does next follows from what
it holds: signed statements, chunks and deadlines. `advance` lets each stage do whatever can be done, so the order in
which things arrive does not matter, and repetition does no harm.

The *survivors* are the members whose vectors are in the sum, and a *result* is the signed sum of one chunk. A member's
*base* is the last average that it adopted. After training, members with a common base need no sum (`common_base.py`).
A peer that is not enrolled can still *follow* a session, which means that it only fetches the average. An update is
*spent* once it may have left the peer. Members are named by their index in the roster. `context.py` has more terms.

Nothing here does I/O. Methods return *effects*, such as messages to send or computations to run, and the caller carries
them out and reports back through `computed` and `persisted`.

`Session` routes inputs to the stages, runs them in order (those from `unmask` on through `summation.py`), and says how
the round ended. Its second half only answers questions about the round. Training, models and other rounds are the
business of `p2pfl.gossip.group`.
"""

import math
from collections.abc import Callable, Mapping
from enum import StrEnum
from typing import Any

from p2pfl.core.errors import OutOfTurn
from p2pfl.core.machine import Block, Bytes, Effect, Payload, Vector, WorkKey
from p2pfl.core.statements import (
    MAX_ATTEMPTS,
    Acknowledged,
    Advert,
    Enrollment,
    Mismatch,
    Proposal,
    Ready,
    Result,
    SecondVote,
    Statement,
    Vote,
)
from p2pfl.core.upload_log import SESSION_BYTES
from p2pfl.core.wire import Chunk, Have, Part, Want, Withheld
from p2pfl.crypto.masking.masked_vector import MaskedVector
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE, Metrics, Totals
from p2pfl.gossip.round import incoming_chunks
from p2pfl.gossip.round.check_verdicts import Refuted, Verdict
from p2pfl.gossip.round.checks.adopt import Adoption
from p2pfl.gossip.round.checks.check import Check
from p2pfl.gossip.round.chunks import Checksums, Hashed
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.conviction import Conviction
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.gates import Began, Certificate
from p2pfl.gossip.round.holdings import Holdings
from p2pfl.gossip.round.intake import convict_equivocator, suspect_equivocator, verify_belongs
from p2pfl.gossip.round.keyring import Keyring
from p2pfl.gossip.round.loss_causes import causes_of_loss
from p2pfl.gossip.round.patience import Patience
from p2pfl.gossip.round.release import Released, adopters
from p2pfl.gossip.round.release_proof import proof_of
from p2pfl.gossip.round.resend import Resend
from p2pfl.gossip.round.rules import Terms
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.round.stages.agree import Agree
from p2pfl.gossip.round.stages.common_base import CommonBase
from p2pfl.gossip.round.stages.enroll import Enroll
from p2pfl.gossip.round.stages.forward import Forward, say_withheld
from p2pfl.gossip.round.stages.pull import Pull
from p2pfl.gossip.round.stages.reduce import Reduce
from p2pfl.gossip.round.stages.upload import Upload
from p2pfl.gossip.round.steps import Step
from p2pfl.gossip.round.summation import Summation
from p2pfl.gossip.round.survivors import absent
from p2pfl.gossip.round.suspended import NOBODY, Suspended
from p2pfl.gossip.round.traffic import MIN_RATE, Transfer

NO_SESSION = bytes(SESSION_BYTES)
"""Stands for a session's id where there is no session."""
_NO_DEALS = bytes(32)
"""What a `Ready` has in place of the hash of the dealt key shares, in a round without masks."""


class Outcome(StrEnum):
    """How a round ended for this peer.

    FULL: the peer's update is in the average that it adopted. PARTIAL: a chunk of that average is lost. LATE: the peer
    adopted the others' average, which its update is not in. SKIP: nothing was averaged, and nothing left the peer.
    VOID: the peer's update left it, and nobody knows whether a sum with it was released.
    """

    FULL = "full"
    PARTIAL = "partial"
    LATE = "late"
    SKIP = "skip"
    VOID = "void"


class Session:
    """One peer's part in one round of its group.

    Attributes:
        outcome: how the round ended; None before.
        may_skip: whether other groups go on without this group's sum, so that this peer may, too.
        is_deserted: whether the others have left after training, and too few are here for a sum.
        linked: the members of the group that have a link to this peer, and this peer.
        heard_at: returns when a member last gave a sign of life in this round; minus infinity if it is in a later one.
    """

    def __init__(
        self,
        terms: Terms,
        keyring: Keyring,
        patience: Patience,
        now: float,
        masks: MaskTerms | None = None,
        weight: int = WEIGHT_ONE,
        base: Vector | None = None,
        suspended: Suspended = NOBODY,
    ) -> None:
        """Begin a round.

        Args:
            terms: what the charter fixes for the group in this round.
            keyring: signs and checks statements.
            patience: how fast the members answered in earlier rounds.
            now: the time.
            masks: how vectors are masked; None if they are summed in the clear.
            weight: this peer's weight, in units of 1 / WEIGHT_ONE.
            base: float32 [parameters], the last average that this peer adopted; needed to sum changes or to add noise.
            suspended: whom the round leaves out or waits for.
        """
        self.terms = terms
        self.linked = frozenset(terms.group)
        self.heard_at: Callable[[int], float] = dict.fromkeys(terms.group, math.inf).__getitem__
        self._context = Context(terms, keyring, patience, now, masks, base, suspended)
        self._enroll = Enroll(self._context)
        self._upload = Upload(self._context, weight, None if self._context.noise is None else base)
        self._pull = Pull(self._context)
        # These are made when the session reaches them, and dropped if this peer changes sessions; see `_open`.
        self._holdings: Holdings | None = None
        self._forward: Forward | None = None
        self._agree: Agree | None = None
        self._summation: Summation | None = None
        self._base_search = CommonBase(self._context) if terms.after_training else None
        """After training, looks for a base that the members have in common. If it finds one, that is `_common_base`."""
        self.outcome: Outcome | None = None
        self.may_skip = False
        self.is_deserted = False
        self._last_view: tuple[object, ...] | None = None
        """The arguments and attributes with which `advance` last ran the stages; None if something has come in since.

        While these stay the same and no deadline is due, the stages have nothing to do, and `advance` skips them.
        """

    def _note_news(self) -> None:
        """Let the next `advance` run the stages, even if no deadline is due."""
        self._last_view = None

    # What comes in

    def trained(self, vector: Vector, now: float, metrics: Metrics = Metrics()) -> None:  # noqa: B008 - frozen
        """Take this peer's own vector of the round.

        Args:
            vector: float32 [parameters]. If it is writable it belongs to the session from now on: once it is spent, the
                average is written over it.
            now: the time.
            metrics: of the local steps.
        """
        self._upload.take(vector, metrics)
        self.training_ends = now
        self._note_news()

    def take_statement(self, statement: Statement, now: float) -> bool:
        """Take a statement of this round, and return whether it is new.

        Raises:
            BadSignature: the signature is wrong.
            WrongKeys: the statement is an advert without valid keys.
            Malformed: the statement cannot belong to this round.
        """
        content = statement.content
        signer = statement.signer
        context = self._context
        verify_belongs(context, statement)
        if isinstance(content, Ready) and context.masks is None and content.deals != _NO_DEALS:
            # Without masks, nobody deals keys. If this statement were kept, it would displace the signer's valid
            # `Ready`, with which other members may have begun.
            return False
        self.compare(statement)
        if isinstance(content, Result) and self._take_rival(statement, content):
            return False
        if context.statements.contradicts(statement):  # The signer has signed something else on the same matter.
            if suspect_equivocator(context, statement):
                self._note_news()
            return False
        # Checking a signature is expensive, so statements that would not be kept are dropped first.
        if isinstance(content, Result) and not self._wants_result(content, signer):
            return False
        if not context.statements.takes(statement):
            return False
        context.verify(statement)
        self._enroll.verify_keys(statement)
        if not context.statements.add(statement):
            return False
        self._note_news()
        if isinstance(content, Ready) and content.session == self.id:
            self._enroll.measure(now)
        return True

    def _wants_result(self, result: Result, signer: int) -> bool:
        return self._holdings is not None and self._holdings.takes_result_of(result, signer)

    def _take_rival(self, statement: Statement, result: Result) -> bool:
        """Give a result to the check if it contradicts another one of its chunk; return whether it does."""
        check = self._check
        if check is None:
            return False
        if check.contradicts(result, statement.signer):  # It differs from the result that is held.
            self._context.verify(statement)
            check.add_rival(statement)
            self._note_news()
            return True
        if check.convicts(result, statement.signer):  # It differs from a refuted result of the same signer.
            self._context.verify(statement)
            check.convict(result.chunk)
            return True
        return False

    def compare(self, statement: Statement) -> None:
        """Convict a member that signed another statement than the one that is held, if no honest member would.

        This also works after the round, when others find that they were told something else.

        Raises:
            BadSignature: the statement contradicts the one that is held, and its signature is wrong.
        """
        convict_equivocator(self._context, statement)

    def convict(self, conviction: Conviction) -> None:
        """Let no session of this round have a member that is proven to have lied."""
        self._context.convict(conviction)
        self._note_news()

    def wants_chunk(self, sender: int, chunk: Chunk) -> str | None:
        """Return why an offered chunk or result is refused; None to accept it.

        Raises:
            TooLarge: it is longer than such a chunk can be.
            Malformed: it has another wrong length, or the sender may not send it.
        """
        refusal: str | None = "it belongs to another session"
        if self._holdings is not None:
            refusal = incoming_chunks.refusal(self._holdings, sender, chunk)
        if refusal and self._forward is not None and self._forward.awaits(sender, chunk):
            return None  # an upload that this peer is to forward
        return refusal

    def accepted(self, sender: int, chunk: Chunk, now: float) -> None:
        """Note that an accepted chunk is coming in."""
        until = now + self.patience.seconds + chunk.length / MIN_RATE
        self._context.traffic.coming[sender] = Transfer(chunk.part, chunk.chunk, until)
        self._context.traffic.has_new_payload = True

    def received(self, sender: int, chunk: Chunk, payload: Block) -> list[Effect]:
        """Take an accepted chunk that arrived."""
        self._context.traffic.coming.pop(sender, None)
        self._context.traffic.has_new_payload = True
        if self._holdings is not None and incoming_chunks.refusal(self._holdings, sender, chunk) is None:
            return incoming_chunks.receive(self._holdings, sender, chunk, payload)
        if self._forward is not None and self._forward.awaits(sender, chunk):
            return self._forward.receive(sender, chunk, payload)
        return []  # it is not wanted any more

    def take_withheld(self, sender: int, withheld: Withheld) -> None:
        """Take a member's word that it cannot forward an upload."""
        if self._forward is not None and withheld.session == self.id:
            self._forward.take_withheld(sender, withheld.uploader)
            self._note_news()

    def link_down(self, who: int) -> None:
        """Forget what was under way from and to a member."""
        self._context.traffic.drop_link(who)

    def computed(self, key: WorkKey, result: object) -> list[Effect]:
        """Hand the result of a background computation to the stage that asked for it. `Step` lists the kinds.

        The stage may be gone by now, because this peer has changed sessions. The result is then dropped.
        """
        self._note_news()
        chunk = key.chunk or 0  # Steps that concern no chunk have None, and ignore this.
        summation = self._summation
        match key.step:
            case Step.BASE if isinstance(result, bytes):
                self._context.base_digest = result
            case Step.MASK if isinstance(result, MaskedVector) and self._enroll.began is not None:
                return self._upload.hide(result, self.id)
            case Step.DECODE if self._reduce is not None:
                self._reduce.decoded(chunk, result)
            case Step.RECOUNT if summation is not None and summation.recount is not None:
                run = key.peer or 0  # This step stores the run of the check in the key's field for a member.
                summation.recount.compared(chunk, run, is_right=result is True)
            case _ if self._holdings is not None and isinstance(result, tuple):
                return self._computed_from_payload(self._holdings, key, result)
        return []

    def _computed_from_payload(self, holdings: Holdings, key: WorkKey, result: tuple[Any, ...]) -> list[Effect]:
        """Do `computed` for the steps that work on chunks. Most of their results are a payload and its hash."""
        chunk = key.chunk or 0
        member = key.peer or 0
        summation = self._summation
        match key.step:
            case Step.CUT if self._enroll.began is not None:
                return self._upload.send(holdings, chunk, *result)
            case Step.AGAIN:
                return self._upload.masked_again(holdings, chunk, *result)
            case Step.UPLOAD:
                holdings.take_upload(chunk, member, *result)
            case Step.FORWARD if self._forward is not None:
                return self._forward.hashed(member, chunk, *result)
            case Step.SUMMANDS:
                holdings.take_summands(chunk, result)
            case Step.SHOWN:
                holdings.shown[member] = Hashed(*result)
            case Step.RESULT:
                holdings.take_result(chunk, *result)
            case Step.REDUCE if self._reduce is not None:
                return self._reduce.release(chunk, *result)
            case Step.MULTIPLY | Step.MULTIPLY_AGAIN if self._check is not None:
                self._check.multiplied(key.step, chunk, Checksums(*result))
            case Step.PROJECT if summation is not None and summation.lengths is not None:
                return summation.lengths.projected(key.chunk, *result)
        return []

    def persisted(self, key: WorkKey) -> list[Effect]:
        """Go on once a record is on the disk."""
        self._note_news()
        # This peer may have begun to follow another session meanwhile.
        if key.step == Step.UPLOADING and self._enroll.began is not None and self._holdings is not None:
            return self._upload.cut_next(self._holdings)
        if key.step == Step.VOTED and self._agree is not None:
            return self._agree.sign_vote()
        return []

    def answer_have(self, sender: int, have: Have, now: float) -> list[Effect]:
        """Send a member of the group the statements that it does not have."""
        return self._pull.answer_have(sender, have, now, self.attempt, self.id)

    def answer_want(self, sender: int, want: Want, now: float) -> list[Effect]:
        """Send a chunk or result again to a member that may have it, unless it may still be under way."""
        is_in_group = sender in self.terms.group
        if want.uploader is not None:  # It wants this peer to fetch a third member's upload.
            return self._fetch_for(sender, want, want.uploader, now) if is_in_group and self.terms.forwards else []
        summation = self._summation
        # Members of other groups get no chunks of this sum, which they could only use to snoop.
        if summation is None or want.session != self.id or not is_in_group:
            return []
        resend = Resend(summation.holdings, self._upload, summation.check, self._pull)
        is_chunk = want.chunk in summation.holdings.chunks
        match want.part:
            case Part.SUMMANDS if sender in (self.survivors or ()):
                return resend.summands(sender, want, now)
            case Part.RESULT if is_chunk:
                return resend.result(sender, want, now)
            case Part.UPLOAD if is_chunk:
                return resend.own_upload(sender, want, now)
        return []

    def _fetch_for(self, asker: int, want: Want, uploader: int, now: float) -> list[Effect]:
        """Take the request to forward an upload. If this peer is not active in that session, it declines at once."""
        if want.session != self.id or not self.is_member or self.outcome is not None:
            is_in_group = uploader in self.terms.group
            return say_withheld(self._context, asker, want.session, uploader, now) if is_in_group else []
        self._note_news()
        return [] if self._forward is None else self._forward.take_request(asker, want.chunk, uploader, now)

    # What follows

    def advance(self, now: float, expected: frozenset[int], lagging: frozenset[int] = frozenset()) -> list[Effect]:
        """Do whatever can be done now.

        Args:
            now: the time.
            expected: members of the group that are linked and keep step.
            lagging: those of them that are in an earlier round, together with their group.
        """
        context = self._context
        enroll = self._enroll
        # This is asked before the clock moves on, because it ignores deadlines that have passed.
        next_deadline = None if self._last_view is None or self.outcome is not None else self.wakes_at
        context.deadlines.now = now
        context.linked = self.linked
        context.heard_at = self.heard_at
        context.traffic.advance(now)
        view = (expected, lagging, self.linked, self.may_skip, self.is_deserted, self.training_ends)
        is_deadline_due = next_deadline is not None and now >= next_deadline
        if self.outcome is not None or (view == self._last_view and not is_deadline_due):
            return []  # No stage could do anything.
        session_before = (enroll.attempt, self._followed)
        effects = enroll.advertise() + enroll.show_suspects()
        has_adopted_sum = self._adoption is not None and self._adoption.is_signed
        if self._base_search is not None and not has_adopted_sum:
            effects += self._base_search.advance(expected)
        if self._common_base is None:
            effects += self._advance_sum(expected, lagging)
        else:  # The members have a common base, and only collect the signatures that release it.
            effects += self._pull.advance(self.attempt, self.id, None, began=False)
            self.outcome = Outcome.FULL if self._common_base.is_released else None
        if self.outcome is None and self._is_left_alone():
            self.outcome = Outcome.SKIP
        self._last_view = view
        if (enroll.attempt, self._followed) != session_before:
            # This peer has moved on to another attempt or session. It may hold statements for that already.
            self._note_news()
            effects += self.advance(now, expected, lagging)
        return effects

    def _advance_sum(self, expected: frozenset[int], lagging: frozenset[int]) -> list[Effect]:
        """Run the stages of the usual round, which has a sum, and set `outcome` if it has ended."""
        enroll = self._enroll
        effects = enroll.go_back() + enroll.propose(expected, lagging)
        self._follow()
        effects += enroll.get_ready()
        effects += self._run_stages()
        self.outcome = self._conclusion()
        # Before it ends, this peer signs what it has adopted, and waits for the others to do so.
        if self.outcome is not None and self._adoption is not None:
            effects += self._adoption.sign()
            if not self._adoption.may_end():
                self.outcome = None
        return effects

    def _is_left_alone(self) -> bool:
        """Return whether the others have been gone for a stage, and this peer has no part in their last average."""
        deadlines = self._context.deadlines
        has_common_base = self._common_base is not None and self._common_base.is_own
        is_alone = self.is_deserted and not self.spent and not has_common_base
        return deadlines.lasts(Wait.DESERTED, is_alone, deadlines.stage)

    @property
    def _followed(self) -> bytes:
        """The id of the session that this peer only follows; empty if there is none."""
        return b"" if self._enroll.enrolled is None or self._enroll.is_member else self._enroll.enrolled.id

    def _follow(self) -> None:
        """Follow a certified session of the group that this peer is not in, for its average."""
        is_waiting = self.spent and not self._context.deadlines.is_due(Wait.CERTIFY)
        if self.survivors is not None or is_waiting:
            return
        for attempt in range(MAX_ATTEMPTS):
            for enrollment in self._context.statements.of(Enrollment, attempt).values():
                enrolled = self._context.enrolled(enrollment)
                if enrolled.id != self.id and self._certificate_of(enrolled) is not None:
                    self._enroll.follow(enrolled)
                    self._upload.stop()
                    return

    def _certificate_of(self, enrolled: Enrolled) -> Certificate | None:
        """Return the votes that fix a session's survivors. A second vote, which drops liars, replaces the first."""
        votes = self._context.statements.of
        first = Certificate.find(enrolled, votes(Vote, enrolled.id))
        second = Certificate.find(enrolled, votes(SecondVote, enrolled.id)) if self.terms.guards.proves_lies else None
        if second is None or first is None or not self.is_member:
            return second or first
        # Going on without a member reveals its update. So the second vote counts only if it drops proven liars alone.
        dropped = set(first.survivors).difference(second.survivors)
        return second if dropped <= self._context.self_convicted else first

    def _run_stages(self) -> list[Effect]:
        """Run the stages after enrolling, as far as the session has come."""
        began = self._enroll.began
        holdings = self._open()
        effects: list[Effect] = []
        if holdings is not None:
            if began is not None:
                effects += self._upload_and_agree(holdings, began)
            self._update_certificate(holdings)
            if holdings.certificate is not None and self._summation is not None:
                voted = None if self._agree is None else self._agree.voted
                effects += self._summation.advance(holdings.certificate, voted, has_begun=began is not None)
        return effects + self._pull.advance(self.attempt, self.id, holdings, began=began is not None)

    def _upload_and_agree(self, holdings: Holdings, began: Began) -> list[Effect]:
        self._agree = agree = self._agree or Agree(self._context, holdings, began)
        effects = self._upload.begin(began, holdings, self._enroll.secrets)
        if self.terms.forwards:
            self._forward = self._forward or Forward(self._context, holdings)
            effects += self._forward.advance()
        return [*effects, *agree.acknowledge(), *agree.propose(), *agree.vote(), *agree.compare()]

    def _update_certificate(self, holdings: Holdings) -> None:
        """Look for the votes that certify the survivors. If they change, the sum begins anew, and so do its waits."""
        if holdings.certificate is not None and not self._may_change(holdings):
            return
        certificate = self._certificate_of(holdings.enrolled)
        if holdings.certificate is not None and certificate != holdings.certificate:
            self._summation = Summation(holdings, self._upload, self._enroll.secrets)
            self._context.deadlines.cancel(Wait.REVEALS, Wait.DEPUTY, Wait.ORPHANED, Wait.RESULTS, Wait.HOPELESS)
        holdings.certificate = certificate

    def _may_change(self, holdings: Holdings) -> bool:
        """Return whether the survivors may still vote to go on without one of them, because nothing is summed yet."""
        is_first = holdings.certificate is not None and not holdings.certificate.is_second
        return self.terms.guards.proves_lies and is_first and not holdings.summing and not holdings.results

    def _open(self) -> Holdings | None:
        """Make the stages anew if this peer has joined, left, or begun to follow a session."""
        enrolled = self._enroll.enrolled
        before = None if self._holdings is None else self._holdings.enrolled
        if enrolled is not before:
            self._holdings = self._forward = self._agree = self._summation = None
            if enrolled is not None:
                self._context.statements.session = enrolled.id
                self._holdings = Holdings(self._context, enrolled, is_member=self._enroll.is_member)
                self._summation = Summation(self._holdings, self._upload, self._enroll.secrets)
        return self._holdings

    # How it ends

    def _conclusion(self) -> Outcome | None:
        """Return how the round has ended; None while a stage may still bring more of the average."""
        summation = self._summation
        if summation is None or summation.reduce is None:
            return self._conclusion_without_survivors()
        if summation.reduce.is_released:
            return self._with_average(summation.reduce)
        if summation.may_bring_more():
            return None
        return Outcome.PARTIAL if summation.holdings.results else self._without_average()

    def _conclusion_without_survivors(self) -> Outcome | None:
        """Return how a round has ended in which no survivors are certified; None while they still may be."""
        deadlines = self._context.deadlines
        if deadlines.is_due(Wait.CERTIFY) or (self._agree is not None and self._agree.are_votes_missing()):
            return self._without_average()
        # `may_skip` has to hold for a while, so that a member that has only just arrived has time to advert.
        may_skip = deadlines.lasts(Wait.SKIP, self.may_skip, self.terms.patience)
        return Outcome.SKIP if deadlines.is_due(Wait.FAILED) or (self.is_short and may_skip) else None

    def _without_average(self) -> Outcome:
        return Outcome.VOID if self.spent else Outcome.SKIP

    def _with_average(self, reduce: Reduce) -> Outcome:
        is_in_sum = self.terms.me in reduce.certificate.survivors and self._upload.is_sent
        return Outcome.FULL if is_in_sum else Outcome.LATE

    def give_up(self) -> None:
        """End the round as it is, because the others are in a later one."""
        if self.outcome is None:
            if self._reduce is not None and self._common_base is None and self._reduce.is_released:
                self.outcome = self._with_average(self._reduce)
            else:
                self.outcome = self._without_average()

    def pull(self) -> None:
        """Ask for what the others hold at the next `advance`, even if this peer has no part in the round yet."""
        self._context.deadlines.set(Wait.REPEAT, 0.0)
        self._note_news()

    def retire(self) -> None:
        """Forget all that only the round itself needed, above all the secrets. Others may still ask for the average."""
        self._enroll.secrets = self._agree = self._forward = None
        self._enroll.given_up.clear()
        self._upload.retire()
        for stage in (self._holdings, self._summation):
            if stage is not None:
                stage.retire()
        # The base stays only if the average cannot be given without it: as a sum of changes, or as the base itself.
        if self._holdings is None or not self._holdings.enrolled.base:
            self._context.base = None
        if self._common_base is None:
            self._context.last_average = None

    # Questions about the session and its members. Nothing from here on moves the round forward.

    @property
    def convictions(self) -> Mapping[int, Conviction]:
        """The members that are proven to have lied, in this round or before."""
        return self._context.convictions

    @property
    def _reduce(self) -> Reduce | None:
        return None if self._summation is None else self._summation.reduce

    @property
    def _check(self) -> Check | None:
        return None if self._summation is None else self._summation.check

    @property
    def _adoption(self) -> Adoption | None:
        return None if self._summation is None else self._summation.adoption

    @property
    def _common_base(self) -> CommonBase | None:
        """The base that the members have in common, so that they sum nothing; None if there is none."""
        return None if self._base_search is None or self._base_search.digest is None else self._base_search

    @property
    def id(self) -> bytes:
        """The id of the session that this peer takes part in or follows; zeros if there is none.

        If nothing is summed, it is the digest of the common base.
        """
        if self._common_base is not None:
            return self._common_base.digest or NO_SESSION
        return NO_SESSION if self._enroll.enrolled is None else self._enroll.enrolled.id

    @property
    def enrolled(self) -> tuple[int, ...]:
        """The session's members; those with the common base if nothing is summed."""
        if self._common_base is not None:
            return self._common_base.holders
        return () if self._enroll.enrolled is None else self._enroll.enrolled.members

    @property
    def is_member(self) -> bool:
        """Whether this peer is one of them, and does not only follow the session."""
        return self._enroll.is_member

    @property
    def attempt(self) -> int:
        """How many attempts to enroll were given up."""
        return self._enroll.attempt

    @property
    def is_short(self) -> bool:
        """Whether too few members adverted for a sum, though the group's patience is over."""
        return self._enroll.is_short

    @property
    def training_ends(self) -> float | None:
        """When this peer expects to have trained; None while that is too far away to say so in an advert."""
        return self._enroll.training_ends

    @training_ends.setter
    def training_ends(self, at: float | None) -> None:
        self._enroll.training_ends = at

    @property
    def patience(self) -> Patience:
        """How fast the members answer, for the next round's session."""
        return self._context.deadlines.patience

    @property
    def wakes_at(self) -> float | None:
        """When to call `advance` if nothing comes in before."""
        return self._context.deadlines.wakes_at

    @property
    def is_receiving(self) -> bool:
        """Whether a payload is coming in."""
        return bool(self._context.traffic.coming)

    @property
    def held(self) -> int:
        """How many statements and payloads are in memory."""
        holdings = self._holdings
        payloads = 0 if holdings is None else len(holdings.uploads) + len(holdings.results) + len(holdings.unchecked)
        return len(self._context.statements) + payloads

    def holds(self, statement: Statement) -> bool:
        """Return whether this very statement is here, or was before it was refuted."""
        was_refuted = self._check is not None and self._check.has_refuted(statement)
        return was_refuted or self._context.statements.holds(statement)

    def took_part(self, who: int) -> bool:
        """Return whether a member adverted in any attempt so far, or is in the session."""
        return self._enroll.took_part(who)

    def is_base_of_enough(self, base: bytes) -> bool:
        """Return whether enough members for a sum have named the base with this digest."""
        adverts = self._context.statements.of(Advert, self.attempt).values()
        return sum(each.base == base for each in adverts) >= self.terms.min_survivors

    @property
    def suspects(self) -> frozenset[int]:
        """The members that this peer leaves out of the round's sessions, because they broke the protocol."""
        return frozenset(self._context.suspects)

    def absent(self) -> dict[int, str]:
        """Return the members of the group that are not in the sum, each with the stage at which it was lost."""
        statements = self._context.statements
        enrolled = self._enroll.enrolled
        if self._common_base is not None:
            held = self._common_base.holders
            return {
                who: "enroll: did not announce the last common model" for who in self.terms.group if who not in held
            }
        return absent(statements, self.terms.group, self.attempt, enrolled, self.survivors or ())

    @property
    def acknowledged_for(self) -> tuple[int, ...]:
        """The session's members, if this peer has said whose uploads it holds; else nobody."""
        return self.enrolled if self.terms.me in self._context.statements.of(Acknowledged, self.id) else ()

    @property
    def failed_attempts(self) -> Mapping[int, int] | None:
        """By member, how many attempts to enroll it has made fail; None where nobody is left out for that."""
        return self._enroll.blame.failed_by if self._context.remembers_unready else None

    @property
    def needs_unready(self) -> bool:
        """Whether this is a star that has no sum without the member that this peer leaves out."""
        terms = self.terms
        unready = self._context.suspended.unready
        return terms.center is not None and unready is not None and not terms.may_begin(set(terms.group) - {unready})

    def causes_of_loss(self) -> set[int]:
        """Return the members of which one has cost the round a chunk, unless a bad link did."""
        return set() if self._holdings is None else causes_of_loss(self._context, self._holdings)

    @property
    def has_wrong_checksums(self) -> bool:
        """Whether a survivor has signed checksums that failed a right sum, and nobody knows which one."""
        is_liar_known = not self.convictions.keys().isdisjoint(self.survivors or ())
        if not self.terms.checks_all or is_liar_known:
            return False
        if self.terms.center == self.terms.me and not self.is_released:
            # This peer made the sum itself, and knows that it is right. So a refutation comes from wrong checksums.
            return bool(self.refutations) and not self.causes_of_loss()
        # Checksums alone refuted a result, which then turned out to be right.
        found_right = Verdict.AGREED, Verdict.SETTLED
        return any(
            verdict in found_right and not refuted.is_unchecked and refuted.rival is None
            for _, refuted, verdict in self.refutations
        )

    # The own update

    @property
    def is_trained(self) -> bool:
        """Whether this peer's vector of the round is here."""
        return self._upload.vector is not None

    @property
    def contribution(self) -> Vector | None:
        """The own vector of the round, float32 [parameters]; see `Upload.vector` for what becomes of it."""
        return self._upload.vector

    @property
    def changed_from(self) -> Vector | None:
        """The base, float32 [parameters], if `contribution` is the change from it; None if it is a whole model."""
        return self._context.base if self._upload.is_change else None

    @property
    def spent(self) -> bool:
        """Whether this peer's update may have left it, so that it must not be used again."""
        return self._upload.is_spent

    @property
    def clipped(self) -> int:
        """How many of its values were beyond the clip."""
        return self._upload.clipped

    def residual(self) -> Vector | None:
        """Return what of a spent change did not fit into the words that were summed, float32 [parameters].

        Returns:
            None if nothing is left: of a whole model, or of a change that is not in the sum. Zeros in chunks whose
            average is lost. None with noise, too: what the bound on an update keeps out must stay out, and noise that
            is taken back later would hide nothing.
        """
        return None if self._reduce is None else self._reduce.residual(self._upload.contribution)

    # The average

    @property
    def survivors(self) -> tuple[int, ...] | None:
        """Whose vectors are in the sum, or who has the common base; None before that is certain."""
        if self._common_base is not None:
            return self._common_base.holders
        certificate = None if self._holdings is None else self._holdings.certificate
        return None if certificate is None else certificate.survivors

    def leader(self) -> int | None:
        """Return who proposed the survivors."""
        proposals = self._context.by_rank(Proposal, self.id)
        return next((who for who, proposal in proposals if proposal.survivors == self.survivors), None)

    @property
    def is_released(self) -> bool:
        """Whether all chunks of the average are here."""
        if self._common_base is not None:
            return self._common_base.is_released
        return self._reduce is not None and self._reduce.is_released

    def average(self) -> Vector | None:
        """Return the average, float32 [parameters], once all its chunks are here."""
        if self._common_base is not None:
            return self._context.last_average if self._common_base.is_released else None
        return None if self._reduce is None else self._reduce.average

    def patch(self, base: Vector) -> Vector:
        """Return a copy of the base, float32 [parameters], with those chunks of the average that are here."""
        return base.copy() if self._reduce is None else self._reduce.patch(base, self._upload.contribution)

    @property
    def totals(self) -> Totals | None:
        """What the results say of all survivors together: their weight, loss and steps."""
        return None if self._reduce is None else self._reduce.totals

    @property
    def distance(self) -> float | None:
        """The root mean square, over the parameters, of the own contribution less the average.

        None if one of the two is missing, if one is a whole model and the other a change, or if there is noise.
        """
        if self._common_base is not None:
            return 0.0 if self._common_base.is_released else None
        return None if self._reduce is None else self._reduce.distance(self._upload.contribution)

    @property
    def audit(self) -> str:
        """How the check of the results ended, see `Check.summary`; empty if there was none."""
        if self._check is None or not self._context.is_checked or self.survivors is None:
            return ""
        return self._check.summary

    @property
    def is_unmeasured(self) -> bool:
        """Whether this peer is in a session that sums without the norm check; known until the round is retired."""
        summation = self._summation
        if summation is None or summation.reduce is None:
            return False
        return bool(self.terms.max_update) and summation.lengths is None

    @property
    def mismatches(self) -> Mapping[int, Statement]:
        """Who has signed that a member lied about the length of its update."""
        return self._context.statements.signed(Mismatch, self.id)

    @property
    def refutations(self) -> tuple[tuple[int, Refuted, Verdict | None], ...]:
        """Each chunk whose result was refuted, that result, and the verdict; see `Check.refutations`."""
        return () if self._check is None else self._check.refutations

    # The average, for others

    def results(self) -> tuple[Payload, ...]:
        """Return the results of all chunks, once all are here: sums of models, or of changes."""
        return () if self._reduce is None else self._reduce.results()

    def keep_results(self, data: Bytes) -> None:
        """Replace `results` in memory by the same bytes, one result after the other, for example mapped from a file."""
        if self._reduce is not None:
            self._reduce.keep_results(data)

    def released(self) -> Payload:
        """Return what `Released.open` reads: all results, one after the other, behind the base if they are changes."""
        if self._common_base is not None and self._context.last_average is not None:
            return self._context.last_average
        if self._holdings is None:
            raise OutOfTurn("a session without an average has nothing to give")
        parts = [result.data.cast("B") for result in self.results()]
        if self._context.base is not None and self._holdings.enrolled.base:
            parts = [self._context.base.data.cast("B"), *parts]
        return self._holdings.enrolled.format.read(b"".join(parts))

    def proof(self) -> tuple[Statement, ...]:
        """Return the statements that prove the average to others; none without an average, or while the proof is short.

        See `verified_release`.
        """
        if self._common_base is not None:
            return self._common_base.release().proof
        return () if self._reduce is None else proof_of(self._reduce.certificate, self._context.statements)

    def release(self) -> Released | None:
        """Return the average as signed statements describe it, once all its chunks are here."""
        holdings = self._holdings
        reduce = self._reduce
        if self._common_base is not None:
            return self._common_base.release() if self._common_base.is_released else None
        if holdings is None or reduce is None or not reduce.is_released:
            return None
        enrolled = holdings.enrolled
        survivors = reduce.certificate.survivors
        digests = holdings.result_digests()
        round = self.terms.round
        return Released(round, enrolled.id, enrolled.members, survivors, digests, enrolled.format, self.proof())

    def adopted_by_me(self, released: Released) -> Statement | None:
        """Return what this peer has signed if it says that it adopted this average; else None."""
        signed = adopters(self._context.statements, released.session, released.results)
        return next((each for each in signed if each.signer == self.terms.me), None)

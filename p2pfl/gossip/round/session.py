"""One round of one group, from the first advert to the released average, without a coordinator.

    enroll   members advert, a leader proposes who begins, and all say that they are ready: `ReadyCertificate`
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

A round may go through several sessions, and `SessionStages` runs the current one. After training, members with a common
base need no sum. The caller carries out the effects, and reports back through `computed` and `persisted`.
"""

import math
from collections.abc import Callable, Mapping

from p2pfl.core.machine import Block, Effect, Vector, WorkKey
from p2pfl.core.moved import Moved
from p2pfl.core.statements import MAX_ATTEMPTS, Advert, Enrollment, Ready, Statement
from p2pfl.core.wire import Chunk, Have, Want, Withheld
from p2pfl.crypto.masking.masked_vector import MaskedVector
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE, Metrics
from p2pfl.gossip.round import intake
from p2pfl.gossip.round.anonymity_sets import AnonymitySets
from p2pfl.gossip.round.blame.conviction import Conviction
from p2pfl.gossip.round.checks.adopt import Adoption
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import RttEstimator, Wait
from p2pfl.gossip.round.enrolled import NO_SESSION
from p2pfl.gossip.round.findings import Findings
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.idle_members import Cover
from p2pfl.gossip.round.intake import Taken
from p2pfl.gossip.round.keyring import Keyring
from p2pfl.gossip.round.outcome import Outcome
from p2pfl.gossip.round.output import Output
from p2pfl.gossip.round.rules import RoundConfig
from p2pfl.gossip.round.second_vote import certificate_of
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.round.session_stages import SessionStages
from p2pfl.gossip.round.stages.common_base import CommonBase
from p2pfl.gossip.round.stages.enroll import AdvertWait, Enroll
from p2pfl.gossip.round.stages.forward import Forward, say_withheld
from p2pfl.gossip.round.stages.pull import Pull
from p2pfl.gossip.round.stages.reduce import Reduce
from p2pfl.gossip.round.stages.upload import Upload
from p2pfl.gossip.round.steps import Step
from p2pfl.gossip.round.survivors import absent
from p2pfl.gossip.round.suspended import NOBODY, Suspended
from p2pfl.gossip.transfers import Transfers


class AggregationRound:
    """One peer's part in one round of its group.

    Attributes:
        outcome: how the round ended; None before.
        may_skip: whether other groups go on without this group's sum, so that this peer may, too.
        is_deserted: whether the others have left after training, and too few are here for a sum.
        linked: the members of the group that have a link to this peer, and this peer.
        heard_at: returns when a member last gave a sign of life in this round; minus infinity if it is in a later one.
        objects_to: returns whether this peer withholds its signature from the proof of an average, or is None.
    """

    def __init__(
        self,
        terms: RoundConfig,
        keyring: Keyring,
        patience: RttEstimator,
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
        self.heard_at: Callable[[int], float] = lambda _: math.inf  # Until the caller sets it, all count as present.
        self.objects_to: Callable[[Vector], bool] | None = None
        self._context = Context(terms, keyring, patience, now, masks, base, suspended)
        self._enroll = Enroll(self._context)
        needs_base = self._context.noise is not None or terms.may_stop or terms.must_open
        self._upload = Upload(self._context, weight, base if needs_base else None)
        self._pull = Pull(self._context)
        self._stages: SessionStages | None = None
        """The stages of the session that this peer is in, or follows; None while there is none."""
        self._base_search = CommonBase(self._context) if terms.after_training else None
        """After training, looks for a base that the members have in common. If it finds one, that is `_common_base`."""
        self.outcome: Outcome | None = None
        self.may_skip = False
        self.is_deserted = False
        self._last_inputs: tuple[object, ...] | None = None
        """The arguments and attributes with which `advance` last ran the stages; None if something has come in since.

        While these stay the same and no deadline is due, the stages have nothing to do, and `advance` skips them.
        """

    def wait_for_busy(self, transfers: Transfers) -> None:
        """Let the round's waits go on while members of the group move bytes or dial again."""
        peers = [self.terms.roster[who] for who in self.terms.group]
        round = self.terms.round
        self._context.transfers = transfers
        self._context.deadlines.busy_until = lambda: max(transfers.busy_until(peer, round) for peer in peers)

    def offer_halving(self, ranges: bytes) -> None:
        """Take the encoded ranges of the base, before the round advances. Without any, this peer asks for 32 bits."""
        if ranges and self._context.halves is not None:
            self._context.ranges = ranges
            self._context.suits_ranges = None

    def hold(self, now: float, *, is_held: bool) -> None:
        """Stop the clock of all waits, or let it run again."""
        deadlines = self._context.deadlines
        if is_held or deadlines.is_held:
            deadlines.move_to(now)
            deadlines.is_held = is_held
            self._note_news()

    def defer_advert(self, training: frozenset[int]) -> None:
        """Say for whose local steps this peer holds its advert back."""
        if training != self._enroll.defers_for:
            self._enroll.defers_for = training
            self._note_news()

    def _note_news(self) -> None:
        """Let the next `advance` run the stages, even if no deadline is due."""
        self._last_inputs = None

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

    def note_moved(self, moved: Moved, *, has_stopped: bool) -> None:
        """Before `trained`, say what is new in that vector; see the attributes of `Context`."""
        self._context.moved = moved
        self._context.has_stopped = has_stopped

    def take_statement(self, statement: Statement, now: float) -> bool:
        """Take a statement of this round, and return whether it is new.

        Raises:
            BadSignature: the signature is wrong.
            WrongKeys: the statement is an advert without valid keys.
            Malformed: the statement cannot belong to this round.
        """
        taken = intake.take(self._context, self._enroll, self._stages, statement)
        if taken is not Taken.DROPPED:
            self._note_news()
        if taken is not Taken.KEPT:
            return False
        if isinstance(statement.content, Ready) and statement.content.session == self.id:
            self._enroll.measure(now)
        return True

    def compare(self, statement: Statement) -> None:
        """Convict a member that signed another statement than the one that is held, if no honest member would.

        This also works after the round, when others find that they were told something else.

        Raises:
            BadSignature: the statement contradicts the one that is held, and its signature is wrong.
        """
        intake.convict_equivocator(self._context, statement)

    def convict(self, conviction: Conviction) -> None:
        """Let no session of this round have a member that is proven to have lied."""
        self._context.convict(conviction)
        self._note_news()

    def wants_chunk(self, sender: int, chunk: Chunk) -> str | None:
        """Return why an offered chunk or result is refused; None to accept it.

        Raises:
            TooLarge: the payload is longer than such a chunk can be.
            Malformed: the payload has another wrong length, or the sender may not send it.
        """
        return "it belongs to another session" if self._stages is None else self._stages.refusal(sender, chunk)

    def accepted(self, sender: int, chunk: Chunk, now: float) -> None:
        """Note that an accepted chunk is coming in."""
        sharing = len(self.terms.group) if self.terms.reconnect else 1
        self._context.traffic.accept(sender, chunk, now + self.patience.seconds, sharing)

    def received(self, sender: int, chunk: Chunk, payload: Block) -> list[Effect]:
        """Take an accepted chunk that arrived."""
        self._context.traffic.arrive(sender)
        return [] if self._stages is None else self._stages.receive(sender, chunk, payload)

    def take_withheld(self, sender: int, withheld: Withheld) -> None:
        """Take a member's word that it cannot forward an upload."""
        if self._forward is not None and withheld.session == self.id:
            self._forward.take_withheld(sender, withheld.uploader)
            self._note_news()

    def link_up(self, who: int) -> None:
        """Let a member ask at once for the payloads that were sent while it had no link."""
        if self.terms.reconnect:
            self._context.relinked.add(who)
            self._context.traffic.drop_link(who)

    def link_down(self, who: int, *, was_silent: bool = False) -> None:
        """Forget what was under way from and to a member. `was_silent`: it had missed heartbeats, as in a pause."""
        if was_silent:
            self._context.disconnected.discard(who)
        else:
            self._context.disconnected.add(who)
        self._context.traffic.drop_link(who)

    def computed(self, key: WorkKey, result: object) -> list[Effect]:
        """Hand the result of a background computation to the stage that asked for it. `Step` lists the kinds.

        The stage may be gone by now, because this peer has changed sessions. The result is then dropped.
        """
        self._note_news()
        if key.step == Step.BASE and isinstance(result, bytes):
            self._context.base_digest = result
            return []
        if key.step == Step.SUITS:
            self._context.suits_ranges = bool(result)
            return []
        if key.step == Step.MASK and isinstance(result, MaskedVector) and self._enroll.began is not None:
            return self._upload.hide(result, self.id)
        return [] if self._stages is None else self._stages.computed(key, result)

    def persisted(self, key: WorkKey) -> list[Effect]:
        """Go on once a record is on the disk."""
        self._note_news()
        if key.step == Step.REVEALING:
            self._context.is_reveal_stored = True
            return []
        return [] if self._stages is None else self._stages.persisted(key)

    def answer_have(self, sender: int, have: Have, now: float) -> list[Effect]:
        """Send a member of the group the statements that it does not have."""
        return self._pull.answer_have(sender, have, now, self.attempt, self.id)

    def answer_want(self, sender: int, want: Want, now: float) -> list[Effect]:
        """Send a chunk or result again to a member that may have it, unless it may still be under way."""
        # Members of other groups get no chunks of this sum, which they could only use to snoop.
        if sender not in self.terms.group:
            return []
        if want.uploader is not None:  # It wants this peer to fetch a third member's upload.
            return self._fetch_for(sender, want, want.uploader, now) if self.terms.forwards else []
        if self._stages is None or want.session != self.id:
            return []
        return self._stages.answer_want(sender, want, now, self.survivors or ())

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
        quorum = self.terms.quorum
        counted = (len(quorum.linked), len(quorum.gone), quorum.is_rejoining)
        inputs = (expected, lagging, counted, self.linked, self.may_skip, self.is_deserted, self.training_ends)
        has_work = self.outcome is None and (inputs != self._last_inputs or self._is_deadline_due(now))
        self._update_context(now)
        if not has_work:
            return []

        session_before = (self.attempt, self._followed)
        effects = self._advance_once(expected, lagging)
        self._last_inputs = inputs
        if (self.attempt, self._followed) != session_before:
            # This peer has moved on to another attempt or session, for which statements may be here already.
            self._note_news()
            effects += self.advance(now, expected, lagging)
        return effects

    def _is_deadline_due(self, now: float) -> bool:
        """Return whether a deadline has come since the last `advance`. Ask this before the context's clock moves on."""
        next_deadline = self.wakes_at
        return next_deadline is not None and now >= next_deadline

    def _update_context(self, now: float) -> None:
        """Tell the stages the time, and who is there."""
        self._context.deadlines.move_to(now)
        self._context.linked = self.linked
        self._context.heard_at = self.heard_at
        self._context.traffic.advance(now)

    def _advance_once(self, expected: frozenset[int], lagging: frozenset[int]) -> list[Effect]:
        """Let each stage act once, and set `outcome` if the round has ended."""
        effects = self._upload.test_ranges() + self._enroll.advertise() + self._enroll.show_suspects()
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
            effects += self._adoption.sign(objects=not self._adoption.is_signed and self._objects())
            if not self._adoption.may_end():
                self.outcome = None
        return effects

    def _objects(self) -> bool:
        if self.objects_to is None:
            return False
        average = self.output.average()
        return average is not None and self.objects_to(average)

    def _is_left_alone(self) -> bool:
        """Return whether the others have been gone for a stage, and this peer has no part in their last average."""
        deadlines = self._context.deadlines
        has_common_base = self._common_base is not None and self._common_base.is_own
        is_alone = self.is_deserted and not self.spent and not has_common_base
        return deadlines.lasts(Wait.DESERTED, is_alone, deadlines.step_timeout)

    @property
    def _followed(self) -> bytes:
        """The id of the session that this peer only follows; empty if there is none."""
        return b"" if self._enroll.enrolled is None or self._enroll.is_member else self._enroll.enrolled.id

    def _follow(self) -> None:
        """If other members have agreed on a sum in another session, leave this peer's own and follow that one."""
        may_own_vote_succeed = self.spent and not self._context.deadlines.is_due(Wait.CERTIFY)
        if self.survivors is not None or may_own_vote_succeed:
            return
        for attempt in range(MAX_ATTEMPTS):
            for enrollment in self._context.statements.of(Enrollment, attempt).values():
                enrolled = self._context.enrolled(enrollment)
                if enrolled.id != self.id and certificate_of(self._context, enrolled, is_member=self.is_member):
                    self._enroll.follow(enrolled)
                    self._upload.stop()
                    return

    def _run_stages(self) -> list[Effect]:
        """Run the stages after enrolling, as far as the session has come."""
        stages = self._open()
        has_begun = self._enroll.began is not None
        effects = [] if stages is None else stages.advance()
        holdings = None if stages is None else stages.holdings
        return effects + self._pull.advance(self.attempt, self.id, holdings, began=has_begun)

    def _open(self) -> SessionStages | None:
        """Make the stages anew if this peer has joined, left, or begun to follow a session."""
        enrolled = self._enroll.enrolled
        if enrolled is None:
            self._stages = None
        elif self._stages is None or self._stages.holdings.enrolled is not enrolled:
            self._context.statements.session = enrolled.id
            self._stages = SessionStages(self._context, enrolled, self._enroll, self._upload, self._pull)
        return self._stages

    # How it ends

    def _conclusion(self) -> Outcome | None:
        """Return how the round has ended; None while a stage may still bring more of the average."""
        if self.is_closed:
            return Outcome.SKIP
        stages = self._stages
        if stages is not None and stages.summation.reduce is not None:  # The survivors are agreed on.
            if stages.summation.reduce.is_released:
                return self._with_average(stages.summation.reduce.certificate)
            if stages.summation.may_bring_more():
                return None
            return Outcome.PARTIAL if stages.holdings.results.decoded else self._without_average()

        deadlines = self._context.deadlines
        agree = None if stages is None else stages.agree
        if deadlines.is_due(Wait.CERTIFY) or (agree is not None and agree.are_votes_missing()):
            return self._without_average()
        # `may_skip` has to hold for a while, so that a member that has only just arrived has time to announce itself.
        may_skip_for_long = deadlines.lasts(Wait.SKIP, self.may_skip, self._context.terms.patience)
        if deadlines.is_due(Wait.FAILED) or (self.is_short and may_skip_for_long):
            return Outcome.SKIP
        return None

    def _with_average(self, certificate: Certificate) -> Outcome:
        """Return the outcome of a round whose whole average is here. The certificate says whose updates are in it."""
        is_in_sum = self._context.terms.me in certificate.survivors and self._upload.is_sent
        return Outcome.FULL if is_in_sum else Outcome.LATE

    def _without_average(self) -> Outcome:
        """Return the outcome of a round that ends with nothing of an average."""
        return Outcome.VOID if self._upload.is_spent else Outcome.SKIP

    def give_up(self) -> None:
        """End the round as it is, because the others are in a later one."""
        if self.outcome is not None:
            return
        if self._reduce is not None and self._common_base is None and self._reduce.is_released:
            self.outcome = self._with_average(self._reduce.certificate)
        else:
            self.outcome = self._without_average()

    def pull(self) -> None:
        """Ask for what the others hold at the next `advance`, even if this peer has no part in the round yet."""
        self._context.deadlines.set(Wait.REPEAT, 0.0)
        self._note_news()

    def retire(self) -> None:
        """Forget all that only the round itself needed, above all the secrets. Others may still ask for the average."""
        self._enroll.secrets = None
        self._enroll.given_up.clear()
        self._upload.retire()
        if self._stages is not None:
            self._stages.retire()
        # The base stays only if the average cannot be given without it: as a sum of changes, or as the base itself.
        if self._stages is None or not self._stages.holdings.enrolled.base:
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
        return None if self._stages is None else self._stages.summation.reduce

    @property
    def _forward(self) -> Forward | None:
        return None if self._stages is None else self._stages.forward

    @property
    def _adoption(self) -> Adoption | None:
        return None if self._stages is None else self._stages.summation.adoption

    @property
    def _common_base(self) -> CommonBase | None:
        """`_base_search` if it has found a common base, so that the members sum nothing; else None."""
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
        """Whether this peer is a member of the session, and does not only follow it."""
        return self._enroll.is_member

    @property
    def attempt(self) -> int:
        """How many attempts to enroll were given up."""
        return self._enroll.attempt

    @property
    def is_short(self) -> bool:
        """Whether too few members for a sum have announced themselves, and the wait for more is over."""
        return self._enroll.is_short

    @property
    def advert_wait(self) -> AdvertWait | None:
        """See `Enroll.advert_wait`."""
        return self._enroll.advert_wait if self.outcome is None else None

    @property
    def training_ends(self) -> float | None:
        """When this peer expects to have trained; None while that is too far away to say so in an advert."""
        return self._enroll.training_ends

    @training_ends.setter
    def training_ends(self, at: float | None) -> None:
        self._enroll.training_ends = at

    @property
    def patience(self) -> RttEstimator:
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
        payloads = 0 if self._stages is None else self._stages.holdings.payload_count
        return len(self._context.statements) + payloads

    def holds(self, statement: Statement) -> bool:
        """Return whether this very statement is here, or was before it was refuted."""
        was_refuted = self._stages is not None and self._stages.summation.check.rulings.has_refuted(statement)
        return was_refuted or self._context.statements.holds(statement)

    def took_part(self, who: int) -> bool:
        """Return whether a member adverted in any attempt so far, or is in the session."""
        return self._enroll.took_part(who)

    @property
    def is_halved(self) -> bool:
        """Whether this peer is in a session that sums in 16 bits, or follows one."""
        enrolled = self._enroll.enrolled
        return enrolled is not None and enrolled.format.halves is not None

    @property
    def lacks_ranges(self) -> bool:
        """Whether the others have made a sum in 16 bits, from a base or with ranges that this peer does not have."""
        return self.is_halved and self._reduce is not None and self._context.lacks_base(self._reduce.enrolled)

    def is_base_of_enough(self, base: bytes) -> bool:
        """Return whether enough members for a sum have named the base with this digest."""
        adverts = self._context.statements.of(Advert, self.attempt).values()
        return sum(each.base == base for each in adverts) >= self.terms.min_survivors

    @property
    def is_closed(self) -> bool:
        """Whether this peer has left its session before the uploads, because too few members have trained."""
        return self._stages is not None and self._stages.is_closed

    @property
    def cover(self) -> Cover:
        """Who in the session is idle, and whom that leaves exposed, as far as this peer knows."""
        enrolled = self._enroll.enrolled
        statements = self._context.statements
        if self.is_closed and not self.terms.trained_only:
            return Cover(idle=frozenset({self.terms.me}))
        if enrolled is None or not statements.of(Advert, enrolled.attempt).keys() >= set(enrolled.members):
            return Cover()
        return AnonymitySets.of(enrolled, statements).cover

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
        reasons = absent(statements, self.terms.group, self.attempt, enrolled, self.survivors or ())
        if self.is_closed:
            reasons |= dict.fromkeys(self.enrolled, "upload: too few members have trained")
            reasons |= dict.fromkeys(self.cover.idle, "train: no update")
        return reasons

    @property
    def failed_attempts(self) -> Mapping[int, int] | None:
        """By member, how many attempts to enroll it has made fail; None where nobody is left out for that."""
        return self._enroll.blame.failed_by if self._context.remembers_unready else None

    @property
    def needs_unready(self) -> bool:
        """Whether the group is a star, and too small for a sum without its unready member.

        A member is suspended as *unready* if it has repeatedly kept sessions from beginning.
        """
        terms = self.terms
        unready = self._context.suspended.unready
        return terms.center is not None and unready is not None and not terms.may_begin(set(terms.group) - {unready})

    # This peer's own update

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
    def has_logged_reveal(self) -> bool:
        """Whether this peer may have revealed a secret in a round with `terms.logs_reveal`."""
        return self._context.is_reveal_stored is not None

    @property
    def clipped(self) -> int:
        """How many values of this peer's vector were beyond the range of a masked sum, and were cut off."""
        return self._upload.clipped

    # The average

    @property
    def survivors(self) -> tuple[int, ...] | None:
        """Whose vectors are in the sum, or who has the common base; None before that is certain."""
        if self._common_base is not None:
            return self._common_base.holders
        certificate = None if self._stages is None else self._stages.holdings.certificate
        return None if certificate is None else certificate.survivors

    @property
    def is_released(self) -> bool:
        """Whether all chunks of the average are here."""
        if self._common_base is not None:
            return self._common_base.is_released
        return self._reduce is not None and self._reduce.is_released

    @property
    def output(self) -> Output:
        """The average as it is now, with its proof."""
        return Output(self._context, self._upload, self._reduce, self._common_base)

    @property
    def findings(self) -> Findings:
        """What the round has found out so far about lies and losses."""
        return Findings(
            self._context, self._stages, self.id, self.enrolled, self.survivors, is_released=self.is_released
        )

"""The cases of the fault matrix: which members fail, at which stage of a round, and how.

The matrix tests one group of simulated peers, which compute a masked sum of their vectors in each round. First a leader
*enrolls* the members that have sent an *advert*; this begins a *session*, one attempt at the sum. The members upload
chunks of their vectors, and vote on a leader's *proposal* of whose uploads count. docs/design/protocol.md has the rest.

A case is a `Plan`, and is determined by its seed and the size of the group. It has one of three kinds of trouble:
`Strike`s, which are faults at a stage; a `Kill`, which is a crash at an exact step; or a member that lies.
"""

from dataclasses import dataclass
from itertools import combinations_with_replacement

from p2pfl.core.errors import InvalidConfig
from p2pfl.simulation.chance import stream
from p2pfl.simulation.faults import Crash, Delay, Fault, Freeze, Partition
from p2pfl.simulation.generations import NEWEST
from p2pfl.simulation.matrix.outcomes import LIARS_OUTCOMES

STAGES = (
    "Advert",
    "Enrollment",
    "Deal",
    "Ready",
    "Uploading",
    "Commitments",
    "chunk",
    "Acknowledged",
    "Proposal",
    "Voted",
    "Vote",
    "Reveal",
    "ReturnedShares",
    "Result",
    "average",
    "Checkpoint",
)
"""What a peer produces in a round, in this order: statements, records on disk, and chunks of uploads and averages."""
RECORDS = frozenset({"Uploading", "Voted", "Checkpoint"})
"""The stages that are records on disk."""
BY_LEADERS = frozenset({"Enrollment", "Proposal"})
"""Stages that only leaders reach. Other members fail when the leader reaches them."""
MOMENTS = ("before", "amid", "after")
"""Before any message of the stage has left, when the first has left, or when all have."""
ROLES = ("anybody", "enroller", "proposer", "last", "deputy", "charge")
"""Which member fails:

    anybody    a random member
    enroller   the first leader of the enrollment
    proposer   the first leader of the session
    last       the member with the last place in the session
    deputy     the member after the other victim
    charge     the member before the other victim

The last two are for cases in which two members fail, and the *other victim* is the one that was hit first. Each member
sums one chunk. The next member is its *deputy*, who checks or replaces that sum; the one before is its *charge*.
"""
NEED_SESSION = frozenset({"proposer", "last", "deputy", "charge"})
"""Roles that nobody has before a session begins."""
FATES = {"killed": 5, "back": 3, "wiped": 1, "frozen": 2, "cut off": 3, "slow": 2}
"""What happens to a member, and how often in relation to the others; the numbers are guesses. killed: crashes for good.
back: crashes and restarts. wiped: the same, without its disk. cut off: reaches nobody for a while. slow: its messages
are late."""
MIN_MEMBERS, MAX_MEMBERS = 3, 16
"""Smaller groups have no masked sum, and larger ones take long to run."""
MAX_LATE = 0.4
"""The longest delay of a slow member's messages, in seconds. With more, answers come after the stage's deadline."""
RESTART = 1.0
"""Seconds from a `Kill` to the restart."""
_SLOW_SECONDS = 10.0
"""For how long a slow member's messages are late."""

# Lies, by their keys in `liars.LIES`. `runner` sets a liar up with `TO_HALF`, `TO_ONE` and `LAST_WORDS`. From `TO_HALF`
# and `DISPUTING`, `judge` knows which outcomes to allow.
TO_HALF = frozenset({"equivocate", "fork", "two sets", "split", "twice", "flood"})
"""Lies that are told to half of the members."""
LAST_WORDS = ("Advert", "Deal", "Ready", "Commitments", "Vote", "Reveal", "Result", "Challenge", "Products")
"""The statements after which the lie `mute` falls silent."""
TO_ONE = frozenset({"products"})
"""Lies that are told to one member."""
DISPUTING = frozenset({"fewer", "dodge", "deny", "hoard", "starve", "abandon"})
"""Lies after which two living members disagree on whether the upload of one has reached the other."""
LIARS_ROLES = ("enroller", "proposer", "last", "deputy", "charge")
"""Which member lies while another one dies; see `ROLES`. Here the dead member is "the other victim"."""
_VICTIMS_ROLE = {"deputy": "charge", "charge": "deputy"}
"""By the liar's role, that of the member that dies. If the liar is its deputy, then it is the liar's charge."""


@dataclass(frozen=True, slots=True)
class Strike:
    """A fault that begins when the group reaches a stage.

    Attributes:
        stage: one of STAGES.
        moment: one of MOMENTS.
        role: one of ROLES: which member it hits.
        member: for the role anybody: the index of the member among those not hit yet.
        fate: one of FATES.
        delay: seconds from the moment to the beginning of the fault.
        seconds: how long the fault lasts; for a slow member, by how much each of its messages is late.
        silent: whether the neighbors are not told that their connections are gone.
    """

    stage: str
    moment: str
    role: str
    member: int
    fate: str
    delay: float
    seconds: float
    silent: bool

    def fault(self, at: float, place: int) -> Fault:
        """Return the fault for the member at `place`, beginning at the virtual time `at`."""
        match self.fate:
            case "killed":
                return Crash(at, place, None, silent=self.silent)
            case "back" | "wiped":
                return Crash(at, place, self.seconds, keep_disk=self.fate == "back", silent=self.silent)
            case "frozen":
                return Freeze(at, at + self.seconds, place)
            case "cut off":
                return Partition(at, at + self.seconds, ((place,),), self.silent)
        return Delay(at, at + _SLOW_SECONDS, self.seconds, place)


@dataclass(frozen=True, slots=True)
class Kill:
    """A crash between two *effects*, the actions that a peer's state machine asks for, and a restart from the disk.

    Attributes:
        place: the member.
        effects: how many effects of the round are carried out before. Only those count that reach a peer or the disk.
        kept: whether the record that was just being written is on the disk.
    """

    place: int
    effects: int
    kept: bool

    def __str__(self) -> str:
        return f"{self.place}/{self.effects}/{int(self.kept)}"


@dataclass(frozen=True, slots=True)
class Plan:
    """A case of the matrix.

    Attributes:
        seed: of latencies and everything else that is random.
        members: the size of the only group.
        round: the round in which faults begin.
        strikes: the faults, each of which hits another member.
        kill: a crash between two effects, in place of strikes.
        lie: a lie that one member tells from the beginning: a key of `liars.LIES`; empty for none.
        role: one of `LIARS_ROLES`: which member lies, beside the one that a strike kills; empty for any, and no strike.
        release: the generation of the charter's terms; see `generations.py`.
    """

    seed: int
    members: int
    round: int
    strikes: tuple[Strike, ...] = ()
    kill: Kill | None = None
    lie: str = ""
    role: str = ""
    release: str = NEWEST

    def command(self) -> str:
        """Return the command that replays the case."""
        kill = "" if self.kill is None else f" --kill {self.kill}"
        lie = f" --lie '{self.lie}'" if self.lie else ""
        role = f" --role {self.role}" if self.role else ""
        options = f"{kill}{lie}{role} --release {self.release}"
        return f"p2pfl replay --seed {self.seed} --matrix {self.members}{options}"


_COMBINATIONS = [*((stage,) for stage in STAGES), *combinations_with_replacement(STAGES, 2)]
"""The stages at which a case strikes: each single stage, and each pair of stages."""


def deceived_count(lie: str, members: int) -> int:
    """Return to how many members a lie is told: half of them, or one. 0 stands for all, as in `Lie.against`."""
    if lie in TO_HALF:
        return members // 2
    return 1 if lie in TO_ONE else 0


def draw_plan(seed: int, members: int, release: str = NEWEST) -> Plan:
    """Return the case of a seed. Successive seeds go through all stages and pairs of stages; the rest is random."""
    draw = stream(seed, f"matrix/{members}")
    strikes: list[Strike] = []
    for stage in _COMBINATIONS[seed % len(_COMBINATIONS)]:
        roles = list(ROLES)
        if stage in ("Advert", "Enrollment"):  # There is no session yet.
            roles = [role for role in roles if role not in NEED_SESSION]
        if not strikes:  # These two roles refer to an earlier victim.
            roles = [role for role in roles if role not in ("deputy", "charge")]
        fate = draw.choices(list(FATES), list(FATES.values()))[0]
        strike = Strike(
            stage=stage,
            moment=draw.choice(MOMENTS),
            role=draw.choice(roles),
            member=draw.randrange(members),
            fate=fate,
            delay=draw.choice((0.0, 0.0, draw.expovariate(10.0))),
            seconds=draw.uniform(0.1, MAX_LATE) if fate == "slow" else draw.choice((0.3, 3.0, 15.0)),
            silent=draw.random() < 0.3,
        )
        strikes.append(strike)
    # In round 0, peers send adverts while links are still being made. A member that is lost before all are linked to it
    # would keep the others from beginning.
    earliest_round = 1 if any(strike.stage == "Advert" for strike in strikes) else 0
    return Plan(seed, members, draw.choice((earliest_round, 1)), tuple(strikes), release=release)


def draw_lie(seed: int, members: int, lie: str, role: str, release: str = NEWEST) -> Plan:
    """Return the case in which the member with a role lies, and another one dies. Seeds go through the stages."""
    draw = stream(seed, f"matrix/{members}/{lie}/{role}")
    # In the first round, a member that dies before it adverts would keep the others from beginning.
    stages = [stage for stage in STAGES if stage not in ("Advert", "Enrollment")]
    stage = stages[(seed + draw.randrange(len(stages))) % len(stages)]
    death = Strike(
        stage=stage,
        moment=draw.choice(MOMENTS),
        role=_VICTIMS_ROLE.get(role, "anybody"),
        member=draw.randrange(members),
        fate="killed",
        delay=0.0,
        seconds=0.0,
        silent=False,
    )
    return Plan(seed, members, round=0, strikes=(death,), lie=lie, role=role, release=release)


def plan_of(seed: int, members: int, kill: str = "", lie: str = "", role: str = "") -> Plan:
    """Return the case that `Plan.command` names.

    Raises:
        InvalidConfig: there is no such case.
    """
    if not MIN_MEMBERS <= members <= MAX_MEMBERS:
        raise InvalidConfig(f"the matrix has groups of {MIN_MEMBERS} to {MAX_MEMBERS} members, not {members}")
    if lie:
        if lie not in LIARS_OUTCOMES:
            raise InvalidConfig(f"the matrix has no lie {lie!r}; there are {', '.join(LIARS_OUTCOMES)}")
        if role and role not in LIARS_ROLES:
            raise InvalidConfig(f"the matrix has no liar's role {role!r}; there are {', '.join(LIARS_ROLES)}")
        return draw_lie(seed, members, lie, role) if role else Plan(seed, members, round=0, lie=lie)
    if kill:
        try:
            place, effects, kept = map(int, kill.split("/"))
        except ValueError as error:
            raise InvalidConfig(f"a kill is PLACE/EFFECTS/KEPT, such as 2/7/1, not {kill}") from error
        return Plan(seed, members, round=0, kill=Kill(place, effects, bool(kept)))
    return draw_plan(seed, members)

"""The settings of one run of the standard simulated network (`standard.py`), and the file that holds them.

The soak test, the fault matrix and `p2pfl replay` run such *cases*. A case that went wrong is saved as a file, to be
run again. *Masks* hide the single vectors in a sum, for which values are clipped and rounded to integer *words*. A
*charter* is the agreement under which real peers train.
"""

import json
from dataclasses import asdict, dataclass
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.simulation.faults import Schedule, decode_schedule, encode_schedule
from p2pfl.simulation.generations import NEWEST, OLDEST
from p2pfl.simulation.mixes import MIXES

HORIZON = 6.0
"""Virtual seconds within which faults begin: somewhat longer than the network runs without faults."""
LOCAL_STEPS = 10
CLIP = 64.0
"""The largest absolute value in masked sums: above every value that the standard network trains to."""
CHANGE_CLIP = 2.0
"""The same for changes in 16-bit words: below the largest changes of the first rounds, so that some are clipped."""


@dataclass(frozen=True, slots=True)
class Case:
    """All settings that a run of the standard network depends on. By default it has the terms of a new job.

    Attributes:
        seed: the seed of everything that is random.
        mix: how the faults are drawn: a key of `mixes.MIXES`.
        faults: the faults; None: those that the mix draws.
        peers: the number of peers.
        group: the wanted number of members in a group.
        topology: `groups`, or an overlay on which each peer averages with its neighbors in stars. Stars need masks.
        rounds: the number of rounds with local training.
        words: the number of the model's parameters. A masked sum has one word for each.
        masked: whether masks hide the updates.
        bits: 16 to sum the changes from the last average as integers of 16 bits; 32 to sum whole models.
        halved: whether the charter has `averaging.halved`. The learning rate then jumps between rounds.
        clip_norm: the largest L2 norm of an update; 0 for no limit.
        weighted: whether members have the weights 1/n, 2/n, ..., 1 in averages, as if by their numbers of samples.
        median: whether members take the median over the groups' averages.
        measured: whether members prove that no update is longer than `clip_norm`.
        combined: whether a large consortium takes the mean of its groups' averages where all need the same average.
        together: whether all members need the same average in each round, as with `training.patience`.
        release: the generation of the charter's terms; see `generations.py`.
        waits: whether an older generation gets the terms of 0.5.0. The mixes `unequal` and `pauses` imply it.
            `pauses` also has the default timeouts; all others have shorter ones.
        noise: `privacy.noise`, the noise multiplier of member-level DP; 0 for none. It needs masks and `clip_norm`.
        reconnect: whether an older generation gets `deadlines.reconnect`. It implies `waits`.
        last_sum: whether an older generation gets `averaging.last_sum`. It implies `waits`.
        says: a note for people on what went wrong when the case was saved. It has no effect on the run.
    """

    seed: int
    mix: str = "standard"
    faults: Schedule | None = None
    peers: int = 8
    group: int = 4
    rounds: int = 3
    words: int = 64
    masked: bool = True
    topology: str = "groups"
    weighted: bool = False
    bits: int = 32
    median: bool = False
    clip_norm: float = 0.0
    measured: bool = False
    combined: bool = True
    together: bool = False
    says: str = ""
    waits: bool = False
    noise: float = 0.0
    reconnect: bool = False
    last_sum: bool = False
    release: str = NEWEST
    halved: bool = False

    @property
    def only_pauses(self) -> bool:
        """Whether members only pause, under the default timeouts, so that no round may be lost."""
        return self.mix == "pauses"

    def schedule(self) -> Schedule:
        """Return the faults of the run."""
        return self.faults if self.faults is not None else MIXES[self.mix](self.seed, self.peers, HORIZON)


def encode_case(case: Case) -> str:
    """Return the text of a case's file."""
    values = asdict(case) | {"faults": None if case.faults is None else encode_schedule(case.faults)}
    return json.dumps({"case": 1} | values, indent=1) + "\n"


def decode_case(text: str) -> Case:
    """Read the text of a case's file.

    Raises:
        InvalidConfig: the text is not a case.
    """
    try:
        values: dict[str, Any] = json.loads(text)
        if values.pop("case") != 1:
            raise InvalidConfig("this version reads cases of version 1 only")
        faults = values.pop("faults")
        values.pop("protection", None)  # Earlier releases had several levels. The case runs at today's.
        # Cases that were saved before these settings existed ran without them.
        values = {"masked": False, "combined": False, "release": OLDEST, **values}
        return Case(**values, faults=None if faults is None else decode_schedule(faults))
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise InvalidConfig(f"not a case of the simulated network: {error!r}") from error

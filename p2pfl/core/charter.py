"""The charter: everything on which all members must agree before round 0.

Members sign the charter's hash, and every message between peers carries it. A draft is a charter that some members have
not signed yet. What concerns only one peer is in `p2pfl.core.config`.

`BaseCharter` lists the members, and `Charter` adds the terms of a training. Each section of the terms checks itself
(`p2pfl.core.terms`); the validators here refuse settings of different sections that do not work together.

Members average in random groups, which none of them may be able to choose. So the randomness, the *beacon*, comes from
a *salt* of each member: it commits to its salt when it joins the draft, and reveals it when it signs.
"""

import hashlib
import re
from typing import Annotated, Any, Self, TypeVar

from pydantic import Field, field_validator, model_validator

from p2pfl.core.canonical import canonical
from p2pfl.core.contribution_terms import ContributionTerms
from p2pfl.core.example_privacy import ExampleBudget
from p2pfl.core.ids import PeerId
from p2pfl.core.privacy import Budget
from p2pfl.core.settings import Settings
from p2pfl.core.table_terms import ColumnTerms, TableTerms
from p2pfl.core.terms import (
    LARGE,
    AveragingTerms,
    Deadlines,
    ModelTerms,
    Names,
    PrivacyTerms,
    SecurityTerms,
    Sha256,
    TaskTerms,
    TrainingTerms,
)

# Users' copies of the built-in tasks import ColumnTerms and TableTerms from here.
__all__ = [
    "AnyCharter", "BaseCharter", "Charter", "ColumnTerms", "ConsortiumCharter", "Member", "TableTerms", "check_name",
]  # fmt: skip

Sm2Key = Annotated[str, Field(pattern=r"^04[0-9a-f]{128}$")]
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")


def check_name(name: str) -> str:
    """Return `name` if it may name a member or a federation. Names become folders and keys of TOML tables.

    Raises:
        ValueError: the name is not allowed.
    """
    if not _NAME.fullmatch(name):
        raise ValueError(
            f"{name!r} is not a valid name; use up to 63 letters, digits, '.', '_' and '-', first a letter or digit"
        )
    return name


class Member(Settings):
    """An organization's peer.

    Attributes:
        name: unique in the federation.
        peer_id: the libp2p peer id, which contains the public key.
        addresses: multiaddresses where others reach the peer.
        sm2_public_key: the uncompressed point in hexadecimal, if the suite signs with SM2.
        salt_commitment: the SHA-256 of the member's salt for the beacon; see `p2pfl.crypto.charter.beacon`.
    """

    name: str
    peer_id: str
    addresses: Annotated[tuple[str, ...], Field(min_length=1, strict=False)]
    sm2_public_key: Sm2Key | None = None
    salt_commitment: Sha256 | None = None

    _check_name = field_validator("name")(check_name)


class BaseCharter(Settings):
    """What every charter has: who agrees, and how their traffic is protected. Each kind of job adds its own terms.

    Attributes:
        name: the federation's name.
        version: members agree on a new version to change anything.
        relays: multiaddresses of relays that are not members, each with its peer id.
        continues: the hash of an earlier version. Its peers change to this charter at the end of a round, as soon as
            all have signed it, and go on with the model that they have then. None to begin with the initial model.
        invited: the names of all who are to be members. The charter is not in force before they all have joined. None
            if that was not written down.
        signatures: base64 signatures by member name; not part of the hash.
        salts: the salts that members revealed when they signed, by member name; not part of the hash.
    """

    name: str
    version: Annotated[int, Field(ge=1)] = 1
    relays: Annotated[tuple[str, ...], Field(strict=False, min_length=1, max_length=16)] | None = None
    security: SecurityTerms = SecurityTerms()
    continues: Sha256 | None = None
    invited: Annotated[Names, Field(min_length=2)] | None = None
    members: Annotated[tuple[Member, ...], Field(strict=False)] = ()
    signatures: dict[str, str] = Field(default_factory=dict)
    salts: dict[str, Sha256] = Field(default_factory=dict)

    _check_name = field_validator("name")(check_name)

    @model_validator(mode="after")
    def _check_members(self) -> Self:
        for key in ("name", "peer_id", "sm2_public_key"):
            values = [value for member in self.members if (value := getattr(member, key)) is not None]
            repeated = sorted({value for value in values if values.count(value) > 1})
            if repeated:
                raise ValueError(f"two members have the {key} {repeated[0]}; each member needs its own")
        names = {member.name for member in self.members}
        for table, entries in (("signatures", self.signatures), ("salts", self.salts)):
            unknown = sorted(set(entries) - names)
            if unknown:
                raise ValueError(f"{table}: {unknown[0]} is not a member; remove the line, or add the member")
        return self

    @model_validator(mode="after")
    def _check_invited(self) -> Self:
        for name in self.invited or ():
            check_name(name)
        uninvited = [name for name in self.names() if self.invited is not None and name not in self.invited]
        if uninvited:
            raise ValueError(f"{uninvited[0]} is not invited; add it to invited, or remove that member")
        return self

    def terms(self) -> dict[str, Any]:
        """Return what the hash covers, as plain values: everything but signatures and salts, members sorted by name.

        Keys that a member does not have are left out, as in the file.
        """
        values: dict[str, Any] = self.model_dump(exclude={"signatures", "salts"}, exclude_none=True)
        values["members"] = sorted(values["members"], key=lambda member: member["name"])
        return values

    def hash(self) -> bytes:
        """Return the 32-byte hash that identifies this charter: SHA-256 over the canonical encoding of its terms."""
        return hashlib.sha256(canonical(["p2pfl/charter/3", self.terms()])).digest()

    def roster(self) -> tuple[PeerId, ...]:
        """Return the members' peer ids, sorted by member name. Messages refer to members by their place in it.

        Sorting by name instead of peer id gives a run with new keys the same graph.
        """
        return tuple(PeerId(member.peer_id) for member in sorted(self.members, key=lambda member: member.name))

    def names(self) -> tuple[str, ...]:
        """Return the members' names in the order of the roster."""
        return tuple(sorted(member.name for member in self.members))

    def awaited(self) -> tuple[str, ...]:
        """Return the names of those who are invited and have not joined.

        To join is to commit to a salt. The draft of a new version already lists the earlier members, but without a
        commitment, so they too are awaited until they have drawn a new salt.
        """
        joined = {member.name for member in self.members if member.salt_commitment is not None}
        return tuple(sorted(set(self.invited or ()) - joined))

    def grown(self, before: int = 0) -> Self:
        """Return the draft with the settings that it needs now that its `size` has grown from `before`.

        Only the charter of a training has such settings.
        """
        del before
        return self

    @property
    def size(self) -> int:
        """How many members there are, or are to be."""
        return max(len(self.members), len(self.invited or ()))

    def member(self, name: str) -> Member | None:
        """Return the member with this name, or None."""
        return next((member for member in self.members if member.name == name), None)


AnyCharter = TypeVar("AnyCharter", bound=BaseCharter)


class ConsortiumCharter(BaseCharter):
    """The charter of a consortium that has no training of its own, and only runs jobs. Release 0.1 cannot read it."""


class Charter(BaseCharter):
    """The agreement on one training."""

    task: TaskTerms
    model: ModelTerms
    training: TrainingTerms = TrainingTerms()
    averaging: AveragingTerms = AveragingTerms()
    privacy: PrivacyTerms | None = None
    deadlines: Deadlines = Deadlines()
    contributions: ContributionTerms | None = None

    @model_validator(mode="after")
    def _check_contributions(self) -> "Charter":
        if self.contributions is None:
            return self
        is_job = self.name.startswith("job-")  # A consortium names the charters of its jobs like this.
        if not is_job:
            raise ValueError("contributions need the ledger, and so a job; remove them, or use `p2pfl propose`")
        if self.task.source != "tabular" or self.task.table is None:
            raise ValueError("contributions need a training on a table; name its --target, or remove them")
        if self.privacy is not None:
            raise ValueError("privacy does not work with contributions, whose sums have no noise; remove one of them")
        return self

    @model_validator(mode="after")
    def _check_scaling(self) -> "Charter":
        needs_sum_of_all = self.task.all_member_rounds > 0  # to agree on the columns' means and deviations
        if needs_sum_of_all and self.averaging.topology != "groups":
            raise ValueError(
                "task.table.scaling = session needs a round with all members in one sum, which averaging.topology = "
                f"{self.averaging.topology} does not have; set topology to groups, or scaling to charter"
            )
        return self

    @model_validator(mode="after")
    def _check_defense(self) -> "Charter":
        if self.averaging.defense is not None and self.training.algorithm in ("k-gt", "gradient-tracking"):
            raise ValueError(
                f"averaging.defense does not work with training.algorithm = {self.training.algorithm}, whose "
                "corrections must sum to 0 over all members; take another algorithm, or remove defense"
            )
        return self

    @model_validator(mode="after")
    def _check_patience(self) -> "Charter":
        if self.training.patience is None:
            return self
        if self.averaging.topology != "groups" or self.averaging.bits != 32:
            raise ValueError("training.patience needs averaging.topology = groups and averaging.bits = 32; remove it")
        if self.averaging.defense is not None:
            raise ValueError("averaging.defense does not work with training.patience; remove one of them")
        if self.privacy is not None:
            raise ValueError("privacy does not work with training.patience, because held-out losses have no noise")
        return self

    @model_validator(mode="after")
    def _check_compression(self) -> "Charter":
        averaging = self.averaging
        has_noise = self.privacy is not None and self.privacy.noise is not None
        if averaging.bits == 8 and has_noise:
            raise ValueError("averaging.bits = 8 leaves no room for privacy.noise; set bits to 32, or remove noise")
        key = averaging.parts_key  # "parts" or "random_parts", if each round averages only a part of the model
        if key is None:
            return self
        if has_noise:
            raise ValueError(f"averaging.{key} does not work with privacy.noise; remove one of them")
        if self.training.algorithm != "d-psgd" or self.training.patience is not None:
            raise ValueError(f"averaging.{key} needs training.algorithm = d-psgd, and no patience; remove {key}")
        return self

    @model_validator(mode="after")
    def _check_privacy(self) -> "Charter":
        if self.privacy is None:
            return self
        if self.training.algorithm != "d-psgd":
            raise ValueError(
                f"privacy does not work with training.algorithm = {self.training.algorithm}, which also sends vectors "
                "that have no bound; set algorithm to d-psgd"
            )
        if self.task.all_member_rounds:
            raise ValueError(
                "privacy does not work with task.table.scaling = session, because the sums that give means and "
                "deviations have no noise; set scaling to charter, and give means and deviations"
            )
        if self.privacy.noise is not None:
            self._check_noisy_sums()
        for budget, table in ((self.budget, "privacy"), (self.example_budget, "privacy.examples")):
            if budget is not None and self.training.rounds and not budget.max_rounds:
                raise ValueError(
                    f"{table}: epsilon = {budget.epsilon:g} is too small for one round with noise = {budget.noise:g} "
                    f"and delta = {budget.delta:g}; raise noise or epsilon"
                )
        return self

    def _check_noisy_sums(self) -> None:
        if self.averaging.masks == "off":
            raise ValueError("privacy.noise needs masked sums; set averaging.masks to on, or remove privacy.noise")
        if self.averaging.weights != "equal":
            raise ValueError(
                "privacy.noise does not work with averaging.weights = samples, because each sum would reveal the total "
                "number of samples; set weights to equal"
            )
        if not self.training.clip_norm:
            raise ValueError(
                "privacy.noise is a multiple of training.clip_norm; set clip_norm to the largest L2 norm of an update"
            )

    def grown(self, before: int = 0) -> Self:
        """Return the draft with `averaging.combine_groups`, if it had `before` members and has just reached `LARGE`.

        With that setting, members need not all be in one sum. Smaller drafts do not get it, because release 0.1 refuses
        the key.
        """
        becomes_large = before < LARGE <= self.size
        if not (becomes_large and self.averaging.can_combine):
            return self
        return self.model_copy(update={"averaging": self.averaging.model_copy(update={"combine_groups": True})})

    @property
    def budget(self) -> Budget | None:
        """The privacy budget of a member's whole data; None if sums have no noise."""
        privacy = self.privacy
        if privacy is None or privacy.noise is None or privacy.epsilon is None:
            return None
        return Budget(privacy.noise, privacy.epsilon, privacy.delta, self.model.parameters)

    @property
    def example_budget(self) -> ExampleBudget | None:
        """The privacy budget of a single example; None if gradients have no noise."""
        terms = None if self.privacy is None else self.privacy.examples
        if terms is None:
            return None
        return ExampleBudget.of(terms, self.training, self.model.parameters)

    @property
    def hides_examples(self) -> bool:
        """Whether the noise hides that an example is there at all, so that no example may change what others see.

        That is so with `privacy.examples.rate`, under which even the number of a member's examples has noise.
        """
        examples = None if self.privacy is None else self.privacy.examples
        return examples is not None and examples.rate is not None

    @property
    def hides_failures(self) -> bool:
        """Whether a member must go on training even with unusable data, because a failure would tell others about it.

        Noise on the sums promises that only with version 3 of the task `tabular`, which reads each row by itself.
        """
        return self.hides_examples or (self.task.is_tabular_3 and self.budget is not None)

    @property
    def rounds(self) -> int:
        """How many rounds have local steps: `training.rounds`, or fewer if a privacy budget allows fewer.

        All members compute the same number. Each member uploads at most once in a round, so nobody exceeds the budget.
        """
        rounds = self.training.rounds
        budget, examples = self.budget, self.example_budget
        if budget is not None and not budget.allows(rounds):
            rounds = budget.max_rounds
        if examples is not None and not examples.allows(rounds * examples.steps):
            rounds = examples.max_rounds
        return rounds

    @property
    def has_own_ranges(self) -> bool:
        """Whether values that are too large for a masked sum, such as running variances, are rescaled to fit into it.

        `p2pfl.learning.trainers.ranges` does that, for charters that set `model.averaged`. It is off if updates are
        clipped, because a limit on the norm, and noise, assume that all values of a vector have the same unit.
        """
        return self.model.averaged is not None and self.averaging.masks == "on" and not self.training.clip_norm

"""Says how large the chunks of one group's sum are, and decodes their sums into the average.

Each session has one `Format`, which all its members derive alike.

With `averaging.bits` = 16 or 8, a session sums the changes since the last average:

* Each advert names the sender's base by its hash. The enrollment repeats the hash if all are equal. Otherwise the
  session averages whole models in 32 bits, after which all members have a common base. Whole models are also averaged
  after training, and while members agree on the scaling of tables.
* The formulas are those of 32 bits, with 2^15 in place of 2^31, and `change_clip` in place of `clip`. With the default
  of 0.5 and 8 members, a step is 1.2e-4.
* What a word cannot represent, by rounding or clipping, stays with the member and is in its next change (error
  feedback: Seide et al., Interspeech 2014; Karimireddy et al., ICML 2019). If members' data differ so much that changes
  exceed the clip in every round, the rest grows, and the average is off. The trace counts clipped values.
* Words of 8 bits have room for 63 different values of each of 4 members, 31 of each of 8, and 17 of each of 15. So each
  256 values have a range of their own, which follows the mean size of the members' changes from round to round
  (`p2pfl.crypto.masking.scales`). The ranges are a part of the vector: masks hide what each member contributes to them,
  and members with a common base have the same ranges. The first and the last round with training average whole models.
* The rest is dropped if the update is not in the sum or nobody knows, after the last training round, and with noise,
  which it would partly undo.
* A peer that only wants the average, and has another base, cannot use a sum of changes. It skips the round, and gets
  the base when it catches up.
"""

from dataclasses import dataclass

import numpy as np

from p2pfl.core.errors import RemoteError
from p2pfl.core.machine import Block, Bytes, Payload, Vector
from p2pfl.crypto.masking.half_words import HalfWords, Ranges
from p2pfl.crypto.masking.layout import Layout
from p2pfl.crypto.masking.ring import Ring, decode_into
from p2pfl.crypto.masking.scales import units
from p2pfl.crypto.masking.sum_header import (
    HEADER_BYTES,
    WEIGHT_ONE,
    Totals,
    read_header,
)
from p2pfl.gossip.round.chunks import HEADER, bounds, has_possible_header
from p2pfl.gossip.vectors import is_sane, squared_distance


@dataclass(frozen=True, slots=True)
class Format:
    """How the chunks and results of one group's sum are encoded.

    Attributes:
        parameters: length of the vector.
        chunks: how many chunks it is cut into.
        ring: the encoding of masked values; None if chunks are summed in the clear.
        min_weight: the smallest weight that a member may have, in units of 1 / WEIGHT_ONE.
        base: the digest of the base, if changes from it are summed; empty if whole models are summed.
        ranges: if changes are compressed to 8 bits, how many values at the end of the base say how they are scaled
            (`p2pfl.crypto.masking.scales`); else 0.
        cuts_off: what happens to a word of a result that is too large for an honest sum. If true, it is clipped. If
            false, the result is refused, so one wrong word loses the chunk, and nobody can tell who sent it.
        halves: the encoding, if the session is halved. Then `base` is the hash of the base with its ranges.
    """

    parameters: int
    chunks: int
    ring: Ring | None
    min_weight: int
    base: bytes = b""
    ranges: int = 0
    cuts_off: bool = False
    halves: HalfWords | None = None

    @property
    def layout(self) -> Layout:
        """How the words of a vector are cut into chunks."""
        words = self.parameters if self.halves is None else self.halves.words
        return Layout(words, self.chunks, 32 if self.ring is None else self.ring.bits)

    def place(self, chunk: int) -> slice:
        """Return which values of the vector a chunk has."""
        if self.halves is None:
            return slice(*bounds(self.parameters, self.chunks, chunk))
        return slice(*map(self.halves.value_at, bounds(self.halves.words, self.chunks, chunk)))

    def size(self, chunk: int) -> int:
        """Return the size of a chunk or its result, in bytes."""
        return self.layout.chunk(chunk).size

    @property
    def base_bytes(self) -> int:
        """The bytes of the base, if changes from it are summed, and of its ranges, if they are halved."""
        if not self.base:
            return 0
        return 4 * self.parameters + (0 if self.halves is None else self.halves.ranges_bytes)

    @property
    def length(self) -> int:
        """The bytes in which a whole average is sent: `base_bytes`, and all results."""
        return self.base_bytes + sum(map(self.size, range(self.chunks)))

    def units(self, base: Vector | None, chunk: int) -> Vector | None:
        """Return the divisors that scale a chunk's changes for 8 bits, float32 [its values]; None without `ranges`."""
        if base is None or not self.ranges:
            return None
        return units(base, self.ranges, *bounds(self.parameters, self.chunks, chunk))

    def read(self, payload: bytes | Block | Bytes) -> Payload:
        """Return the bytes of a chunk or result as an array, without copying them."""
        if self.ring is None:
            return np.frombuffer(payload, np.dtype("<f4"))
        return np.frombuffer(payload, np.uint8)

    def decode_into(
        self,
        out: Vector,
        chunk: int,
        result: Payload,
        contributors: int,
        own: Vector | None = None,
        base: Vector | None = None,
        ranges: bytes = b"",
    ) -> tuple[Totals, float]:
        """Decode a result, and write its part of the average.

        Args:
            out: float32 [parameters], the average; if changes are summed, the base with the average change.
            chunk: the result's number.
            result: what `read` returned.
            contributors: how many members' chunks are in the result.
            own: float32 [parameters], this peer's model or change, to measure its distance. It may be `out` itself.
            base: float32 [parameters], if changes from it are summed; it must have the digest in `self.base`.
            ranges: the encoded ranges of that base, if the session is halved. `own` is then a model.

        Returns:
            What the header says, and the squared L2 distance of this part of `own` to the average; 0 without `own`.

        Raises:
            RemoteError: the result cannot be the sum of so many chunks. `out` is unchanged.
        """
        place = self.place(chunk)
        own_part = None if own is None else own[place]
        if self.ring is None:
            return self._decode_plain(out[place], result, contributors, own_part)
        data = result.data.cast("B")
        totals = read_header(data, contributors, self.ring.members, self.min_weight)
        if self.halves is not None and base is not None:
            words = np.frombuffer(data, "<i4", offset=HEADER_BYTES)
            return totals, self.halves.decode_into(
                out, words, self.layout.chunk(chunk).first, base, Ranges.decode(ranges), members=self.ring.members,
                contributors=contributors, total_weight=totals.weight, own=own, cuts_off=self.cuts_off,
            )  # fmt: skip
        divisor = totals.weight / WEIGHT_ONE
        base_part = None if base is None else base[place]
        scale = self.units(base, chunk)
        distance = decode_into(
            self.ring, data, contributors, divisor, out[place], own_part, base_part, scale, cuts_off=self.cuts_off
        )
        return totals, distance

    def _decode_plain(
        self, out: Vector, result: Payload, contributors: int, own: Vector | None
    ) -> tuple[Totals, float]:
        """Do `decode_into` for a result in the clear. Here `out` and `own` have only the chunk's values."""
        plain: Vector = np.asarray(result, np.float32)
        # A dishonest aggregator could send NaN, huge values or an impossible weight.
        if not (is_sane(plain) and has_possible_header(plain, contributors, self.min_weight)):
            raise RemoteError(f"a result that cannot be the average of {contributors} members' chunks")
        weight, loss, steps, has_metrics = plain[:HEADER].tolist()
        distance = 0.0 if own is None else squared_distance(own, plain[HEADER:])
        out[:] = plain[HEADER:]
        total_weight = round(weight * WEIGHT_ONE)
        if has_metrics < 1:  # The members' flags were averaged, so at least one member has reported no metrics.
            return Totals(total_weight), distance
        return Totals(total_weight, loss, steps), distance

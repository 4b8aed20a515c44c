"""Pumps in which an aggregator falsifies its sum."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from p2pfl.core.ids import Round
from p2pfl.core.machine import Bytes, Compute, Effect
from p2pfl.core.trace import Note
from p2pfl.core.upload_log import Resume
from p2pfl.crypto.masking.checksums import CHECKSUM_BYTES, add_up, checksums, words_of
from p2pfl.crypto.suite import suite
from p2pfl.gossip.group.machine import GroupMachine
from p2pfl.gossip.round.chunks import digest
from p2pfl.gossip.round.secure_sum import MaskTerms
from tests.gossip.tampering import expect, happened, mean
from tests.pump import GroupPump, Node

LIAR, DEPUTY, OTHER = 1, 2, 3
Lie = Callable[[Bytes], Bytes]


def added(number: int, value: int) -> Lie:
    def lie(result: Bytes) -> Bytes:
        result.view("<u4")[number : number + 1] += np.uint32(value)  # a slice wraps around without a warning
        return result

    return lie


def swapped(result: Bytes) -> Bytes:
    words = result.view("<u4")
    words[[4, 5]] = words[[5, 4]]
    return result


def zeroed(result: Bytes) -> Bytes:
    result[16:] = 0
    return result


LIES = {"one": added(4, 1), "2^30": added(5, 2**30), "swapped": swapped, "zeros": zeroed}


class Audited(GroupPump):
    """The aggregator of chunk 1 signs what `lies` says of its place; see the flags."""

    masked = True
    suite_name = "aes"
    audit = True
    summed = "/reduce/1"
    covers = False
    covered = "/multiply/0/1"
    """Whether the liar puts right in its own checksum what it falsified."""
    slanders: frozenset[int] = frozenset()
    """Whose own checksums are wrong."""

    def __init__(self, *arguments: Any, lies: dict[int, Lie] | None = None, **options: Any) -> None:
        self.lies = lies or {}
        self.errors: dict[int, Bytes] = {}
        super().__init__(*arguments, **options)

    def start(self) -> None:
        if self.lies:
            expect("a covering checksum" if self.covers else "a false sum")
        super().start()

    def masks(self, place: int) -> MaskTerms | None:
        masks = super().masks(place)
        return None if masks is None else replace(masks, suite=suite(self.suite_name), audit=self.audit)

    def carry_out(self, place: int, node: Node, effect: Effect) -> None:
        if isinstance(effect, Compute) and str(effect.key).endswith(self.summed) and place in self.lies:
            right, _ = effect.work()  # type: ignore[misc]
            wrong = self.lies[place](right.copy())
            self.errors[place] = (wrong.view("<u4") - right.view("<u4")).view(np.uint8)
            assert self.errors[place].any(), "the lie changes nothing"
            happened("a false sum")
            effect = replace(effect, work=lambda: (wrong, digest(wrong)))
        if isinstance(effect, Compute) and "/multiply/" in str(effect.key):
            effect = replace(effect, work=partial(self.told, place, effect))
        super().carry_out(place, node, effect)

    def told(self, place: int, effect: Compute) -> tuple[bytes, bytes, bytes]:
        own, vouched, result = effect.work()  # type: ignore[misc]
        own = own or bytes(CHECKSUM_BYTES)
        if place in self.slanders:
            own = add_up(32, [own, bytes(16) + b"\1" + bytes(63)])
        if self.covers and place in self.errors and str(effect.key).endswith(self.covered):
            cipher, layout, chunk, key, *_ = effect.work.args  # type: ignore[attr-defined]
            own = add_up(32, [own, *checksums(cipher, layout, chunk, key, [words_of(self.errors[place])])])
            happened("a covering checksum")
        return own, vouched, result

    def finish_round(self) -> None:
        self.start()
        self.run(until=lambda: all(node.rounds or not node.alive for node in self.nodes.values()), limit=2000)

    def notes(self, place: int) -> list[str]:
        return [event.text for event in self.nodes[place].events if isinstance(event, Note) and "refuted" in event.text]

    def is_right(self, place: int, contributors: tuple[int, ...] = (0, 1, 2, 3)) -> bool:
        expected = mean(self, contributors, self.initial)
        return np.allclose(self.nodes[place].adopted[Round(0)], expected, rtol=1e-4, atol=1e-3)


class Star(Audited):
    """All in one star, whose center alone sums."""

    summed = "/reduce/0"
    covered = "/multiply/0/0"

    def build(self, place: int, known: Resume | None) -> GroupMachine:
        averaging = self.charter.averaging.model_copy(update={"topology": "complete"})
        self.charter = self.charter.model_copy(update={"averaging": averaging})
        return super().build(place, known)

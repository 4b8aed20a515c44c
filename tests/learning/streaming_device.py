"""The stand-in device with CUDA's streams, events and pinned memory. It fails whatever could be a race on a GPU.

Operations run at once, but count as done only for those who have waited for them. Each stream and the CPU know up to
which operation of each stream they have waited (vector clocks). numpy reads and writes unseen. So a copy to the CPU
leaves only set bits until the CPU has waited for it, and the source of a copy must be unchanged by then.
"""

from collections import Counter, defaultdict
from contextlib import contextmanager

import torch
from torch import Tensor
from torch.utils._python_dispatch import _disable_current_modes
from torch.utils._pytree import tree_leaves

from p2pfl.learning.tensors import copies
from tests.lab.other_device import ACROSS, Held, OtherDevice

DEVICE = torch.device("meta")


class Race(AssertionError):
    """Memory was used without waiting for another use of it."""


class Stream:
    def __init__(self, device=None):
        self.clock = Counter()

    def wait_stream(self, other):
        self.clock |= other.clock

    def record_event(self, event):
        event.clock = self.clock.copy()
        return event


class Event:
    def __init__(self, device):
        self.device, self.clock = device, Counter()

    def synchronize(self):
        self.device.wait(self.clock)


class StreamingDevice(OtherDevice):
    """Also stands in for the module `torch.cuda`.

    Attributes:
        under_way: the copies that the CPU has not waited for.
        most_under_way: the most of them at a time.
        beside_computing: how many copies did not have to wait for all that the device had to compute.
    """

    def __init__(self, monkeypatch):
        super().__init__()
        self.Stream, self.Event = Stream, lambda blocking: Event(self)
        self.under_way, self.most_under_way, self.beside_computing = [], 0, 0
        self._default = self._current = Stream()
        self._selected = None
        self._waited = Counter()
        self._uses, self._writes = defaultdict(Counter), defaultdict(Counter)
        self._pinned, self._owners, self._recorded = set(), {}, set()
        self._storages = {}
        monkeypatch.setitem(copies.RUNTIMES, DEVICE.type, self)
        monkeypatch.setattr(Held, "record_stream", lambda tensor, stream: self._record(tensor, stream))  # noqa: PLW0108
        copies._side_stream.cache_clear()

    def current_stream(self, device):
        return self._current

    @contextmanager
    def device(self, device):
        before, self._selected = self._selected, device
        try:
            yield
        finally:
            self._selected = before

    @contextmanager
    def stream(self, stream):
        assert self._selected == DEVICE, "leaving this stream would take memory on GPU 0"
        before, self._current = self._current, stream
        try:
            yield
        finally:
            self._current = before

    def wait(self, clock):
        """Let the CPU wait for these operations."""
        self._waited |= clock
        done = [end for when, end in self.under_way if when <= self._waited]
        self.under_way = [(when, end) for when, end in self.under_way if not when <= self._waited]
        for end in done:
            end()

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        kwargs = dict(kwargs or {})
        if torch.is_inference_mode_enabled():
            with self:
                result = func.decompose(*args, **kwargs)
            if result is not NotImplemented:
                return result
        pins = kwargs.pop("pin_memory", False)
        result = super().__torch_dispatch__(func, types, args, kwargs)
        if pins:
            self._pinned.add(self._key(result))
        if not func.is_view:
            named = dict(zip((each.name for each in func._schema.arguments), args, strict=False)) | kwargs
            self._note(func._schema, named, result)
        return result

    def _note(self, schema, named, result):
        changed = [named.get(each.name) for each in schema.arguments if each.alias_info and each.alias_info.is_write]
        read, written = _tensors(named), _tensors((changed, result))
        is_queued = any(isinstance(each, Held) for each in read + written)
        stream, clock = self._current, self._waited
        if is_queued:
            stream.clock |= self._waited
            stream.clock[stream] += 1
            clock = stream.clock
        for tensors, earlier in ((read, self._writes), (written, self._uses)):
            if not all(earlier[self._key(each)] <= clock for each in tensors):
                raise Race(f"{schema.name} has not waited for another stream")
        if not is_queued:
            return
        is_across = schema.name in ACROSS and not all(isinstance(each, Held) for each in read + written)
        for each in read + written:
            if is_across or isinstance(each, Held):
                self._use(each, is_written=any(each is other for other in written))
        if is_across and named.get("non_blocking"):
            self._begin_copy(named.get("src", named["self"]), result)
        elif is_across or schema.name == "aten::_local_scalar_dense":
            self.wait(clock)

    def _use(self, tensor, is_written):
        key, stream = self._key(tensor), self._current
        self._uses[key][stream] = stream.clock[stream]
        if is_written:
            self._writes[key][stream] = stream.clock[stream]
        is_foreign = isinstance(tensor, Held) and self._owners.setdefault(key, stream) not in (stream, self._default)
        if is_foreign and (key, stream) not in self._recorded:
            raise Race("without record_stream, the side stream may reuse this memory too early")

    def _begin_copy(self, source, target):
        is_upload = isinstance(target, Held)
        staged = source if is_upload else target
        assert self._key(staged) in self._pinned, "only copies of pinned memory run beside other work"
        with _disable_current_modes():
            memory = staged.view(-1).view(torch.uint8).numpy()
        content = memory.copy()

        def end():
            if is_upload and (memory != content).any():
                raise Race("the source of a copy changed before the CPU had waited for it")
            memory[:] = content

        if not is_upload:
            memory[:] = 0xFF
        self.under_way.append((self._current.clock.copy(), end))
        self.most_under_way = max(self.most_under_way, len(self.under_way))
        self.beside_computing += self._current.clock[self._default] < self._default.clock[self._default]

    def _record(self, tensor, stream):
        self._recorded.add((self._key(tensor), stream))

    def _key(self, tensor):
        storage = tensor.untyped_storage()
        self._storages[storage.data_ptr()] = storage  # so that no address is used twice
        return storage.data_ptr()


def _tensors(tree):
    return [each for each in tree_leaves(tree) if isinstance(each, Tensor) and each.numel()]

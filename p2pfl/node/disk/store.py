"""Reads, writes and locks files, with errors that say what to do.

Three functions replace a file atomically:

* `write_atomic` is durable, and for commands: a failure is `InvalidConfig`.
* `replace_durably` is durable, and for a running peer: a failure is `StoreFailed`.
* `write_quickly` is not durable, and only returns whether it worked.
"""

import codecs
import ctypes
import errno
import fcntl
import hashlib
import mmap
import os
import shutil
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from p2pfl.core.errors import InvalidConfig, StoreFailed
from p2pfl.node.disk.locks import other_host, recording_host, try_lock, would_wait

KEY_MODE = 0o600
FOLDER_MODE = 0o700
GROUP_AND_OTHERS = 0o077
"""The bits of a file's mode that give access to anybody but its owner."""
LOCK_FILE = ".lock"
LOCK_SECONDS = 5.0
"""How long `exclusive` waits for processes that only look at the lock. A guess: each takes microseconds."""
LARGE_FILE = 4 << 20
"""In bytes. From this size on, the disk writes and frees a file while the peer does other work. A guess."""
_SYNC_FILE_RANGE_WRITE = 2  # Linux's fs.h


def has_record(path: Path) -> bool:
    """Return whether a file exists whose absence would mean that nothing was spent or revealed.

    From Python 3.14 on, `Path.exists` also says no if the folder cannot be read.

    Raises:
        OSError: the system cannot tell.
    """
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True


def read_bytes(path: Path, what: str) -> bytes:
    """Read a file; `what` names its content in error messages.

    Raises:
        InvalidConfig: the file cannot be read.
    """
    with _reading(path, what):
        return path.read_bytes()


@contextmanager
def _reading(path: Path, what: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise InvalidConfig(f"{path}: {what} cannot be read: {error.strerror}") from error
    except ValueError as error:  # the path, from a settings file, has a NUL character
        raise InvalidConfig(f"{str(path)!r}: {what} cannot be read: not a valid path") from error


def read_text(path: Path, what: str) -> str:
    """Read a text file in UTF-8, or in UTF-16 with a byte-order mark, as Windows writes it.

    The text has no mark, and its lines end with a line feed alone.

    Raises:
        InvalidConfig: the file cannot be read, or is not UTF-8.
    """
    content = read_bytes(path, what)
    is_wide = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        text = content.decode("utf-16" if is_wide else "utf-8-sig")
    except UnicodeDecodeError as error:
        raise InvalidConfig(f"{path}: {what} is not UTF-8 text") from error
    return text.replace("\r\n", "\n").replace("\r", "\n")


def sha256_of(path: Path, what: str) -> str:
    """Return the SHA-256 of a file, in hexadecimal.

    Raises:
        InvalidConfig: the file cannot be read.
    """
    # In pieces: a model with a frozen base can be larger than a peer's memory.
    with _reading(path, what), path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def write_atomic(path: Path, content: bytes, mode: int = 0o644) -> None:
    """Replace a file atomically and durably: write a temporary file, fsync, rename it, fsync the folder.

    Raises:
        InvalidConfig: the file cannot be written.
    """
    temporary = path.with_name(f".{path.name}.{os.getpid()}.tmp")
    try:
        # Always a new file: an existing one would keep its own mode.
        temporary.unlink(missing_ok=True)
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            sync_file(file.fileno())
        temporary.replace(path)
        sync_folder(path.parent)
    except OSError as error:
        raise InvalidConfig(f"{path}: cannot be written: {error.strerror}") from error
    finally:
        with suppress(OSError):  # the first error is raised
            temporary.unlink(missing_ok=True)


def replace_durably(path: Path, parts: Iterable[bytes | memoryview]) -> None:
    """Replace a file of several parts atomically and durably, readable only for its owner, without copying the parts.

    Raises:
        StoreFailed: the file cannot be written. It then is the old file or, complete, the new one.
    """
    temporary = path.with_name(f".{path.name}.tmp")
    try:
        temporary.unlink(missing_ok=True)
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, KEY_MODE)
        try:
            for part in with_writeback(descriptor, parts):
                write_all(descriptor, part)
            sync_file(descriptor)
        finally:
            os.close(descriptor)
        temporary.replace(path)
        sync_folder(path.parent)
    except OSError as error:
        with suppress(OSError):  # the first error is raised below
            temporary.unlink(missing_ok=True)
        raise store_failed(path, error) from error


def write_quickly(path: Path, content: bytes) -> bool:
    """Replace a file atomically, readable only for its owner, but not durably: a crash may bring back the old one.

    Returns:
        Whether the file was written.
    """
    temporary = path.with_name(f".{path.name}.tmp")
    try:
        temporary.unlink(missing_ok=True)
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, KEY_MODE)
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
        temporary.replace(path)
    except OSError:
        with suppress(OSError):
            temporary.unlink(missing_ok=True)
        return False
    return True


def write_all(descriptor: int, content: bytes | memoryview) -> None:
    """Write all of `content` to a file descriptor."""
    rest = memoryview(content)
    while rest:
        rest = rest[os.write(descriptor, rest) :]


def write_past_cache(descriptor: int, content: bytes | memoryview) -> None:
    """Do `write_all` for bytes that nobody will read soon. Filling the system's cache takes most of a write's CPU time.

    That is avoided for whole pages of memory that go to whole pages of the file, if its file system allows it.
    """
    flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
    rest = memoryview(content)
    try:
        fcntl.fcntl(descriptor, fcntl.F_SETFL, flags | getattr(os, "O_DIRECT", 0))
        rest = rest[os.write(descriptor, rest[: len(rest) - len(rest) % mmap.PAGESIZE]) :]
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
    finally:
        fcntl.fcntl(descriptor, fcntl.F_SETFL, flags)
    write_all(descriptor, rest)


def with_writeback(descriptor: int, parts: Iterable[bytes | memoryview]) -> Iterator[bytes | memoryview]:
    """Yield parts that the caller writes to a file, and let the disk begin with those that are written.

    Linux otherwise begins only at `sync_file`, which then waits for the whole file. Nothing is durable before that.
    """
    waiting = 0
    for part in parts:
        yield part
        waiting += len(part)
        if waiting >= LARGE_FILE:
            _begin_writeback(descriptor)
            waiting = 0


def _begin_writeback(descriptor: int) -> None:
    # Without its flags for waiting, this call leaves the disk's errors for fsync to report; see sync_file_range(2).
    if sync_range := getattr(ctypes.CDLL(None), "sync_file_range", None):
        sync_range(descriptor, ctypes.c_int64(0), ctypes.c_int64(0), _SYNC_FILE_RANGE_WRITE)


def remove_file(path: Path) -> None:
    """Remove a file's name, if it exists. A thread frees the blocks of a large one, which can wait for the disk.

    Raises:
        OSError: the name cannot be removed.
    """
    held = None
    with suppress(OSError):
        if path.stat().st_size >= LARGE_FILE:
            held = path.open("rb", buffering=0)
    try:
        path.unlink(missing_ok=True)
    finally:
        if held is not None:
            _close_in_background(held)


def _close_in_background(file: BinaryIO) -> None:
    try:
        threading.Thread(target=file.close, daemon=True).start()
    except RuntimeError:  # The system allows no further thread.
        file.close()


def store_failed(path: Path, error: OSError) -> StoreFailed:
    """Return the error for a file that a running peer cannot write."""
    full = error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
    advice = "make room" if full else "check the disk and the folder's permissions"
    return StoreFailed(f"{path}: cannot be written: {error.strerror}; {advice}, and start again")


def sync_file(descriptor: int) -> None:
    """Make what was written to an open file or folder survive a power cut.

    On macOS, fsync(2) leaves the data in the drive's cache, and only `F_FULLFSYNC` empties that. Since it empties all
    of it, it also makes durable what a plain fsync has written before.

    Raises:
        OSError: the data may not be on the disk.
    """
    full_sync = getattr(fcntl, "F_FULLFSYNC", None)
    if full_sync is None:
        os.fsync(descriptor)
        return
    try:
        fcntl.fcntl(descriptor, full_sync)
    except OSError as error:
        if error.errno not in (errno.ENOTSUP, errno.EINVAL, errno.ENOTTY):
            raise
        os.fsync(descriptor)  # the file system has nothing better, as on a network


def sync_folder(folder: Path) -> None:
    """Make the names of a folder's files durable."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


@contextmanager
def exclusive(folder: Path, otherwise: str, name: str = LOCK_FILE) -> Iterator[None]:
    """Lock a folder for this process while the context lasts. The lock ends with the process, however it dies.

    Only the holder may remove the lock's file, and only as its last act in the context.

    Raises:
        InvalidConfig: another process holds the lock, with `otherwise` as the reason; or the folder cannot be created.
        NoLocks: its file system has no locks.
    """
    until = time.monotonic() + LOCK_SECONDS
    while True:
        with _open_lock(folder, name) as file:
            if _takes_lock(file, folder / name):
                with recording_host(file.fileno()):
                    yield
                return
        # Either another process holds the lock, or one was only looking at it with `is_held`. The look is over in a
        # moment, so in that case try again.
        if is_held(folder, name) or time.monotonic() > until:
            host = other_host(folder / name)
            place = f"{folder} (locked on {host.name})" if host else folder
            raise InvalidConfig(f"{place}: {otherwise}")
        time.sleep(0.01)


def _open_lock(folder: Path, name: str) -> BinaryIO:
    try:
        folder.mkdir(FOLDER_MODE, parents=True, exist_ok=True)
        return os.fdopen(os.open(folder / name, os.O_WRONLY | os.O_CREAT, KEY_MODE), "wb")
    except PermissionError as error:
        raise InvalidConfig(f"{folder}: cannot be used: {error.strerror}; run this as the folder's owner") from error
    except OSError as error:
        raise InvalidConfig(f"{folder}: cannot be used: {error.strerror}") from error


def _takes_lock(file: BinaryIO, path: Path) -> bool:
    """Try to lock an open file; return whether this process now has the lock at `path`."""
    try:
        # The last holder may have removed the file since it was opened. A lock on it would keep nobody out.
        return try_lock(file.fileno(), path.parent) and os.path.samestat(os.fstat(file.fileno()), path.stat())
    except OSError:
        return False


def is_held(folder: Path, name: str = LOCK_FILE) -> bool:
    """Return whether a process has locked a folder with `exclusive`.

    This takes a shared lock for some microseconds, for which `exclusive` waits.
    """
    return would_wait(folder / name, shared=True)


@contextmanager
def privately() -> Iterator[None]:
    """Create all files and folders so that only their owner can read them, while the context lasts."""
    before = os.umask(GROUP_AND_OTHERS)
    try:
        yield
    finally:
        os.umask(before)


def make_folder(path: Path) -> None:
    """Create a folder durably, readable only for its owner. An existing folder stays as it is.

    Raises:
        StoreFailed: the folder cannot be created.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError):
            path.mkdir(mode=FOLDER_MODE)
            sync_folder(path.parent)
    except OSError as error:
        raise store_failed(path, error) from error


def link(source: Path, target: Path) -> None:
    """Give a file a second name, or copy it. Models are only ever replaced whole, so both names keep their content.

    Raises:
        StoreFailed: the file can be neither linked nor copied.
    """
    temporary = target.with_name(f".{target.name}.tmp")
    try:
        temporary.unlink(missing_ok=True)
        try:
            os.link(source, temporary)
        except OSError:
            shutil.copy(source, temporary)
        temporary.replace(target)
        temporary.unlink(missing_ok=True)  # it stays if both names were of one file already
    except OSError as error:
        raise store_failed(target, error) from error

"""Stands in for `python -m MODULE`, by forking a process that has already imported torch and p2pfl.

A row has up to 18 processes, and their imports would take ten times as long as its job. `forking_python` writes a small
program that passes its arguments, streams, environment and signals to such a fork, and returns its exit code. In a
fork, that program is `sys.executable`, so `p2pfl serve` and `p2pfl run` start their processes in the same way.
"""

import atexit
import gc
import marshal
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory

_PROGRAM = """#!/bin/sh
"exec" "{python}" "-IS" "$0" "$@"
import marshal, os, signal, socket, sys
server = socket.socket(socket.AF_UNIX)
server.connect({address!r})
socket.send_fds(server, [b"."], [0, 1, 2])
request = marshal.dumps((sys.argv[1:], os.getcwd(), dict(os.environ), os.getpid()))
server.sendall(len(request).to_bytes(4) + request)
signal.signal(signal.SIGTERM, lambda number, _: server.send(bytes([number])))
sys.exit((server.recv(1) or [1])[0])
"""


@contextmanager
def forking_python(preloaded):
    """Yield the path of a program that is called like Python. Its forks have imported the module `preloaded`."""
    with TemporaryDirectory() as folder:  # A socket's path must be short.
        program, address = Path(folder, "python"), f"{folder}/socket"
        program.write_text(_PROGRAM.format(python=sys.executable, address=address))
        program.chmod(0o700)
        command = [sys.executable, "-m", __name__, program, address, preloaded]
        root = Path(__file__).parents[2]
        with subprocess.Popen(command, cwd=root, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
            assert server.stdout.readline() == b"ready\n"
            yield program


def _serve(address):
    """Fork for each caller until standard input ends. Only a fork returns, with its caller's request and streams."""
    listener = socket.create_server(address, family=socket.AF_UNIX)
    os.write(1, b"ready\n")
    forks = {}
    while sys.stdin not in (ready := select.select([sys.stdin, listener, *forks], [], [], 0.05)[0]):
        for caller, pid in list(forks.items()):
            number = (caller.recv(1) or [signal.SIGKILL])[0] if caller in ready else 0
            os.kill(pid, number)
            # If the caller was killed, its fork must have released its locks before a successor starts.
            has_ended, status = os.waitpid(pid, 0 if number == signal.SIGKILL else os.WNOHANG)
            if has_ended:
                del forks[caller]
                with caller, suppress(OSError):
                    caller.send(bytes([os.waitstatus_to_exitcode(status) % 256]))
        if listener in ready:
            caller = listener.accept()[0]
            streams = socket.recv_fds(caller, 1, 3)[1]
            request = caller.recv(int.from_bytes(caller.recv(4, socket.MSG_WAITALL)), socket.MSG_WAITALL)
            forks[caller] = os.fork()
            if not forks[caller]:
                for each in (listener, *forks):
                    each.close()
                return request, streams
            for stream in streams:
                os.close(stream)
    for pid in forks.values():
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
    os._exit(0)


def _run(request, streams):
    """Run the caller's module as Python would, and return the exit code."""
    arguments, folder, environment, caller = marshal.loads(request)  # noqa: S302 - from this file's own program
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.chdir(folder)
    # A sent script ends with the process that has started it, which here is its caller's parent.
    os.getppid = lambda: int(Path(f"/proc/{caller}/stat").read_text().rpartition(")")[2].split()[1])
    os.environ.clear()
    os.environ.update(environment)
    sys.argv = arguments[arguments.index("-m") + 1 :]
    sys.modules.pop(sys.argv[0], None)
    try:
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    except SystemExit as ended:
        return ended.code or 0
    except Exception:  # noqa: BLE001
        sys.last_type, sys.last_value, sys.last_traceback = sys.exc_info()
        sys.excepthook(*sys.exc_info())
        return 1
    return 0


def _main(program, address, preloaded):
    gc.disable()
    import_module(preloaded)
    gc.freeze()
    gc.enable()
    sys.executable = program
    code = _run(*_serve(address))
    # A script's last checks run at its exit. The rest of an ordinary exit would only take torch apart.
    atexit._run_exitfuncs()
    sys.stdout.flush()
    os._exit(code)


if __name__ == "__main__":
    _main(*sys.argv[1:])

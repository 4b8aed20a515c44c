"""Stands in for ssh between a script and its peer's machine."""

import os
import threading
from contextlib import closing, contextmanager
from io import FileIO

from p2pfl.script.links.remote import server
from p2pfl.script.links.remote.wire import Wire


def pipe():
    reading, writing = os.pipe()
    return FileIO(reading), FileIO(writing, "w")


class Pipes:
    """Stands in for the command: each connection has a server in a thread."""

    def __init__(self, opener):
        self.opener = opener
        self.connections = 0

    @contextmanager
    def dial(self, _command=None):
        self.connections += 1
        (up_in, up_out), (down_in, down_out) = pipe(), pipe()
        near, self._far = Wire(down_in, up_out), Wire(up_in, down_out)
        thread = threading.Thread(target=server.serve, args=(self._far, self.opener), daemon=True)
        thread.start()
        with closing(near):
            yield near
        thread.join()

    def cut(self):
        self._far.close()

"""A liar that does not get ready."""

from p2pfl.gossip.group.suspension import Unready

LIAR = 1


def forget_as_liar(monkeypatch):
    """Let the liar pass no star of its own accord."""
    note = Unready.note
    monkeypatch.setattr(Unready, "note", lambda self, session: [] if session.terms.me == LIAR else note(self, session))

"""Tables of members: `table` reads one, `draft` proposes its terms, `check` gives a network's inputs. No torch."""

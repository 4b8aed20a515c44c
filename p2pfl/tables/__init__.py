"""Tables of members: `columns` reads files, `check` compares them with the charter, `draft` proposes the terms."""

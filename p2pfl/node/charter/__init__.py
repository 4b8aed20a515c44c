"""How members draft a charter or a change of it, pass the draft on, and sign it."""

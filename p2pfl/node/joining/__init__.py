"""How members pass a draft on, sign it, and switch to the next charter."""

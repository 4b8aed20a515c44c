"""The stages of a round, from enrollment to the sum. They do not know each other."""

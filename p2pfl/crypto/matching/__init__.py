"""The parts of private set intersection; docs/design/matching.md has the protocol and the argument."""

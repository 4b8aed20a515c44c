"""What members compute about a topology: its graph, how fast it mixes, and what its sums leak."""

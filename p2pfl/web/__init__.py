"""The page of `p2pfl serve --page`. It has no rules about jobs: it calls `p2pfl.Consortium`, as the commands do."""

"""A training script as a member: `p2pfl.join`.

The peer is a process of its own, so the script's signals, threads and allocator stay as they are. It is an ordinary
peer whose local steps consist in sending the model to the script, over a socket in the run folder: see
`p2pfl.node.jobs.training.script_task`.
"""

"""The parts of the simulated network, which `p2pfl.simulation.simnet` puts together.

What holds state:

    spec.py          what the caller says about the peers and the network
    host.py          a peer, with its `clock.py` and its `disk.py`, and the link between two peers

What acts on it:

    machines.py      hands inputs to the peers' machines, and has their effects carried out by the next four
    timers.py        timers
    work.py          training, computing, and writing to the disk
    lanes.py         messages; `bandwidth.py` says how long their bytes take
    connections.py   dialing and closing; `routes.py` says through which forwarders
    processes.py     a peer starts, finishes, crashes or freezes
    link_faults.py   what faults do to a link
"""

"""The running peer: gives the protocol machines their sockets, files, processes, threads and clocks.

Read `driver.py` first, which runs one machine, and then `server.py`.

    standing peer   the daemon, `p2pfl serve`. It owns the port, and runs each job in a child process
    operator        the person who runs a member's peer
    home            a member's folder, with its keys and its settings, `peer.toml`
    version         a charter as all have signed it; each amendment makes a new one
    in force        signed by all members of the charter or job
    terms           the configuration of a charter or job
    own training    a training that the charter itself defines. It is no job, and `p2pfl peer` runs it too
    average         the global model after a round
    run folder      a member's models, checkpoints and trace under one version or job
    keep            as an async method, a component's background task
"""

"""Measurements of whole clusters: beside other stores, beside an earlier commit, at several sizes.

    work       the kinds of load, and the result of one measured run
    machine    describes this machine; its counters of disk flushes and CPU time
    meter      what a run costs, by these counters
    orderly    the scratch folder, and cleaning up
    processes  the processes of one system
    sockets    a closed loop over plain sockets, for stores whose protocol is spoken here
    etcd (with http2, h2load), zookeeper, dkv    the systems
    figures    from rounds to medians, ratios and tables
    compare    `make bench`
    check      `make bench-check`
    scale      `make bench-scale`
    tail       `make bench-tail`
    plots      `make bench-plots`

docs/benchmarks.md has the method. Only `check` gives a verdict.
"""

"""Benchmarks of dkv. See docs/benchmarks.md for the method and the results.

These modules are the commands behind the Makefile's targets:

    compare    `make bench`: dkv against etcd
    check      `make bench-check`: CPU time against an earlier commit, with `check_worker`
    scale      `make bench-scale`: cost by data size, cluster size, connections and watchers
    tail       `make bench-tail`: tail latency
    backup     `make bench-backup`: data loss, cost and restore time of continuous backup
    links      `make bench-links`: dkv and etcd on slow and distant links
    api_server `make bench-api-server`: a Kubernetes API server on dkv and on etcd
    breadth    `make bench-breadth`: each feature through each interface
    queues     `make bench-queues`: the work queue against other Python queues
    plots      `make bench-plots`: charts of the results

`compare` prints the tables of `clients`, which measures what a Python program gets from the client
libraries, and of `raw`, which measures the servers with the minimal load generators in `systems`.
`harness` has the code that they share, and `scenarios` has measurements of single features.
"""

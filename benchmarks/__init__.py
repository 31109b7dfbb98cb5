"""Benchmarks of dkv. See docs/benchmarks.md for the method and the results.

The modules at this level are the commands behind the Makefile's targets:

    compare    `make bench`: dkv against etcd and ZooKeeper
    check      `make bench-check`: CPU regression check against an earlier commit
    scale      `make bench-scale`: cost by data size, cluster size and connections
    tail       `make bench-tail`: tail latency
    plots      `make bench-plots`: charts of the results

They use `harness` to generate load and `systems` to run the clusters. `scenarios` contains
standalone measurements of single features.
"""

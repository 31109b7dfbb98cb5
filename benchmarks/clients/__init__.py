"""The `clients` table of `make bench`: what a Python program gets from dkv and from etcd.

`workloads` lists the rows, and `drivers` runs them. A driver is written once, against `interface`,
which `dkv` and `etcd` implement. `table` interleaves the systems, each in a `worker` process.
"""

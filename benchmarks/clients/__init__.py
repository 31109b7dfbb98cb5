"""What a Python program gets from dkv and from etcd: `make bench`'s tables other than `raw`.

`workloads` lists the rows, and `drivers` runs them. A driver is written once, against `interface`,
which `dkv`, `port` and `etcd` implement. `table` interleaves the systems, each in a `worker`
process. `delays` slows their syncs and round trips.
"""

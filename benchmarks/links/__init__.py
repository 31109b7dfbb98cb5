"""`make bench-links`: dkv and etcd on slow and distant links. It needs root.

`__main__` runs each cluster of the `plan` in a sandbox, whose first process is `trial`. That builds
the `network`, starts one of the `stores` and runs the `workloads`. `table` formats the results.
"""

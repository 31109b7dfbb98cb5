"""`make bench-api-server`: a real Kubernetes API server on dkv and on etcd.

`scenario` runs the phases on one of the `stores`. `load` sends the requests of a cluster's nodes,
with the documents in `objects`, and `watchers` checks that each write is seen.
"""

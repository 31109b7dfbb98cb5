"""The benchmarked systems (dkv, etcd and ZooKeeper) and minimal clients for them."""

"""The benchmarked systems (dkv and etcd) and minimal clients for them."""

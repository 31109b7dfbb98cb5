"""Authentication at the etcd port: passwords, tokens and client certificates."""

"""Authentication of etcd clients: passwords, tokens and client certificates."""

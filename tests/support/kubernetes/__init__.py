"""A real single-node Kubernetes for tests. `cluster.sh` runs it, and `cluster.py` drives that."""

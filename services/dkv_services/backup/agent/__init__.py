"""The backup agent, a client that continuously copies a cluster to a repository."""

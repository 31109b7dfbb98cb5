"""Find the cluster from options, variables and saved contexts, and load credentials."""

"""The consensus actor, which runs Raft and cluster management."""

"""The log actor, which writes the Raft log, term and vote to disk."""

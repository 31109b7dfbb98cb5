"""The messages that actors and nodes exchange, their encoding, and the entries of the Raft log."""

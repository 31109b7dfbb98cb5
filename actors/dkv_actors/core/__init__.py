"""What the actors are made of: Raft, the key-value state, and the messages between them.

Like the actors, this package has no I/O, clock, threads or source of randomness, so that it can be
simulated deterministically.
"""

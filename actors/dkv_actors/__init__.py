"""A dkv node: its four actors, the code that they share, and the runtime that drives them.

gateway/         The actor that validates client requests and responds to them.
consensus/       The actor that runs Raft.
log/             The actor that persists log entries.
state_machine/   The actor that applies committed entries and executes reads.
core/            What the actors are made of: Raft, the key-value state and the messages.
runtime/         Sockets, files and threads.
"""

"""A dkv node: its four actors and the infrastructure that runs them.

actor.py         The interface of an actor.
assembly.py      Builds the actors from a data directory.
gateway/         The actor that validates client requests and responds to them.
consensus/       The actor that runs Raft.
log/             The actor that persists log entries.
state_machine/   The actor that applies committed entries and executes reads.
storage/         The files in a data directory.
net/             Sockets, authentication and connection limits.
process/         Startup, shutdown, the event loop, logging and metrics.
"""

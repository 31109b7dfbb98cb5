"""What a node does: four actors, and everything around them.

actor.py, assembly.py   the interface of an actor; building the four actors from a data directory
gateway/ consensus/ log/ machine/   one folder per actor
storage/                the files of a data directory
start_checks.py         whether a data directory can be believed
net/                    sockets, and who may connect
process/                start and stop, event loop, logging, metrics
"""

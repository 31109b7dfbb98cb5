"""dkv: a replicated key-value store for the few facts a system cannot lose.

This package holds what a node computes: names, letters, Raft, the meaning of commands,
certificates; and the Python client. Its code has no clock, random source, threads or SQL, and no
sockets; exceptions are the client, the tools, `resolver.py`, `files.py` and `security/`. `actors`
runs it as a node, and `cli` has the programs.
"""

__version__ = "0.5.0.dev0"

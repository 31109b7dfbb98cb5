"""dkv: a replicated, strongly consistent key-value store for configuration and coordination.

Applications use `dkv.client`, and `dkv.testing` in their tests. Everything else is internal.

The core of a node (`raft`, `cluster`, `kv`, `messages` and `protocol`) has no I/O, clock, threads
or source of randomness, so that it can be simulated deterministically. The package `dkv_actors`
runs that core as a node, and `dkv_cli` contains the command-line programs.
"""

__version__ = "0.5.0.dev0"

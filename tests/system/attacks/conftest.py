"""The clusters of tests/system/real."""

from tests.system.real.conftest import cluster, node, signals_are_heard, single

__all__ = ["cluster", "node", "signals_are_heard", "single"]

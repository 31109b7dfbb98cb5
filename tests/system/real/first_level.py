"""A cluster that stays at feature level 1, as it does while one member has older software."""

import sys

from tests.system.real.cluster import Cluster

_NODE = """
from dkv import release
release.THIS = release.THIS._replace(level=release.FIRST_LEVEL)
from dkv.cli.node.main import main
main()
"""


class FirstLevelCluster(Cluster):
    def launcher(self, _name: str) -> list[str]:
        return [sys.executable, "-c", _NODE]

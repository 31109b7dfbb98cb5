"""Plain and compiled nodes form one cluster, and compute the same state."""

import subprocess
import sys
from pathlib import Path

import pytest

from dkv.cli.exit_codes import Exit
from dkv.client import Do
from tests.performance.bench.dkv import COMPILED
from tests.system.real.cluster import Cluster
from tests.system.real.test_checks import Ctl

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not COMPILED.is_dir(), reason="`make compiled` has not run"),
]


class Mixed(Cluster):
    """n1 is plain, the others are compiled."""

    def launcher(self, name: str) -> list[str]:
        place = [] if name == "n1" else ["env", "-C", str(COMPILED)]
        return [*place, *super().launcher(name)]


@pytest.mark.parametrize(("name", "build"), [("n1", "plain"), ("n2", "compiled")])
def test_the_version_names_the_build(tmp_path: Path, name: str, build: str) -> None:
    said = subprocess.check_output([*Mixed(tmp_path).launcher(name), "--version"], text=True)
    assert said.endswith(f" ({build})\n")


def test_a_client_loads_no_compiled_code() -> None:
    program = (
        "import sys; from dkv.client import Client; exit('dkv_compiled__mypyc' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], cwd=COMPILED, check=True)


def test_both_builds_agree_whichever_leads(tmp_path: Path) -> None:
    with Mixed(tmp_path / "cluster") as cluster:
        cluster.start()
        cluster.wait_serving()
        ctl = Ctl(cluster, tmp_path)

        def do(*words: str) -> None:
            code, said = ctl.run(*words)
            assert code == Exit.DONE, said

        for leader, follower in (("n1", "n2"), ("n2", "n1")):
            if cluster.leader() != leader:
                do("leader", "transfer", leader)
            with cluster.client(follower) as kv:
                kv.txn(then=[Do.grant(1, 60), Do.put("a/leased", "v", lease=1), Do.add("n")])
                kv.txn(then=[Do.copy("a/", f"{leader}/"), Do.revoke(1)])
                kv.compact(kv.put("k", "v").revision)
            do("check", "linearizable", "--seconds=3")
            cluster.kill(leader)
            cluster.start(leader)
            cluster.wait_serving()
            do("check", "hash")
        assert cluster.stop() == dict.fromkeys(cluster.names, 0)

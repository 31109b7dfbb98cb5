"""`dkv restore --if-empty` stays in front of every start, as in a pod, while disks are lost."""

import subprocess
import sys
from contextlib import closing
from pathlib import Path

from dkv.messages.entries import genesis
from dkv_actors.storage.log_db import SqliteLogStore
from dkv_actors.storage.start_checks import read_seed
from tests.support.sample_backup import until_option
from tests.system.membership.test_shared_configuration import INITIAL_MEMBERS, Alike

_ALSO_OF_A_RESTORE = ("--initial-cluster=", "--host", "--certs", "--name", "--data-dir")


class Pods(Alike):
    """Nodes that never found a cluster on an empty directory, once there is a backup."""

    backup = b""

    def flags(self, name: str, **_changes: str) -> list[str]:
        state = "existing" if self.backup else "new"
        return [*super().flags(name), f"--initial-cluster-state={state}"]

    def save(self) -> None:
        command = [sys.executable, "-m", "dkv_cli.ctl.main", "snapshot", "save", "-"]
        command += [f"--certs={self.directory / 'certs'}", f"--endpoint={self.endpoints()[0]}"]
        self.backup = subprocess.check_output([*command, f"--timeout={self.wait_timeout_s}"])

    def boot(self, until: str, *names: str) -> None:
        for name in names:
            flags = [flag for flag in self.flags(name) if flag.startswith(_ALSO_OF_A_RESTORE)]
            command = [*self.launcher(name), "restore", "-", "--if-empty", until, *flags]
            subprocess.run(command, input=self.backup, check=True)
            self.start(name)

    def keys(self, name: str) -> list[bytes]:
        with self.client(name) as kv:
            return [item.key for item in kv.list()]


def test_a_lost_disk_never_brings_the_backup_back_unasked(tmp_path: Path) -> None:
    soon = until_option(1)
    past = until_option(-1)
    with Pods(tmp_path) as pods:
        pods.start(*INITIAL_MEMBERS)
        with pods.client(*INITIAL_MEMBERS) as kv:
            kv.put("k", "v")
        pods.save()

        for name in INITIAL_MEMBERS:
            pods.wipe(name)
        pods.boot(past, *INITIAL_MEMBERS)
        for name in INITIAL_MEMBERS:
            pods.wait_unready(name, "waits to join")
        pods.stop(*INITIAL_MEMBERS)
        pods.boot(soon, *INITIAL_MEMBERS)
        with pods.client(*INITIAL_MEMBERS) as kv:
            kv.put("later", "v")

        for name, until in (("3", past), ("2", soon)):  # 2 is restored again, but not believed
            pods.wipe(name)
            pods.boot(until, name)
            pods.wait_unready(name, f"dkvctl member replace {name}")
            pods.change("member_replace", name)
            pods.wait_voting(name)
            assert pods.keys(name) == [b"k", b"later"]


def test_a_node_that_began_to_join_as_dkv_0_3_did_begins_again(tmp_path: Path) -> None:
    """Its first entry lacks the backup's hash, so the members would refuse it for ever."""
    with Pods(tmp_path) as pods:
        pods.start(*INITIAL_MEMBERS)
        with pods.client(*INITIAL_MEMBERS) as kv:
            kv.put("k", "v")
        pods.save()
        for name in INITIAL_MEMBERS:
            pods.wipe(name)
        pods.boot(until_option(1), *INITIAL_MEMBERS)
        pods.wait_serving(*INITIAL_MEMBERS)
        pods.start("4")
        pods.wait_unready("4", "dkvctl member add 4")
        pods.stop("4")
        with closing(SqliteLogStore(pods.data_dir("4") / "log.db")) as log:
            hard = log.hard_state()
            assert hard is not None
            seed, limits = read_seed(hard)
            first = genesis(seed._replace(backup=b""), limits)
            log.set_hard_state(
                hard._replace(genesis=first.payload, genesis_checksum=first.checksum)
            )
            log.replace(1, (first,))
            log.commit()
        pods.change("member_add", "4")
        pods.start("4")
        pods.wait_voting("4")

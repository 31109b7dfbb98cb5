"""`dkv restore --if-empty` runs before every node start, as in a Kubernetes init container.

The nodes of a `UniformCluster` have identical options, and are named 1, 2, 3 and so on.
"""

import subprocess
import sys
from contextlib import closing
from pathlib import Path

from dkv.messages.entries import genesis
from dkv.recipes import Cache, Registration
from dkv_actors.storage.log_db import SqliteLogStore
from dkv_actors.storage.start_checks import read_seed
from tests.support.processes.uniform_cluster import INITIAL_MEMBERS, UniformCluster
from tests.support.sample_backup import until_option
from tests.support.waiting import wait_until

# The node options that `dkv restore` also accepts.
_RESTORE_FLAGS = ("--initial-cluster=", "--host", "--certs", "--name", "--data-dir")


class Pods(UniformCluster):
    """Nodes that stop bootstrapping from an empty data directory once a backup exists."""

    backup = b""

    def flags(self, name: str, **_changes: str) -> list[str]:
        state = "existing" if self.backup else "new"
        return [*super().flags(name), f"--initial-cluster-state={state}"]

    def save(self) -> None:
        command = [sys.executable, "-m", "dkv_cli.ctl.main", "snapshot", "save", "-"]
        command += [f"--certs={self.directory / 'certs'}", f"--endpoint={self.endpoints()[0]}"]
        self.backup = subprocess.check_output([*command, f"--timeout={self.wait_timeout_s}"])

    def boot(self, until: str, *names: str) -> None:
        """Restore the nodes if they are empty, then start them.

        Args:
            until: The command-line option with the deadline after which nothing is restored.
            *names: The nodes to start.
        """
        for name in names:
            flags = [flag for flag in self.flags(name) if flag.startswith(_RESTORE_FLAGS)]
            command = [*self.launcher(name), "restore", "-", "--if-empty", until, *flags]
            subprocess.run(command, input=self.backup, check=True)
            self.start(name)

    def keys(self, name: str) -> list[bytes]:
        with self.client(name) as kv:
            return [item.key for item in kv.list()]


def test_lost_disk_never_rolls_the_cluster_back_to_the_backup(tmp_path: Path) -> None:
    future_deadline = until_option(1)
    past_deadline = until_option(-1)
    with Pods(tmp_path) as pods:
        pods.start(*INITIAL_MEMBERS)
        with pods.client(*INITIAL_MEMBERS) as kv:
            kv.put("k", "v")
        pods.save()

        for name in INITIAL_MEMBERS:
            pods.wipe(name)
        pods.boot(past_deadline, *INITIAL_MEMBERS)
        for name in INITIAL_MEMBERS:
            pods.wait_unready(name, "waiting to join")
        pods.stop(*INITIAL_MEMBERS)
        pods.boot(future_deadline, *INITIAL_MEMBERS)
        with pods.client(*INITIAL_MEMBERS) as kv:
            kv.put("later", "v")

        # Node 2 restores the backup again, but the cluster does not trust its new disk.
        for name, until in (("3", past_deadline), ("2", future_deadline)):
            pods.wipe(name)
            pods.boot(until, name)
            pods.wait_unready(name, f"dkvctl member replace {name}")
            pods.run_admin_op("member_replace", name)
            pods.wait_voting(name)
            assert pods.keys(name) == [b"k", b"later"]


def test_joining_node_without_the_backup_hash_restarts_its_join(tmp_path: Path) -> None:
    """The first log entry of a restored cluster includes a hash of the backup.

    Members reject a node whose first entry lacks that hash, so the node must discard its log.
    """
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
            hard_state = log.hard_state()
            assert hard_state is not None
            # The first log entry (genesis) is derived from the bootstrap settings (seed).
            seed, limits = read_seed(hard_state)
            first_entry = genesis(seed._replace(backup=b""), limits)
            log.set_hard_state(
                hard_state._replace(
                    genesis=first_entry.payload, genesis_checksum=first_entry.checksum
                )
            )
            log.replace(1, (first_entry,))
            log.commit()
        pods.run_admin_op("member_add", "4")
        pods.start("4")
        pods.wait_voting("4")


def test_running_recipes_follow_a_restore(tmp_path: Path) -> None:
    with Pods(tmp_path) as pods:
        pods.start(*INITIAL_MEMBERS)
        with pods.client(*INITIAL_MEMBERS) as kv:
            kv.put("config/changed", "1")
            kv.put("config/corrected", "invalid")
            # The backup contains this lease, so only the watch can reveal the outdated value.
            early = Registration(kv, "web", "outdated", ttl=600).start()
            pods.save()
            early.update("early")
            Registration(kv, "web", "late", ttl=600).start()
            for key in ("changed", "corrected", "new"):
                kv.put(f"config/{key}", "2")
            changes = []
            cache = Cache(kv, "config/", decode=int, on_change=changes.append).start()

            for name in INITIAL_MEMBERS:
                pods.wipe(name)
            pods.boot(until_option(1), *INITIAL_MEMBERS)
            cache.sync()
            _initial, reload = changes
            assert reload.snapshot == {"changed": 1, "corrected": 2}
            assert reload.deleted == ("new",)
            wait_until(
                lambda: sorted(item.text for item in kv.list("web/")) == ["early", "late"],
                "both instances have registered again",
            )

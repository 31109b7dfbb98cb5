"""Run and supervise a secured three-node cluster on this machine, for `dkv local`.

The nodes are ordinary `dkv` processes. Their certificates, data and logs are kept in one directory.
"""

import os
import signal
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from dkv._errors import DkvError, ExitCode, FatalError, Misconfigured
from dkv._git.exclusion import ignore_directory
from dkv._host.clock import monotonic_us
from dkv._host.file_lock import lock_file
from dkv._host.files import exists
from dkv._host.output_files import check_output
from dkv._host.parent_death import ParentWatchdog
from dkv._host.tcp_port import listen
from dkv._ids import Address, ClusterSeed
from dkv._security.errors import CertificateError
from dkv._security.trust_file import load_trust
from dkv.client import Client
from dkv.client._config.contexts import Context
from dkv.client._config.target import TargetOptions
from dkv_actors.core.backoff_timer import BackoffTimer
from dkv_actors.runtime.storage.data_dir import has_log, open_lock
from dkv_actors.runtime.storage.restore_marker import has_data
from dkv_services.admin.bundles import write_bundle
from dkv_services.certs.provisioning import provision_cluster
from dkv_services.certs.writing import create_ignored_directory
from dkv_services.local.backup_agent import AGENT_NAME, LocalAgent
from dkv_services.local.console import Console, format_dkvctl, format_path, format_waiting
from dkv_services.local.context import LocalContext
from dkv_services.local.etcd_ports import LocalEtcd
from dkv_services.local.logs import Logs
from dkv_services.restore.member import RestoreResult, generate_restore_id, restore_verified
from dkv_services.restore.new_directory import begin_restore
from dkv_services.restore.source import Reporter, RestoreSource, open_verified

_NODE_NAMES = ("n1", "n2", "n3")
_CLUSTER_TOKEN = "local"
_RESTART_DELAY_S = 1.0
_STOP_TIMEOUT_S = 15.0
# A node that exits with one of these codes would fail again after a restart. 2 is a usage error.
_FATAL_EXIT_CODES = frozenset((*ExitCode, 2))
# A crash this soon after a node was started counts as a failed start.
_STARTUP_PERIOD_S = 30.0
_MAX_FAILED_STARTS = 3
# Users stop nodes on purpose to try out failover, so these exit codes do not indicate a crash.
_STOPPED_EXIT_CODES = frozenset((0, -signal.SIGTERM, -signal.SIGKILL))


def _create_directory(directory: Path) -> None:
    """Create the directory if it is missing, and keep its keys and data out of git."""
    create_ignored_directory(directory)
    # A directory of this name holds nothing of the user's, even if dkv has not created it as such.
    if directory.name == ".dkv":
        ignore_directory(directory)


def _lock_directory(directory: Path) -> None:
    """Lock the directory for the lifetime of this process.

    Otherwise a second `dkv local` would connect to the first one's nodes and report success.
    """
    lock = open_lock(directory)
    try:
        lock_file(lock)
    except BlockingIOError:
        message = (
            f"`dkv local` is already running in {directory}; to start a second cluster, "
            "use a different --dir and different ports"
        )
        raise FatalError(ExitCode.LOCKED, message) from None


def _check_ports(peer_port: int, client_port: int) -> None:
    """Raise `FatalError` unless all peer and client ports are free.

    The nodes would notice a conflict too, but they do not know the options of `dkv local`.
    """
    if abs(peer_port - client_port) < len(_NODE_NAMES):
        raise FatalError(
            ExitCode.PORT_IN_USE,
            f"--peer-port {peer_port} and --client-port {client_port} must be at least "
            f"{len(_NODE_NAMES)} apart, because the nodes use consecutive ports",
        )
    for offset in range(len(_NODE_NAMES)):
        listen(Address("127.0.0.1", client_port + offset), "clients", "--client-port").close()
        listen(Address("127.0.0.1", peer_port + offset), "peers", "--peer-port").close()


def _ensure_certificates(directory: Path, console: Console, *, has_agent: bool) -> None:
    """Create missing certificates and renew expiring ones."""
    certs = directory / "certs"
    nodes_with_data = [name for name in _NODE_NAMES if exists(directory / name / "log.db")]
    if nodes_with_data and not exists(certs / "trust"):
        raise CertificateError(
            f"{directory / nodes_with_data[0]} contains data, but the cluster's certificates are "
            f"missing. Restore {certs}, or start a new cluster with a different --dir. If the "
            "certificates are lost, see docs/troubleshooting.md to recover the data"
        )
    provision_cluster(
        certs,
        _NODE_NAMES,
        later_names=[AGENT_NAME] if has_agent else [],
        get_passphrase=console.get_passphrase,
        warn=console.warn,
    )


def check_no_cluster(directory: Path) -> None:
    """Raise `Misconfigured` if a node has data, which a restore must not replace."""
    if used := [name for name in _NODE_NAMES if has_data(directory / name)]:
        raise Misconfigured(
            f"cannot restore into {directory}: it already contains a cluster; choose another "
            f"--dir, or move the data directories ({', '.join(used)}) elsewhere. To start the "
            "existing cluster, omit --restore"
        )


class LocalCluster:
    """Starts the nodes, restarts those that crash, and stops them together.

    The constructor locks the directory and creates any missing certificates.

    Args:
        directory: The absolute path of the directory for certificates, data and logs.
        peer_port: The first of three consecutive peer ports.
        client_port: The first of three consecutive client ports.
        etcd_port: The first of the ports on which the nodes serve etcd's API, or 0 for none.
        context_name: The name under which the connection settings are saved for dkvctl.
        node_command: The command that starts a node, without the node's options.
        console: Receives the output.
        agent_command: The command that starts the backup agent (see `LocalAgent`), if any.

    Raises:
        FileError: Another user may have planted a file in the directory, or a link to it.
        FatalError: The directory is in use, or a port is unavailable.
        CertificateError: The certificates cannot be created.
    """

    def __init__(
        self,
        directory: Path,
        *,
        peer_port: int,
        client_port: int,
        etcd_port: int,
        context_name: str,
        node_command: Sequence[str],
        console: Console,
        agent_command: Sequence[str] = (),
    ) -> None:
        # A directory that has been used before may rightly contain another user's files.
        if not any(has_log(directory / name) for name in _NODE_NAMES):
            for path in (directory / "lock", *directory.glob("logs/*"), directory / "logs"):
                check_output(path)
        directory = directory.resolve()
        _create_directory(directory)
        _lock_directory(directory)
        _check_ports(peer_port, client_port)
        _ensure_certificates(directory, console, has_agent=bool(agent_command))
        reserved_ports = {
            first + i for first in (peer_port, client_port) for i in range(len(_NODE_NAMES))
        }
        self._etcd = LocalEtcd(directory / "certs", _NODE_NAMES, etcd_port, reserved_ports, console)
        self._context_name = context_name
        self._saved_context: LocalContext | None = None
        self._node_command = node_command
        self._console = console
        self._logs = Logs(directory / "logs", console.warn)
        self._initial_state = "new"
        self._exit_code = 0
        self._error = ""
        self._directory = directory
        self._peer_addresses = {
            name: f"127.0.0.1:{peer_port + i}" for i, name in enumerate(_NODE_NAMES)
        }
        self._client_addresses = {
            name: f"127.0.0.1:{client_port + i}" for i, name in enumerate(_NODE_NAMES)
        }
        self._nodes: dict[str, subprocess.Popen[bytes]] = {}
        self._watchdogs: dict[str, ParentWatchdog] = {}
        # When to start each node next, in monotonic seconds. Removed members have no entry.
        self._start_at: dict[str, float] = dict.fromkeys(_NODE_NAMES, 0.0)
        self._started_at: dict[str, float] = {}
        self._failed_starts = dict.fromkeys(_NODE_NAMES, 0)
        self._is_ready = False
        self._is_stopping = False
        self._log_backoff: BackoffTimer | None = None
        self._agent: LocalAgent | None = None
        if agent_command:
            endpoints = self.context().endpoints
            self._agent = LocalAgent(
                agent_command, directory / "certs", endpoints, console, self._logs
            )

    def restore(self, source: RestoreSource, reporter: Reporter) -> RestoreResult:
        """Create the first node's data from a backup, before `run`.

        Raises:
            DkvError: A node already has data, or the backup cannot be restored.
        """
        check_no_cluster(self._directory)
        self._initial_state = "existing"
        name = _NODE_NAMES[0]
        directory = self._directory / name
        begin_restore(directory)
        domain = load_trust(self._directory / "certs" / "trust").domain
        seed = ClusterSeed(domain, _CLUSTER_TOKEN, _NODE_NAMES, generate_restore_id())
        with open_verified(source, directory, reporter) as backup:
            return restore_verified(backup, directory, name, seed, reporter)

    def context(self) -> Context:
        """Return the admin's connection settings."""
        certs = self._directory / "certs"
        cert, key, trust = (str(certs / f) for f in ("admin.cert", "admin.key", "trust"))
        return Context(self._context_name, tuple(self._client_addresses.values()), cert, key, trust)

    def run(self) -> int:
        """Run until SIGINT, SIGTERM or a node's fatal error, and return the exit code."""
        for signum in (signal.SIGINT, signal.SIGTERM):
            signal.signal(signum, self._handle_signal)
        self._console.info("Starting a three-node cluster...")
        is_etcd_ready = False
        try:
            while not self._is_stopping:
                self._logs.show_problems()
                self._supervise()
                if not self._is_ready:
                    self._is_ready = self._announce_if_ready()
                if self._is_ready and not is_etcd_ready:
                    is_etcd_ready = self._etcd.announce_if_ready(self._connect)
                if self._is_ready and self._agent and (code := self._agent.supervise()):
                    self._fail(f"the backup agent exited with code {code}", code)
                time.sleep(0.1)
        finally:
            if self._agent:
                self._agent.stop()
            self._stop_nodes()
            if self._saved_context:
                self._saved_context.close()
            self._logs.show_problems()
        if self._error:
            self._console.warn(
                f"dkv: stopped the cluster because {self._error}; "
                f"see the logs in {format_path(self._logs.directory)}"
            )
        return self._exit_code

    def _handle_signal(self, _signum: int, _frame: object) -> None:
        if self._is_stopping:  # A second signal skips the graceful shutdown.
            for node in self._nodes.values():
                node.kill()
            if self._agent:
                self._agent.kill()
        self._is_stopping = True

    def _supervise(self) -> None:
        """Handle nodes that have exited, and start those that are due."""
        for name, node in list(self._nodes.items()):
            code = node.poll()
            if code is None:
                continue
            self._logs.show_problems()  # Show the cause before the exit.
            del self._nodes[name]
            self._watchdogs.pop(name).close()
            if code == ExitCode.REMOVED:
                self._console.warn(f"{name} was removed from the cluster and will not be restarted")
                del self._start_at[name]
                continue
            # If another program has taken the port for etcd's API, restart the node without it.
            if code == ExitCode.PORT_IN_USE and self._etcd.disable_if_taken(name):
                continue
            if code in _FATAL_EXIT_CODES:
                self._fail(f"{name} exited with code {code}", code)
                return
            if self._count_failed_starts(name, code) >= _MAX_FAILED_STARTS:
                error = f"{name} failed to start {_MAX_FAILED_STARTS} times in a row"
                self._fail(f"{error} ({_describe_exit(code)})", 1)
                return
            self._console.warn(f"{name} exited ({_describe_exit(code)}); restarting it")
            self._start_at[name] = time.monotonic() + _RESTART_DELAY_S
        for name, start_time in self._start_at.items():
            if name not in self._nodes and start_time <= time.monotonic():
                self._nodes[name] = self._start_node(name)
                self._started_at[name] = time.monotonic()
                if start_time:
                    self._console.warn(f"{name} restarted (pid {self._nodes[name].pid})")

    def _count_failed_starts(self, name: str, code: int) -> int:
        """Record a node's exit, and return how many times in a row it has failed to start."""
        uptime_s = time.monotonic() - self._started_at[name]
        crashed_early = code not in _STOPPED_EXIT_CODES and uptime_s < _STARTUP_PERIOD_S
        if crashed_early or not self._is_ready:
            self._failed_starts[name] += 1
        else:
            self._failed_starts[name] = 0
        return self._failed_starts[name]

    def _fail(self, error: str, exit_code: int) -> None:
        self._error = error
        self._exit_code = exit_code
        self._is_stopping = True

    def _start_node(self, name: str) -> subprocess.Popen[bytes]:
        """Start a node in its own process group.

        Ctrl-C then reaches only this process, which stops the nodes cleanly. `DKV_*` variables are
        not passed on, because they may be meant for another node.
        """
        options = {
            "name": name,
            "data-dir": self._directory / name,
            "listen-peer-address": self._peer_addresses[name],
            "listen-client-address": self._client_addresses[name],
            "initial-cluster": ",".join(
                f"{member}={peer}/{self._client_addresses[member].rpartition(':')[2]}"
                for member, peer in self._peer_addresses.items()
            ),
            "initial-cluster-state": self._initial_state,
            "initial-cluster-token": _CLUSTER_TOKEN,
            "certs": self._directory / "certs",
            **self._etcd.options(name),
        }
        flags = [f"--{option}={value}" for option, value in options.items()]
        self._watchdogs[name] = ParentWatchdog()
        with self._logs.open(name) as log:
            return subprocess.Popen(
                [*self._node_command, *flags],
                stdin=subprocess.DEVNULL,
                stderr=log,
                start_new_session=True,
                preexec_fn=self._watchdogs[name].register_self,
                env={k: v for k, v in os.environ.items() if not k.startswith("DKV_")},
            )

    def _connect(self) -> Client:
        context = self.context()
        return Client(
            list(context.endpoints),
            cert=context.cert,
            key=context.key,
            cacert=context.cacert,
            timeout=0.5,
        )

    def _announce_if_ready(self) -> bool:
        """If the cluster serves requests, print usage instructions and return True."""
        if len(self._nodes) < len(self._start_at):  # A node is waiting to be restarted.
            return False
        try:
            with self._connect() as kv:
                kv.count(b"")
        except DkvError as error:
            self._report_not_ready(error)
            return False
        self._saved_context = LocalContext(self.context(), self._write_admin_bundle())
        self._console.info(self._format_instructions(self._saved_context))
        return True

    def _write_admin_bundle(self) -> Path | None:
        certs = self._directory / "certs"
        path = certs / "admin.dkvkey"
        try:
            write_bundle(path, certs, "admin", TargetOptions(self.context().endpoints))
        except DkvError as error:
            self._console.warn(f"warning: cannot write the admin bundle: {error}")
            return None
        return path

    def _format_instructions(self, context: LocalContext) -> str:
        # The commands always name the cluster, because the other terminal's variables are unknown.
        command = f"{format_dkvctl()} {context.options}"
        node_lines = "\n".join(
            f"  {name}  {self._client_addresses[name]}  pid {node.pid}"
            for name, node in self._nodes.items()
        )
        return (
            f"The cluster is ready, with authentication and encryption enabled:\n{node_lines}\n\n"
            "Try these commands in another terminal, in this directory:\n"
            f"  {command} put greeting hello\n"
            f"  {command} get greeting\n"
            f"  {command} status\n"
            f"  {command} dashboard\n\n"
            f"{context.note}\n\n"
            f"Logs are in {format_path(self._logs.directory)}. "
            "Warnings and errors also appear here.\n"
            f"Press Ctrl-C to stop. Data and certificates stay in {format_path(self._directory)}.\n"
        )

    def _report_not_ready(self, error: DkvError) -> None:
        """Report why the cluster is not ready yet, at increasing intervals."""
        # The timer starts here, so that the duration of a restore does not count as waiting.
        self._log_backoff = self._log_backoff or BackoffTimer(monotonic_us())
        if not self._is_stopping and self._log_backoff.is_due(monotonic_us()):
            self._console.warn(format_waiting("the cluster", error))

    def _stop_nodes(self) -> None:
        for node in self._nodes.values():
            node.terminate()
        deadline = time.monotonic() + _STOP_TIMEOUT_S
        for name, node in self._nodes.items():
            with suppress(subprocess.TimeoutExpired):
                node.wait(max(deadline - time.monotonic(), 0.1))
            if node.poll() is None:
                self._console.warn(f"{name} did not stop within {_STOP_TIMEOUT_S:.0f}s; killing it")
                node.kill()
                node.wait()
            self._watchdogs.pop(name).close()


def _describe_exit(code: int) -> str:
    return f"signal {-code}" if code < 0 else f"exit code {code}"

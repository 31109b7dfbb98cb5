"""The main thread of a node: starts, monitors and stops all other parts.

The actors run in the event loop, on a separate thread. The main thread handles signals, log lines
and other events that could block the loop.

Startup order: certificates, data directory lock, HTTP server, actors, sockets, event loop, and the
etcd port.

If the cluster evicts this node, meaning that it no longer accepts the node's data directory, the
process re-executes itself to join with an empty directory.

Shutdown order: etcd port, gateway, consensus, state machine, log, files. The first two reject new
requests and finish those in flight. A second signal exits immediately.

The certificates and keys are reloaded when their files have changed, or at once on SIGHUP.
"""

import os
import signal
import threading
import time
from contextlib import closing, suppress
from functools import partial
from queue import Empty, SimpleQueue

from msgspec.structs import replace

from dkv._errors import DkvError, EvictedError, ExitCode, FatalError
from dkv._host.clock import monotonic_us
from dkv._host.heap import configure_heap
from dkv._host.tcp_port import check_available
from dkv._limits import MAX_LIST_BYTES
from dkv._protocol.status import CpuTime, Latency, NodeStatus, ProcessStatus
from dkv_actors.core import health
from dkv_actors.core.backoff_timer import BackoffTimer
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.messages import (
    BootstrapBlocked,
    CheckDisk,
    LogLine,
    PeerList,
    Probe,
    StateCommitted,
    StateCreated,
    Stop,
    Stopped,
)
from dkv_actors.runtime.etcd_port.supervisor import CHILD_NAME, ChildSpec, ChildSupervisor
from dkv_actors.runtime.logger import StderrHandler, log_event
from dkv_actors.runtime.monitoring.certificate_monitor import CertificateMonitor
from dkv_actors.runtime.monitoring.health_check import HealthCheck, StartupHealthCheck
from dkv_actors.runtime.net.certificate_usage import REPORT_INTERVAL_S, UsageReport
from dkv_actors.runtime.net.credentials import NodeCredentials
from dkv_actors.runtime.process.crash_dump import ActorCrashError, ActorFailed, write_crash_dump
from dkv_actors.runtime.process.gc_settings import GcSettings
from dkv_actors.runtime.process.joining import JoinClient
from dkv_actors.runtime.process.network import Network
from dkv_actors.runtime.process.signals import SignalThread, exit_with_signal
from dkv_actors.runtime.process.start import start, watch_bootstrap
from dkv_actors.runtime.settings import Settings, check_settings
from dkv_actors.runtime.storage import archive
from dkv_actors.runtime.storage.data_dir import DataDirectory
from dkv_actors.runtime.storage.errors import storage_error, storage_errors
lazy from dkv_actors.runtime.etcd_port.metrics import Measurements
lazy from dkv_actors.runtime.monitoring.http_server import HttpServer
lazy from dkv_actors.runtime.monitoring.metrics import MetricsCollector, MetricSources

_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
_STOP_ORDER = (Local.GATEWAY, Local.CONSENSUS, Local.STATE_MACHINE, Local.LOG)
_STOP_TIMEOUT_S = 10.0
_CHECK_CERTIFICATES_S = 6 * 3600.0
_CHECK_FILES_S = 1.0
_CHECK_DISK_S = 2.0  # Minimum interval. The disk is only checked when health is queried.

# The events that the main thread handles. An int is a signal number.
Event = (
    LogLine
    | Stopped
    | ActorFailed
    | PeerList
    | Probe
    | BootstrapBlocked
    | CheckDisk
    | StateCommitted
    | StateCreated
    | int
)


class Node:
    """One run of a node. The process must exit afterwards.

    Args:
        settings: The node's settings.
        log_handler: The result of `configure_logging`, which is monitored for blocked output.
        etcd: How to run the etcd port, or None if it is disabled.

    Raises:
        Misconfigured: The settings are invalid.
    """

    def __init__(
        self, settings: Settings, log_handler: StderrHandler, etcd: ChildSpec | None = None
    ) -> None:
        check_settings(settings)
        self._etcd = etcd
        self._child: ChildSupervisor | None = None
        self._settings = settings
        self._log_handler = log_handler
        self._events: SimpleQueue[Event] = SimpleQueue()
        self._is_running = False
        self._is_stopping = False
        self._has_served = False
        self._startup_check = StartupHealthCheck()
        self._join_log_backoff = BackoffTimer(0)
        self._disk_id = 0  # Set once the actors own the log.
        self._failed_actors: set[str] = set()
        self._gc = GcSettings()
        self._busy_since_us = 0  # When the main thread last woke up, or 0 while it is waiting.
        self._next_disk_check_s = 0.0
        self._logged_stall = ""  # The last logged description of a hung component.
        self._start_us = monotonic_us()

    def run(self, join_client: JoinClient | None) -> None:
        """Start the node and run it until a signal stops it.

        Args:
            join_client: Contacts an existing cluster. None if no other member is known.

        Raises:
            DkvError: The node cannot start or must exit.
            ActorCrashError: An actor raised an unexpected exception.
        """
        self._signals = SignalThread(_SIGNALS, self._on_signal)
        self._signals.start()
        self._credentials = NodeCredentials(self._settings)
        self._directory = DataDirectory(
            self._settings.data_dir,
            lambda message: log_event("warning", "file_corrupt", message),
            # The state machine holds this, so it must not refer to `self` and thus to other actors.
            partial(self._events.put, StateCommitted()),
        )
        with closing(self._directory):
            try:
                self._run(join_client)
            except EvictedError as error:
                if join_client is not None:
                    self._rejoin(error)
                raise

    def _run(self, join_client: JoinClient | None) -> None:
        settings = self._settings
        credentials = self._credentials
        report = self._events.put
        http = self._serve_http()
        if self._etcd is not None:  # Fail at startup if the port is in use, as for the other ports.
            check_available(self._etcd.listen, CHILD_NAME, "--listen-etcd")
        with storage_errors(settings.data_dir):
            self._member_addresses, actors = start(
                settings, credentials, self._directory, join_client, report, self._log_join_pending
            )
        self._actors = actors
        self._disk_id = actors.disk_id
        # Only now are the stored members known. The log has them even if local_settings.db is lost.
        addresses = [*self._member_addresses.addresses.values()]
        for member in actors.committed_members():
            addresses += (member.peer_address, member.client_address)
        settings = self._settings = settings.narrow_to_loopback(addresses)
        self._network = Network(
            settings, credentials, self._member_addresses, actors, report, self._collect_status
        )
        self._certificate_monitor = CertificateMonitor(
            self._network.client_certificates.report, self._etcd_certificates
        )
        self._register_with_watchdog()
        collector = self._create_collector() if http else None
        loop = threading.Thread(target=self._network.loop.run, name="event_loop", daemon=True)
        loop.start()
        if http and collector:
            http.render = collector.text
            http.read_status = self._read_status
            http.check = HealthCheck(report, actors.probe_result, self._check_health)
        if join_client is not None and not actors.node_info().is_member:
            threading.Thread(
                target=watch_bootstrap,
                args=(
                    actors,
                    credentials,
                    join_client,
                    report,
                    lambda error: report(ActorFailed("start", [], error)),
                ),
                name="cluster_discovery",
                daemon=True,
            ).start()
        try:
            self._start_child()
            self._main_loop()
            self._stop()
            loop.join(_STOP_TIMEOUT_S)
            log_event("info", "stopped", "shutdown complete")
        except FatalError as error:
            if error.exit_code is ExitCode.FILES_CHANGED:
                self._salvage_files()
            raise
        finally:
            # If the loop is still running, the node has failed, and exiting closes everything.
            if not loop.is_alive():
                self._network.close()
                self._member_addresses.close()

    def _start_child(self) -> None:
        if self._etcd is None:
            return
        if self._etcd.warning:
            log_event("warning", "etcd", self._etcd.warning)
        config = self._etcd.encode_config(self._credentials)
        self._child = ChildSupervisor(self._etcd.module, config, self._events.put)
        self._child.start()

    def _log_join_pending(self, reason: str) -> None:
        """Log why the node has not joined yet, backing off while the reason stays the same."""
        now_us = monotonic_us()
        message = f"waiting to join the cluster: {reason}"
        if message != self._startup_check.reason:
            self._startup_check.reason = message
            self._join_log_backoff = BackoffTimer(now_us)
        elif not self._join_log_backoff.is_due(now_us):
            return
        log_event("warning", "joining", message)

    def _rejoin(self, error: EvictedError) -> None:
        """Mark the data directory for archiving, and re-execute the process to join again.

        The new process moves the marked data aside, and starts with an empty directory.

        This method returns only if the node should exit instead. That is the case if it is already
        stopping, or if it was evicted after it had begun to serve clients.
        """
        archive.mark_evicted(self._directory.path, self._disk_id or self._directory.disk_id())
        self._is_running = False
        if not (self._has_served or self._is_stopping):
            log_event("warning", "evicted", f"restarting to rejoin the cluster: {error}")
            if self._child is not None:  # After exec, nothing would supervise the child.
                self._child.configure(None)
                self._child.join(_STOP_TIMEOUT_S)
            self._signals.reexec()

    # -- monitoring ------------------------------------------------------------------------------
    def _register_with_watchdog(self) -> None:
        """Register everything that can hang with the watchdog."""
        watch = self._network.loop.watchdog.watch
        watermark = self._directory.watermark
        assert watermark is not None
        watch(health.LOG, self._log_busy_since_us)
        watch(health.LOG, lambda: watermark.busy_since_us)
        watch(health.STATE, lambda: self._directory.state.busy_since_us)
        watch(health.SNAPSHOT, self._directory.snapshot_busy_since_us)
        watch(health.LOG_OUTPUT, lambda: self._log_handler.busy_since_us)
        watch(health.MAIN_THREAD, lambda: self._busy_since_us)
        watch(health.ETCD_PORT, lambda: self._child.heartbeat_due_us if self._child else 0)

    def _log_busy_since_us(self) -> int:
        """Return when the log's current step began, or 0. A turn may consist of several steps."""
        turn_started_us = self._actors.log_busy_since_us()
        log = self._directory.log
        return max(turn_started_us, log.step_started_us) if turn_started_us and log else 0

    def _check_health(self) -> list[str]:
        """Return the names of the components that the watchdog considers hung. Thread-safe.

        An idle node does not write, so it would not notice a hung disk. This method therefore also
        asks the log actor to test the disk. If that test hangs, a later call reports it.
        """
        stalled = self._network.loop.watchdog.stalled()
        if time.monotonic() >= self._next_disk_check_s and not health.liveness_problem(stalled):
            self._next_disk_check_s = time.monotonic() + _CHECK_DISK_S
            self._events.put(CheckDisk())
        return stalled

    def _log_stall(self) -> None:
        problem = health.liveness_problem(self._network.loop.watchdog.stalled())
        if problem != self._logged_stall:
            self._logged_stall = problem
            message = f"this node {problem or 'is no longer stalled'}"
            log_event("warning" if problem else "info", "stalled", message)

    def _collect_status(self) -> NodeStatus:
        """Return the whole `status` response. Runs on the event loop thread."""
        status = self._certificate_monitor.add_to_status(
            self._read_process_status(), self._credentials.keys, self._actors.committed_members()
        )
        status = replace(
            status,
            pid=os.getpid(),
            secure=self._credentials.is_secure,
            disk_free_bytes=self._directory.free_bytes,
            uptime_us=monotonic_us() - self._start_us,
            cpu=CpuTime(
                process_us=time.process_time_ns() // 1_000,
                event_loop_us=time.thread_time_ns() // 1_000,
            ),
            stalled=self._check_health(),
            gc=self._gc.stats,
            unreachable_peers=self._network.links.unreachable(),
        )
        return self._actors.status(status)

    def _read_process_status(self) -> ProcessStatus:
        """Return the fields of the process's section that any thread may read."""
        assert self._directory.log is not None
        syncs = self._directory.log.syncs
        commits = self._directory.state.durations
        return ProcessStatus(
            connections=self._network.zap_handler.status(),
            log_sync_latency=Latency(syncs.trimmed_counts, syncs.sum_us),
            state_commit_latency=Latency(commits.trimmed_counts, commits.sum_us),
        )

    def _read_status(self) -> NodeStatus:
        """Return the parts of the `status` response that any thread may read."""
        return self._actors.status(self._read_process_status())

    def _serve_http(self) -> HttpServer | None:
        """Start the HTTP server for probes and metrics, if it is configured."""
        if self._settings.metrics is None:
            return None
        server = HttpServer(self._settings.metrics, render=lambda: b"", check=self._startup_check)
        server.start()
        return server

    def _create_collector(self) -> MetricsCollector:
        def measure_etcd() -> Measurements:
            assert self._etcd is not None
            calls = self._child.call_stats if self._child else []
            return Measurements(self._read_status(), calls, self._etcd.version)

        actors = self._actors
        directory = self._directory
        log_store = directory.log
        assert log_store is not None
        sources = MetricSources(
            node=self._settings.name,
            status=self._read_status,
            histograms={
                "dkv_raft_append_seconds": lambda: actors.append_latency,
                "dkv_raft_commit_seconds": lambda: actors.commit_latency,
                "dkv_log_sync_seconds": lambda: log_store.syncs,
                "dkv_state_commit_seconds": lambda: directory.state.durations,
            },
            requests=actors.request_stats,
            handshakes=self._network.zap_handler.counters,
            certificate_expiries=self._certificate_expiries,
            client_expiries=self._certificate_monitor.client_expiries,
            directory=directory.path,
            etcd_restarts=lambda: self._child.restarts if self._child else 0,
            etcd_pid=lambda: self._child.pid if self._child else None,
            stalled=self._check_health,
            cluster_id=actors.cluster_id,
            etcd=measure_etcd if self._etcd else None,
            has_shared_user=self._etcd is not None and self._etcd.has_shared_user,
        )
        return MetricsCollector(sources)

    def _certificate_expiries(self) -> dict[str, int]:
        return {**self._credentials.keys.expiries, **self._certificate_monitor.etcd_expiries()}

    def _etcd_certificates(self) -> UsageReport | None:
        if self._etcd is None:
            return UsageReport(clients=())
        return self._child.certificates if self._child else None

    def _check_client_certificates(self) -> None:
        self._network.client_certificates.refresh()
        if message := self._certificate_monitor.take_warning(int(time.time())):
            log_event("warning", "client_certificate", message)

    # -- running -----------------------------------------------------------------------------------
    def _main_loop(self) -> None:
        """Handle events and run periodic checks until SIGTERM or SIGINT arrives."""
        self._is_running = True
        settings = self._settings
        if not self._credentials.is_secure:
            message = (
                "running with --insecure: traffic is not encrypted, and anyone who can connect "
                "has admin access"
            )
            log_event("warning", "insecure", message)
        self._busy_since_us = monotonic_us()
        self._member_addresses.save()
        self._log_certificate_warnings()
        self._gc.apply()
        # The buffers for a page of keys stay on the heap, although encoders allocate extra space.
        configure_heap(large_block_bytes=2 * MAX_LIST_BYTES)
        metrics_suffix = f", metrics on {settings.metrics}" if settings.metrics else ""
        log_event(
            "info",
            "listening",
            f"serving clients on {settings.listen_client}, peers on "
            f"{settings.listen_peer}{metrics_suffix}; data directory {settings.data_dir}",
        )
        next_certificate_check_s = time.monotonic() + _CHECK_CERTIFICATES_S
        next_file_check_s = 0.0
        next_client_check_s = 0.0
        while True:
            self._busy_since_us = monotonic_us()
            # Detect deleted or replaced data files. The log actor only does so when it writes.
            self._directory.guard.check()
            if time.monotonic() >= next_file_check_s:
                next_file_check_s = time.monotonic() + _CHECK_FILES_S
                self._log_stall()
                self._member_addresses.save_changed_ips()
                if self._credentials.have_files_changed():
                    self._reload("warning")  # The files may be only partly copied.
            if time.monotonic() >= next_client_check_s:
                next_client_check_s = time.monotonic() + REPORT_INTERVAL_S
                self._check_client_certificates()
            if time.monotonic() >= next_certificate_check_s:
                # If the certificate files are unusable, the node keeps running with the ones in
                # memory, but it could not restart. So report the problem at every check.
                self._reload("error")
                self._log_certificate_warnings()
                next_certificate_check_s = time.monotonic() + _CHECK_CERTIFICATES_S
            self._busy_since_us = 0
            try:
                event = self._events.get(timeout=_CHECK_FILES_S)
            except Empty:
                continue
            self._busy_since_us = monotonic_us()
            if event == signal.SIGHUP:
                self._reload("error", is_requested=True)
            elif isinstance(event, int):
                self._busy_since_us = 0
                return
            else:
                self._handle(event)

    def _handle(self, event: Event) -> None:
        """Handle an event from an actor or another thread. Raises if an actor has failed."""
        match event:
            case LogLine():
                self._has_served = self._has_served or event.reason == "ready"
                log_event(event.severity, event.reason, event.message, event.request_id)
            case Probe() | BootstrapBlocked():
                self._network.loop.send(Local.GATEWAY, event)
            case CheckDisk():
                self._network.loop.send(Local.LOG, event)
            case StateCommitted():
                self._network.loop.send(Local.STATE_MACHINE, event)
            case StateCreated():
                self._gc.freeze()
            case ActorFailed():
                self._fail(event)
            case PeerList():
                self._network.zap_handler.peers = self._credentials.keys.allowed_peer_keys(event)
                self._member_addresses.update(event)
            case _:
                pass

    def _fail(self, failure: ActorFailed) -> None:
        self._failed_actors.add(failure.actor)
        if isinstance(failure.error, DkvError):
            raise failure.error
        is_storage_actor = failure.actor in (Local.LOG.value, Local.STATE_MACHINE.value)
        if is_storage_actor and isinstance(failure.error, OSError):
            raise storage_error(self._directory.path, failure.error) from failure.error
        path = write_crash_dump(
            self._directory.path, self._settings.name, failure.actor, failure.batch, failure.error
        )
        raise ActorCrashError(failure.actor, failure.error, path)

    def _on_signal(self, signum: int) -> None:
        """Handle a signal. Runs on the signal thread.

        During startup, or on a second signal, the process exits immediately. That loses no data.
        """
        if signum != signal.SIGHUP:
            if self._is_stopping:
                exit_with_signal(signum)
            self._is_stopping = True
            if not self._is_running:
                log_event("info", "stopped", "received a stop signal during startup; exiting")
                os._exit(0)
        self._events.put(signum)

    def _reload(self, severity: str, *, is_requested: bool = False) -> None:
        """Reload the certificates and keys, or keep all of the old ones and log why.

        Args:
            severity: The level at which to log a failure.
            is_requested: Whether to log a success even if nothing has changed.
        """
        old_keys = self._credentials.keys
        try:
            self._credentials.reload()
        except DkvError as error:
            message = f"certificates not reloaded, still using the previous ones: {error}"
            log_event(severity, "reload", message)
            return
        keys = self._credentials.keys
        if keys == old_keys and not is_requested:
            return
        # Consensus responds with a `PeerList`, which updates the sockets and the ZAP handler.
        self._network.loop.send(Local.CONSENSUS, keys.public)
        if self._etcd is not None and self._child is not None:  # The child needs the new keys too.
            self._child.configure(self._etcd.encode_config(self._credentials))
        log_event("info", "reload", "reloaded certificates and keys")
        self._log_certificate_warnings()

    def _log_certificate_warnings(self) -> None:
        message = self._credentials.warnings(int(time.time()))
        if message:
            log_event("warning", "certificate", message)

    # -- stop --------------------------------------------------------------------------------------
    def _stop(self) -> None:
        """Stop the actors in order, waiting for each one."""
        log_event(
            "info",
            "stopping",
            "shutting down after in-flight requests finish; send the signal again to exit "
            "immediately",
        )
        if self._child is not None:
            self._child.configure(None)
            self._wait_until_stopped(CHILD_NAME)
        for actor in _STOP_ORDER:
            self._network.loop.send(actor, Stop())
            self._wait_until_stopped(actor.value)

    def _wait_until_stopped(self, actor: str) -> None:
        deadline_s = time.monotonic() + _STOP_TIMEOUT_S
        while True:
            try:
                event = self._events.get(timeout=max(deadline_s - time.monotonic(), 0))
            except Empty:
                raise FatalError(
                    ExitCode.DISK_UNWRITABLE,
                    f"shutdown timed out: {actor} did not stop within "
                    f"{_STOP_TIMEOUT_S:.0f}s; check for a slow or hung disk",
                ) from None
            if isinstance(event, Stopped) and event.actor == actor:
                return
            self._handle(event)

    def _salvage_files(self) -> None:
        """Salvage data after files were deleted or moved while the node was running.

        Recent data may exist only in a SQLite WAL file that was deleted but is still open. Exiting
        would lose it. Stopping the log and the state machine cleanly makes SQLite copy that data
        into the main database files, which may still exist.
        """
        for actor in (Local.STATE_MACHINE, Local.LOG):
            if actor.value not in self._failed_actors:
                self._network.loop.send(actor, Stop())
                with suppress(DkvError, ActorCrashError):  # Report only the original error.
                    self._wait_until_stopped(actor.value)

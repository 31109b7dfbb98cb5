"""Runs a node: starts its parts, watches them, and stops them.

The main thread waits for events, such as signals and log lines. The actors run in the event
loop, on a thread of their own.

Start: certificates, the lock of the data directory, the HTTP server, the four actors (start.py),
the sockets (network.py), the event loop, the etcd port's process (child.py). A node whose disk the
cluster disowns starts again, in the same process, to join with a new one.

Stop: the etcd port, the gateway (each accepts no new requests, and answers what it can), consensus,
machine, log, files. A second signal ends the process at once. SIGHUP reads certificates and keys
again.
"""

import os
import signal
import threading
import time
from contextlib import closing, suppress
from functools import cache
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any

from dkv import health
from dkv.errors import DkvError, EvictedError, ExitCode, FatalError
from dkv.host.tcp_port import listen
from dkv.messages.address import Local
from dkv.messages.messages import CheckDisk, LogLine, PeerList, Probe, StateCommitted, Stop, Stopped
from dkv_actors.assembly import Actors
from dkv_actors.net.credentials import NodeCredentials
from dkv_actors.process.child import CHILD_NAME, ChildSpec, ChildSupervisor
from dkv_actors.process.crash_dump import ActorCrashError, ActorFailed, write_crash_dump
from dkv_actors.process.gc_settings import GcSettings
from dkv_actors.process.health_check import HealthCheck, StartupHealthCheck
from dkv_actors.process.joining import JoinClient
from dkv_actors.process.logger import Logger
from dkv_actors.process.network import Network
from dkv_actors.process.signals import SignalThread, exit_with_signal
from dkv_actors.process.start import detect_existing_cluster, start
from dkv_actors.reminder import Reminder
from dkv_actors.settings import Settings, check_settings
from dkv_actors.storage import archive
from dkv_actors.storage.data_dir import DataDirectory

if TYPE_CHECKING:
    from dkv_actors.process.http_server import HttpServer
    from dkv_actors.process.metrics import Exposition

_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
_STOP_ORDER = (Local.GATEWAY, Local.CONSENSUS, Local.MACHINE, Local.LOG)
_STOP_TIMEOUT_S = 10.0
_CHECK_CERTIFICATES_S = 6 * 3600.0
_CHECK_FILES_S = 1.0
_CHECK_DISK_S = 2.0  # at most this often, and only while somebody asks about the node's health

# An int is a signal.
Event = LogLine | Stopped | ActorFailed | PeerList | Probe | CheckDisk | StateCommitted | int


class Node:
    """One run of a node. The process must end after it."""

    def __init__(self, settings: Settings, logger: Logger, etcd: ChildSpec | None = None) -> None:
        check_settings(settings)
        self._etcd = etcd
        self._child: ChildSupervisor | None = None
        self._settings = settings
        self._logger = logger
        self._events: SimpleQueue[Event] = SimpleQueue()
        self._is_running = self._is_stopping = self._has_served = False
        self._starting = StartupHealthCheck()
        self._reminder = Reminder(0)
        self._disk = 0  # once the actors have the log
        self._failed: set[str] = set()  # actors
        self._gc = GcSettings()
        self._busy_since_us = 0  # when the main thread last woke up; 0 while it waits for an event
        self._check_disk_s = 0.0  # the earliest time for the next CheckDisk
        self._logged_stall = ""
        self._began_us = time.monotonic_ns() // 1_000

    def run(self, joining: JoinClient | None) -> None:
        """Start the node, and run it until a signal stops it. `joining` asks a running cluster;
        None if this node knows nobody to ask.

        Raises `DkvError` if the node cannot start or must end, and `Crashed` for a bug."""
        self._signals = SignalThread(_SIGNALS, self._signalled)
        self._signals.start()
        self._credentials = NodeCredentials(self._settings)
        self._directory = DataDirectory(
            self._settings.data_dir,
            lambda message: self._logger.say("warning", "file_damaged", message),
            lambda: self._events.put(StateCommitted()),
        )
        with closing(self._directory):
            try:
                self._run(joining)
            except EvictedError as why:
                if joining is not None:
                    self._start_again(why)
                raise

    def _run(self, joining: JoinClient | None) -> None:
        settings = self._settings
        credentials = self._credentials
        report = self._events.put
        http = self._serve_http()
        if self._etcd is not None:  # a port that is taken ends the start, as the others do
            listen(self._etcd.listen, CHILD_NAME, "--listen-etcd").close()
        self._members, actors = start(
            settings,
            credentials,
            self._directory,
            joining,
            self._logger,
            report,
            self._facts,
            self._waits,
        )
        self._disk = actors.disk
        self._network = Network(settings, credentials, self._members, actors, report)
        self._watch_parts(actors)
        loop = threading.Thread(target=self._network.loop.run, name="event_loop", daemon=True)
        loop.start()
        if http is not None:
            # The first request for metrics loads their library, so the start need not wait for it.
            exposition = cache(lambda: self._exposition(actors))
            http.render = lambda: exposition().text()
            http.check = HealthCheck(report, actors.gateway.readiness, self._check_health)
        if joining is not None and actors.consensus.is_bootstrapping():
            found = (actors, joining, lambda why: report(ActorFailed("start", [], why)))
            threading.Thread(
                target=detect_existing_cluster, args=found, name="look", daemon=True
            ).start()
        try:
            self._start_child()
            self._watch()
            self._stop()
            loop.join(_STOP_TIMEOUT_S)
            self._logger.say("info", "stopped", "all files are closed")
        except FatalError as fault:
            if fault.exit_code is ExitCode.FILES_CHANGED:
                self._save_files()
            raise
        finally:
            if not loop.is_alive():  # otherwise the process is failing, which closes them
                self._network.close()
                self._members.close()

    def _start_child(self) -> None:
        if self._etcd is None:
            return
        if self._etcd.warning:
            self._logger.say("warning", "etcd", self._etcd.warning)
        line = self._etcd.encode_config(self._credentials)
        self._child = ChildSupervisor(self._etcd.module, line, self._events.put)
        self._child.start()

    def _waits(self, why: str) -> None:
        """Log why this node has not joined: a new reason at once, the same one ever more rarely."""
        now_us = time.monotonic_ns() // 1_000
        message = f"this node waits to join: {why}"
        if message != self._starting.reason:
            self._starting.reason = message
            self._reminder = Reminder(now_us)
        elif not self._reminder.is_due(now_us):
            return
        self._logger.say("warning", "joining", message)

    def _start_again(self, why: EvictedError) -> None:
        """Have the next start set the files aside, and make that start now, by `exec`. Returns if
        the node shall end instead: it was told to stop, or was removed while it served."""
        archive.mark_evicted(self._directory.path, self._disk or self._directory.disk_id())
        self._is_running = False
        if not (self._has_served or self._is_stopping):
            self._logger.say("warning", "disowned", f"{why}. This node starts again, to join")
            if self._child is not None:  # the next program would not know of it
                self._child.configure(None)
                self._child.join(_STOP_TIMEOUT_S)
            self._signals.reexec()

    # -- monitoring ------------------------------------------------------------------------------
    def _watch_parts(self, actors: Actors) -> None:
        """Register everything that can hang with the watchdog."""
        watch = self._network.loop.watchdog.watch
        watch(health.LOG, lambda: actors.log.busy_since_us)
        watch(health.STATE, lambda: self._directory.state.busy_since_us)
        watch(health.SNAPSHOT, self._directory.snapshot_busy_since_us)
        watch(health.LOG_OUTPUT, lambda: self._logger.busy_since_us)
        watch(health.MAIN_THREAD, lambda: self._busy_since_us)
        watch(health.ETCD_PORT, lambda: self._child.heartbeat_due_us if self._child else 0)

    def _check_health(self) -> list[str]:
        """Return the stalled parts, and start a disk check, whose outcome later calls will see.
        Any thread may call this."""
        stalled = self._network.loop.watchdog.stalled()
        if time.monotonic() >= self._check_disk_s and not health.liveness_problem(stalled):
            self._check_disk_s = time.monotonic() + _CHECK_DISK_S
            self._events.put(CheckDisk())
        return stalled

    def _log_stall(self) -> None:
        problem = health.liveness_problem(self._network.loop.watchdog.stalled())
        if problem != self._logged_stall:
            self._logged_stall = problem
            message = f"this node {problem or 'is no longer stalled'}"
            self._logger.say("warning" if problem else "info", "stalled", message)

    def _facts(self) -> dict[str, Any]:
        """Facts about the process for `status`. This runs on the event loop's thread."""
        return {
            "pid": os.getpid(),
            "secure": self._credentials.is_secure,
            "certificate_ends": {
                what: at_s * 1_000 for what, at_s in self._credentials.keys.ends.items()
            },
            "up_us": time.monotonic_ns() // 1_000 - self._began_us,
            "cpu": {
                "process_us": time.process_time_ns() // 1_000,
                "event_loop_us": time.thread_time_ns() // 1_000,
            },
            "stalled": self._check_health(),
            "collector": self._gc.stats,
            "unreachable": self._network.links.unreachable(),
            "connections": self._network.zap_handler.facts(),
        }

    def _serve_http(self) -> "HttpServer | None":
        """Serve probes until the process ends, if the settings ask for that."""
        if self._settings.metrics is None:
            return None
        from dkv_actors.process.http_server import HttpServer

        server = HttpServer(self._settings.metrics, bytes, self._starting)
        server.start()
        return server

    def _exposition(self, actors: Actors) -> "Exposition":
        from dkv_actors.process.metrics import Exposition, MetricSources

        consensus = actors.consensus
        gateway = actors.gateway
        directory = self._directory
        log_store = directory.log
        assert log_store is not None
        sources = MetricSources(
            self._settings.name,
            {a.name.value: a.counters for a in (gateway, consensus, actors.log, actors.machine)},
            {
                "consensus": consensus.facts,
                "gateway": gateway.facts,
                "log": actors.log.facts,
                "machine": actors.machine.facts,
                "connections": self._network.zap_handler.facts,
            },
            {
                "dkv_raft_append_seconds": lambda: consensus.append_latency,
                "dkv_raft_commit_seconds": lambda: consensus.commit_latency,
                "dkv_log_sync_seconds": lambda: log_store.syncs,
                "dkv_state_commit_seconds": lambda: directory.state.durations,
            },
            gateway.stats,
            self._network.zap_handler.counters,
            lambda: self._credentials.keys.ends,
            directory.path,
            lambda: self._child.restarts if self._child else 0,
            self._check_health,
        )
        return Exposition(sources)

    # -- running -----------------------------------------------------------------------------------
    def _watch(self) -> None:
        """Handle events until a signal asks the node to stop."""
        self._is_running = True
        settings = self._settings
        if not self._credentials.is_secure:
            message = (
                "this node runs without certificates: anybody who reaches its ports is an admin"
            )
            self._logger.say("warning", "insecure", message)
        self._busy_since_us = time.monotonic_ns() // 1_000
        self._members.save()
        self._warn_of_certificates()
        self._gc.apply()
        watched = f", metrics at {settings.metrics}" if settings.metrics else ""
        self._logger.say(
            "info",
            "listening",
            f"clients at {settings.listen_client}, peers at {settings.listen_peer}, "
            f"data in {settings.data_dir}{watched}",
        )
        check_s = time.monotonic() + _CHECK_CERTIFICATES_S
        look_s = 0.0
        while True:
            self._busy_since_us = time.monotonic_ns() // 1_000
            self._directory.guard.check()  # the log checks this only when it writes
            if time.monotonic() >= look_s:
                look_s = time.monotonic() + _CHECK_FILES_S
                self._log_stall()
                if self._credentials.have_files_changed():
                    self._use_renewed("warning")
            if time.monotonic() >= check_s:
                self._use_renewed("error")  # what would prevent the next start is said again
                self._warn_of_certificates()
                check_s = time.monotonic() + _CHECK_CERTIFICATES_S
            self._busy_since_us = 0
            try:
                event = self._events.get(timeout=_CHECK_FILES_S)
            except Empty:
                continue
            self._busy_since_us = time.monotonic_ns() // 1_000
            if event == signal.SIGHUP:
                self._reload()
            elif isinstance(event, int):
                self._busy_since_us = 0
                return
            else:
                self._handle(event)

    def _handle(self, event: Event) -> None:
        """Handle an event of an actor or thread. Raises if an actor has failed."""
        match event:
            case LogLine():
                self._has_served = self._has_served or event.reason == "open"
                self._logger.say(*event)
            case Probe():
                self._network.loop.post(Local.GATEWAY, event)
            case CheckDisk():
                self._network.loop.post(Local.LOG, event)
            case StateCommitted():
                self._network.loop.post(Local.MACHINE, event)
            case ActorFailed():
                self._fail(event)
            case PeerList():
                self._network.zap_handler.peers = self._credentials.keys.admitted(event)
                self._members.update(event)
            case _:
                pass

    def _fail(self, failed: ActorFailed) -> None:
        self._failed.add(failed.actor)
        if isinstance(failed.error, DkvError):
            raise failed.error
        path = write_crash_dump(self._directory.path, self._settings.name, *failed)
        raise ActorCrashError(failed.actor, failed.error, path)

    def _signalled(self, number: int) -> None:
        """Handle a signal, on the signals' thread. During the start, and at a second signal, end
        the process at once; nothing is lost by that."""
        if number != signal.SIGHUP:
            if self._is_stopping:
                exit_with_signal(number)
            self._is_stopping = True
            if not self._is_running:
                self._logger.say("info", "stopped", "this node had not begun to serve")
                os._exit(0)
        self._events.put(number)

    def _reload(self) -> None:
        """Read certificates and keys again (SIGHUP). If one cannot be read, all stay as they
        were."""
        try:
            self._credentials.reload()
        except DkvError as error:
            self._logger.say("error", "reload", f"{error}; the previous certificates stay in use")
            return
        keys = self._credentials.keys
        zap_handler = self._network.zap_handler
        zap_handler.peers = {**zap_handler.peers, **keys.peers}
        self._network.loop.post(Local.CONSENSUS, self._members.peer_list(keys))
        if self._etcd is not None and self._child is not None:  # it pins the server's key
            self._child.configure(self._etcd.encode_config(self._credentials))
        self._logger.say("info", "reload", "certificates and keys were read again")
        self._warn_of_certificates()

    def _use_renewed(self, severity: str) -> None:
        """Use certificates that were renewed on the disk, or log why that is not possible."""
        before = self._credentials.keys.ends
        try:
            self._credentials.use_renewed()
        except DkvError as error:
            message = f"{error}; the previous certificates stay in use"
            self._logger.say(severity, "certificate", message)
        if any(
            at_s != before.get(what, at_s) for what, at_s in self._credentials.keys.ends.items()
        ):
            self._logger.say("info", "certificate", "renewed certificates are in use")

    def _warn_of_certificates(self) -> None:
        message = self._credentials.warnings(int(time.time()))
        if message:
            self._logger.say("warning", "certificate", message)

    # -- stop --------------------------------------------------------------------------------------
    def _stop(self) -> None:
        """Stop the actors one after the other. Each reports when it has stopped."""
        self._logger.say(
            "info", "stopping", "finishing requests; send the signal again to stop at once"
        )
        if self._child is not None:
            self._child.configure(None)
            self._await(CHILD_NAME)
        for which in _STOP_ORDER:
            self._network.loop.post(which, Stop())
            self._await(which.value)

    def _await(self, actor: str) -> None:
        give_up = time.monotonic() + _STOP_TIMEOUT_S
        while True:
            try:
                event = self._events.get(timeout=max(give_up - time.monotonic(), 0))
            except Empty:
                raise FatalError(
                    ExitCode.STORAGE_FAULT, f"{actor} did not stop within {_STOP_TIMEOUT_S:.0f} s"
                ) from None
            if isinstance(event, Stopped) and event.actor == actor:
                return
            self._handle(event)

    def _save_files(self) -> None:
        """Save what can be saved after files were deleted or moved. Some data may exist only in a
        deleted WAL. An orderly stop of log and state machine copies it into their main files, which
        may still exist."""
        for which in (Local.MACHINE, Local.LOG):
            if which.value not in self._failed:
                self._network.loop.post(which, Stop())
                with suppress(DkvError, ActorCrashError):  # report only the first error
                    self._await(which.value)

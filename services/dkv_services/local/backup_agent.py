"""Run `dkvctl backup run` beside the local cluster."""

import os
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from dkv._host.clock import now_ms
from dkv._host.parent_death import ParentWatchdog
from dkv_services.certs.directory import CertificateDirectory
from dkv_services.local.console import Console
from dkv_services.local.logs import Logs

AGENT_NAME = "backup-agent"
_RESTART_DELAY_S = 1.0
_STOP_TIMEOUT_S = 15.0
_USAGE_EXIT_CODE = 2


class LocalAgent:
    """Supervises the backup agent. The constructor issues or renews its certificate.

    Args:
        command: The command that starts the agent, without the connection options.
        certs: The directory of the certificate authority.
        endpoints: The client addresses of the nodes.
        console: Receives the output.
        logs: Keeps the agent's log.

    Raises:
        CertificateError: The certificate cannot be created.
    """

    def __init__(
        self,
        command: Sequence[str],
        certs: Path,
        endpoints: Sequence[str],
        console: Console,
        logs: Logs,
    ) -> None:
        with CertificateDirectory(certs, now_ms(), console.get_passphrase) as directory:
            directory.certify(AGENT_NAME, "backup")
        self._command = [
            *command,
            f"--endpoint={','.join(endpoints)}",
            f"--cert={certs / AGENT_NAME}.cert",
            f"--key={certs / AGENT_NAME}.key",
            f"--cacert={certs / 'trust'}",
        ]
        self._console = console
        self._logs = logs
        self._process: subprocess.Popen[bytes] | None = None
        self._start_at_s = 0.0

    def supervise(self) -> int:
        """Start or restart the agent if that is due.

        Returns:
            The agent's exit code if it has rejected its settings, otherwise 0.
        """
        if self._process is None:
            if time.monotonic() >= self._start_at_s:
                self._start()
        elif (code := self._process.poll()) is not None:
            self._process = None
            self._watchdog.close()
            self._logs.show_problems()
            if code == _USAGE_EXIT_CODE:
                return code
            self._console.warn("The backup agent exited; restarting it")
            self._start_at_s = time.monotonic() + _RESTART_DELAY_S
        return 0

    def _start(self) -> None:
        # dkv's other variables could point the agent at a different cluster.
        environment = {
            name: value
            for name, value in os.environ.items()
            if name.startswith("DKV_BACKUP_") or not name.startswith("DKV")
        }
        self._watchdog = ParentWatchdog()
        with self._logs.open(AGENT_NAME) as log:
            self._process = subprocess.Popen(
                self._command,
                stdin=subprocess.DEVNULL,
                stderr=log,
                start_new_session=True,
                preexec_fn=self._watchdog.register_self,
                env=environment,
            )
        self._console.info(f"Started the backup agent (pid {self._process.pid})")

    def kill(self) -> None:
        """Kill the agent without waiting for it."""
        if self._process is not None:
            self._process.kill()

    def stop(self) -> None:
        """Stop the agent. Call this while the nodes still run, so that it saves the last writes."""
        if self._process is None:
            return
        self._process.terminate()
        try:
            self._process.wait(_STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._console.warn("The backup agent did not stop in time; killing it")
            self._process.kill()
            self._process.wait()
        self._watchdog.close()

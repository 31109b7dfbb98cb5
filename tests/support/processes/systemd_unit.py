"""A minimal `systemctl` that runs the units in docs/systemd without systemd.

    python -m tests.support.processes.systemd_unit RUN_DIRECTORY COMMAND

COMMAND is daemon-reload, enable, disable, stop or restart. Logs and PID files go to
RUN_DIRECTORY. The unit's user, directories, environment and command line are applied, along with
NoNewPrivileges, an empty CapabilityBoundingSet and MemoryDenyWriteExecute.
"""

import ctypes
import os
import pwd
import shlex
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from tests.support.waiting import wait_until

UNITS = Path("/etc/systemd/system")
# The prctl option for memory-deny-write-execute. It has no effect before Linux 6.3.
_PR_SET_MDWE = 65


def read_unit(path: Path) -> dict[str, str]:
    """Parse the [Service] section of a unit file. If a setting is repeated, the last value wins."""
    text = path.read_text().replace("\\\n", " ")
    service = text.split("[Service]\n")[1].split("\n[")[0]
    pairs = (line.split("=", 1) for line in service.splitlines() if line[:1].isalpha())
    return dict(pairs)


def start(unit: str, run_directory: Path) -> None:
    prefix, separator, instance = unit.partition("@")
    file = UNITS / f"{prefix}{separator}.service"
    service = {k: v.replace("%i", instance) for k, v in read_unit(file).items()}
    user = pwd.getpwnam(service["User"])
    for name in service["StateDirectory"].split():
        directory = Path("/var/lib") / name
        directory.mkdir(parents=True, exist_ok=True)
        directory.chmod(int(service["StateDirectoryMode"], 8))
        os.chown(directory, user.pw_uid, user.pw_gid)
    assignments = shlex.split(Path(service["EnvironmentFile"]).read_text(), comments=True)
    environment = dict(assignment.split("=", 1) for assignment in assignments)
    restrictions = ["--no-new-privs", "--bounding-set=-all", "--inh-caps=-all", "--clear-groups"]
    identity = [f"--reuid={user.pw_uid}", f"--regid={user.pw_gid}"]
    with (run_directory / f"{unit}.log").open("wb") as log_file:
        process = subprocess.Popen(
            ["setpriv", *identity, *restrictions, *shlex.split(service["ExecStart"])],
            stdin=subprocess.DEVNULL,
            stdout=log_file,
            stderr=log_file,
            env={"PATH": "/usr/bin:/bin", **environment},
            cwd=service["WorkingDirectory"],
            umask=int(service["UMask"], 8),
            start_new_session=True,
            preexec_fn=lambda: ctypes.CDLL(None).prctl(_PR_SET_MDWE, 1, 0, 0, 0),
        )
    (run_directory / f"{unit}.pid").write_text(str(process.pid))


def _has_exited(pid: int) -> bool:
    try:
        # The process is not our child, so it may remain a zombie, which has no command line.
        return not Path(f"/proc/{pid}/cmdline").read_bytes()
    except FileNotFoundError, ProcessLookupError:
        return True


def stop(unit: str, run_directory: Path) -> None:
    pid_file = run_directory / f"{unit}.pid"
    if not pid_file.exists():
        return
    pid = int(pid_file.read_text())
    pid_file.unlink()
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGTERM)
    wait_until(lambda: _has_exited(pid), f"{unit} exits")


if __name__ == "__main__":
    match [arg for arg in sys.argv[2:] if arg != "--no-block"]:
        case ["enable", "--now", unit]:
            start(unit, Path(sys.argv[1]))
        case ["enable", _]:
            pass
        case ["restart", unit]:
            stop(unit, Path(sys.argv[1]))
            start(unit, Path(sys.argv[1]))
        case ["stop", unit] | ["disable", "--now", unit]:
            stop(unit, Path(sys.argv[1]))
        case args:
            assert args == ["daemon-reload"], args

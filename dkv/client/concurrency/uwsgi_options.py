"""Refuse to start the background thread where uWSGI would starve it, or hang because of it."""

import os
import sys
from typing import Any

from dkv.errors import Misconfigured

_FORK_HOOKS = "py-call-uwsgi-fork-hooks"
# The values with which uWSGI turns a flag off.
_OFF = (b"false", b"off", b"no", b"0")


def check_uwsgi_options() -> None:
    """Raise `Misconfigured` if this process runs under uWSGI, and cannot safely have a thread."""
    # uWSGI creates this module before it loads an application. Stubs of it lack the attribute.
    uwsgi: Any = sys.modules.get("uwsgi")
    if not isinstance(getattr(uwsgi, "has_threads", None), int):
        return
    problems = {}
    if not uwsgi.has_threads:
        problems["--enable-threads"] = "uWSGI would stop between requests"
    # uWSGI forks even while another thread holds or awaits the GIL. The worker then deadlocks,
    # often before it runs any Python code, so nothing in the worker could repair this.
    if _will_fork(uwsgi) and not _is_on(uwsgi.opt.get(_FORK_HOOKS, b"off")):
        problems[f"--{_FORK_HOOKS}"] = "can deadlock the workers that uWSGI forks from this process"
    if problems:
        raise Misconfigured(
            "dkv's leases, locks, watches, listeners and recipes need a thread, which "
            f"{', and which '.join(problems.values())}; start uWSGI with `{' '.join(problems)}`"
        )


def _will_fork(uwsgi: Any) -> bool:
    if master_pid := uwsgi.masterpid():
        return bool(master_pid == os.getpid())
    # Without a master, the process that loads the application forks all workers but the first.
    return bool(uwsgi.worker_id() == 0 and uwsgi.numproc > 1)


def _is_on(value: bool | bytes | list[bool | bytes]) -> bool:
    last = value[-1] if isinstance(value, list) else value
    return last if isinstance(last, bool) else last.lower() not in _OFF

"""What uWSGI does to the process that loads an application, and to threads.

By default, one process loads the application and forks the workers. It does so even while another
thread holds or awaits the GIL, and the worker then deadlocks, often before it runs any Python code.
If that process is a master, it also reloads itself by closing every file descriptor and calling
`exec`, without telling Python. libzmq aborts the process if it touches a socket in between.

So the background thread refuses to start without the option that makes it safe. After a mere
warning, a worker would first hang in production. `--py-call-uwsgi-fork-hooks` does not cover the
reload. Pausing the thread until the fork does not work, because the master forks again at any time.
"""

import os
import sys
from typing import Any

from dkv._errors import Misconfigured


def is_uwsgi_master() -> bool:
    """Return whether this process is uWSGI's master, and so must not keep a socket open."""
    uwsgi = _find_uwsgi()
    return uwsgi is not None and uwsgi.masterpid() == os.getpid()


def check_uwsgi_options() -> None:
    """Raise `Misconfigured` if this process runs under uWSGI, and cannot safely have a thread."""
    uwsgi = _find_uwsgi()
    if uwsgi is None:
        return
    # Without a master, the process that loads the application forks all workers but the first.
    will_fork = not uwsgi.masterpid() and uwsgi.worker_id() == 0 and uwsgi.numproc > 1
    if will_fork or is_uwsgi_master():
        raise Misconfigured(
            "dkv's leases, locks, watches, listeners and recipes need a thread, which is not safe "
            "in the process from which uWSGI forks its workers; start uWSGI with `--lazy-apps`"
        )


def _find_uwsgi() -> Any:
    # uWSGI creates this module before it loads an application. Stubs of it lack the attribute.
    uwsgi = sys.modules.get("uwsgi")
    return uwsgi if isinstance(getattr(uwsgi, "has_threads", None), int) else None

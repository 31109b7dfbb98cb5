"""Sets Django up in the tests' process, and starts workers and PostgreSQL."""

import os
import signal
import subprocess
from collections.abc import Iterator
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from packaging.version import Version

from tests.support.etcd.programs import find_program
from tests.support.host.privileges import privileges
from tests.support.processes.ports import free_ports
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from tests.system.frameworks.django_tasks.site import Site

try:
    _HAS_DJANGO = Version(version("django")) >= Version("6.1")
except PackageNotFoundError:
    _HAS_DJANGO = False

# The tests import Django at the top. `make django-test` fails if it finds none of them.
collect_ignore_glob = [] if _HAS_DJANGO else ["test_*.py"]
if _HAS_DJANGO:
    import django
    from django.conf import settings

    from tests.system.frameworks.django_tasks.shop import settings as shop_settings

    settings.configure(
        **{name: each for name, each in vars(shop_settings).items() if name.isupper()}
    )
    django.setup()


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    """The project on a cluster in memory."""
    from tests.system.frameworks.django_tasks.site import Site

    with Site(tmp_path) as site:
        yield site


@pytest.fixture(scope="session")
def postgres(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Any]]:
    """A running PostgreSQL, as an entry of DATABASES."""
    initdb = Path(find_program("initdb", "POSTGRES_BIN", "make django-test")).resolve()
    data = tmp_path_factory.mktemp("postgres")
    (port,) = free_ports(1)
    # PostgreSQL refuses to run as root.
    as_user = ["unshare", "--map-user=65534", "--map-group=65534"] if os.geteuid() == 0 else []
    with privileges():
        options = ["--no-sync", "--auth=trust", "--username=shop", "--encoding=UTF8"]
        subprocess.run([*as_user, initdb, *options, data], check=True, stdout=subprocess.DEVNULL)
        listen = ["-h", "127.0.0.1", "-p", str(port), "-k", ""]
        server = subprocess.Popen([*as_user, initdb.with_name("postgres"), "-D", data, *listen])
    with server:
        try:
            state = data / "postmaster.pid"
            wait_until(lambda: state.exists() and "ready" in state.read_text(), "it is ready")
            yield {
                "ENGINE": "django.db.backends.postgresql",
                "HOST": "127.0.0.1",
                "PORT": port,
                "USER": "shop",
                "NAME": "postgres",
            }
        finally:
            server.send_signal(signal.SIGQUIT)

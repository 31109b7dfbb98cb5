"""Keeps tests and benchmarks away from their user's clusters, buckets and settings.

dkvctl, etcdctl, kubectl, Celery and the cloud libraries all find a target in environment variables
or in the home directory. A list of those would never be complete, so this module lists what may
pass instead, as tox does.
"""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from fnmatch import fnmatchcase
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

# Only for the tools that reach a target which the user has chosen for the tests.
USER_ENVIRONMENT = dict(os.environ)
USER_DIRECTORY = Path.cwd()

_ROOT = Path(__file__).resolve().parents[3]
# Lists of directories. They are made absolute, because tests change the working directory.
_SEARCH_PATHS = ("PATH", "PYTHONPATH", "KUBE_BIN", "KUBE_CNI", "PATRONI_BIN", "POSTGRES_BIN")
_PASSED_VARIABLES = (
    *_SEARCH_PATHS,
    # The options of the suites.
    *("CI", "DKV_SEED", "DKV_TEST_PORT", "BASE_IMAGE", "LINUX_HOST_URL", "PYTEST_*", "COVERAGE_*"),
    *("KUBE_CLUSTER", "KUBE_LOAD", "KUBE_IMAGE", "KUBE_DNS_CACHE"),
    # The operating system and the interpreter.
    *("USER", "LOGNAME", "TMPDIR", "TEMP", "TMP", "TZ", "TZDIR", "LANG", "LC_ALL", "LC_CTYPE"),
    *("*LIBRARY_PATH", "NIX_*", "XDG_RUNTIME_DIR"),
    *("PYTHONHOME", "PYTHONUSERBASE", "PYTHONUTF8", "PYTHONHASHSEED"),
    *("PYTHONPYCACHEPREFIX", "PYTHONDONTWRITEBYTECODE"),
    # Windows.
    *("SYSTEMROOT", "SYSTEMDRIVE", "WINDIR", "COMSPEC", "PATHEXT", "PROCESSOR_*", "PROGRAM*"),
    *("USERNAME", "USERDOMAIN", "WINE*"),
    # Installing packages, and building programs and images.
    *("PIP_*", "UV_*", "CARGO_*", "RUSTUP_*", "GEM_*", "DOCKER_*", "NETRC", "NO_PROXY"),
    *(
        "HTTP_PROXY",
        "HTTPS_PROXY",
        "ALL_PROXY",
        "SSL_CERT_*",
        "REQUESTS_CA_BUNDLE",
        "CURL_CA_BUNDLE",
    ),
    *("CC", "CXX", "CPATH", "CFLAGS", "CXXFLAGS", "LDFLAGS", "SDKROOT", "CMAKE_*", "PKG_CONFIG_*"),
    *("PYENV_*", "RBENV_*", "ASDF_*", "MISE_*", "RUBYLIB", "XDG_DATA_HOME"),
    *("GOROOT", "GOPATH", "GOCACHE", "GOMODCACHE", "GOPROXY", "GOSUMDB", "GOTOOLCHAIN"),
    *("JAVA_HOME", "MAVEN_*"),
)
# What the same installers and toolchains keep in the home directory, and in $XDG_CONFIG_HOME.
_LINKED_HOME_PATHS = (
    *(".pip", ".netrc", ".cache/pip", "Library/Application Support/pip", ".local/lib", ".docker"),
    *(".cargo", ".rustup", ".gem", ".local/share/gem", ".asdf", ".tool-versions"),
    *(".local/share/mise", "go/pkg", ".cache/go-build"),
)
_LINKED_CONFIG_PATHS = ("pip", "uv", "mise", "go")
# The tests' own network namespaces use addresses in 10.0.0.0/8.
_UNPROXIED_HOSTS = "localhost,127.0.0.1,::1,127.0.0.0/8,10.0.0.0/8"


@contextmanager
def isolated() -> Iterator[None]:
    """Give this process and its children their own variables, home directory and umask.

    `tests/conftest.py` does this for pytest. Any other program that starts nodes decorates its
    `main` with `@isolated()`.
    """
    with ExitStack() as stack:
        home = Path(stack.enter_context(TemporaryDirectory(prefix="dkv-home-")))
        if os.name == "posix":  # On Windows, links need a privilege, and no test installs anything.
            _link_installer_files(home)
        stack.enter_context(patch.dict(os.environ, _build_environment(home), clear=True))
        stack.callback(os.umask, os.umask(0o022))
        yield


def _build_environment(home: Path) -> dict[str, str]:
    passed = {
        name: value
        for name, value in os.environ.items()
        if any(fnmatchcase(name.upper(), pattern) for pattern in _PASSED_VARIABLES)
    }
    for name in filter(passed.get, _SEARCH_PATHS):
        passed[name] = os.pathsep.join(map(os.path.abspath, passed[name].split(os.pathsep)))
    no_proxy = passed.get("no_proxy") or passed.get("NO_PROXY", "")
    if no_proxy != "*":  # The wildcard only counts on its own.
        no_proxy = f"{no_proxy},{_UNPROXIED_HOSTS}".lstrip(",")
    return passed | {
        "HOME": str(home),
        "USERPROFILE": str(home),
        "no_proxy": no_proxy,
        "NO_PROXY": no_proxy,
        "TERM": "xterm",
        "LANGUAGE": "C",  # Tests read the messages of other programs.
        # Otherwise git refuses to read a checkout that belongs to another user.
        "GIT_CONFIG_COUNT": "1",
        "GIT_CONFIG_KEY_0": "safe.directory",
        "GIT_CONFIG_VALUE_0": str(_ROOT),
    }


def _link_installer_files(home: Path) -> None:
    user_home = Path(os.path.expanduser("~"))
    user_config = Path(os.environ.get("XDG_CONFIG_HOME") or user_home / ".config")
    links = {home / path: user_home / path for path in _LINKED_HOME_PATHS}
    links |= {home / ".config" / path: user_config / path for path in _LINKED_CONFIG_PATHS}
    for link, target in links.items():
        if os.path.exists(target):
            link.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            link.symlink_to(target)

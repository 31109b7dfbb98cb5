"""A bare `pytest` sees none of its user's targets, but keeps the settings that it needs."""

import os
import subprocess
import sys
from pathlib import Path
from urllib.request import proxy_bypass_environment

from dkv.client._config.contexts import config_directory

_HIDDEN = (
    *("DKVCTL_BUNDLE", "DKV_DATA_DIR", "ETCDCTL_ENDPOINTS", "ETCD_DATA_DIR", "KUBECONFIG"),
    *("AWS_ENDPOINT_URL", "CELERY_BROKER_URL", "PGHOST", "COMPOSE_FILE", "FORCE_COLOR"),
)
_KEPT = {"DKV_SEED": "7", "PIP_INDEX_URL": "http://index.invalid", "http_proxy": "proxy.invalid"}
_ENVIRONMENT_AT_IMPORT = dict(os.environ)


def test_tests_are_isolated_from_their_user(tmp_path: Path) -> None:
    for path in ("config/dkv", "config/pip", ".config/dkv", ".kube", "certs"):
        (tmp_path / path).mkdir(parents=True)
    homes = {"HOME": str(tmp_path), "XDG_CONFIG_HOME": str(tmp_path / "config")}
    options = ["--disable-plugin-autoload", "-p", "timeout", "-o", "python_functions=probe_*"]
    result = subprocess.run(
        [sys.executable, "-m", "pytest", *options, __file__],
        env=os.environ | dict.fromkeys(_HIDDEN, "production") | _KEPT | homes | {"no_proxy": ""},
        cwd=tmp_path,
        umask=0o077,
        capture_output=True,
        text=True,
    )
    assert result.returncode == 0, result.stdout + result.stderr


def probe_surroundings() -> None:
    """Run as the only test of the pytest that is started above."""
    assert not _ENVIRONMENT_AT_IMPORT.keys() & _HIDDEN
    assert not config_directory().exists()
    assert not (Path.home() / ".kube").exists()
    assert not Path("certs").exists()
    assert os.umask(0o022) == 0o022
    assert proxy_bypass_environment("127.0.0.1")
    assert {name: os.getenv(name) for name in _KEPT} == _KEPT
    assert (Path.home() / ".config/pip").exists()

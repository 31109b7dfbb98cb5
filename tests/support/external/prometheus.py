"""Runs a real Prometheus server."""

import json
import math
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlencode
from urllib.request import urlopen

import pytest

from tests.support.processes.metrics import suppress_http_errors
from tests.support.processes.ports import free_ports


class Prometheus:
    """A server that scrapes its jobs and evaluates its rules once per second."""

    def __init__(
        self, directory: Path, jobs: list[dict[str, Any]], rule_files: Sequence[Path] = ()
    ) -> None:
        program = shutil.which("prometheus")
        if program is None:
            pytest.skip("prometheus is not installed (Debian: prometheus)")
        directory.mkdir()
        settings = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "scrape_configs": jobs,
            "rule_files": rule_files,
        }
        # JSON is valid YAML.
        (directory / "prometheus.yml").write_text(json.dumps(settings, default=str))
        [port] = free_ports(1)
        self._url = f"http://127.0.0.1:{port}/api/v1/query?"
        with (directory / "prometheus.log").open("wb") as log_file:
            self.process = subprocess.Popen(
                (
                    program,
                    f"--config.file={directory}/prometheus.yml",
                    f"--storage.tsdb.path={directory}/data",
                    f"--web.listen-address=127.0.0.1:{port}",
                ),
                stdout=log_file,
                stderr=log_file,
            )

    def close(self) -> None:
        self.process.terminate()
        self.process.wait()

    def has_data(self, query: str) -> bool:
        """Whether the query returns at least one sample that is not NaN."""
        with suppress_http_errors(), urlopen(self._url + urlencode({"query": query})) as response:
            samples = json.load(response)["data"]["result"]
            return any(not math.isnan(float(sample["value"][1])) for sample in samples)
        return False

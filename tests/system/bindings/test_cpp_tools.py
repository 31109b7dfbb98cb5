"""How bindings/run.sh gets the C++ tools. They are stubs, and the build stops at CMake."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the C++ client needs Linux")

ROOT = Path(__file__).parents[3]
# Records its last argument, PACKAGE=VERSION, and installs a program that prints this version.
MICROMAMBA = """
for package; do :; done
echo "$package" >>fetched
mkdir -p "$5/bin" && program=$5/bin/${5##*/}
printf '#!/bin/sh\\n[ "$1" = --version ] && echo %s.0' "${package#*=}" >"$program"
chmod +x "$program"
"""


def run_script(root: Path, programs: dict[str, str]) -> subprocess.CompletedProcess[str]:
    """Run a copy of the script with these shell programs, and no other toolchain."""
    if not (root / "bin").exists():
        (root / "bin").mkdir()
        (root / "bindings").mkdir()
        shutil.copy(ROOT / "bindings/run.sh", root / "bindings")
        for name in ("sh", "cat", "chmod", "dirname", "grep", "head", "mkdir", "rm", "sort"):
            (root / "bin" / name).symlink_to(shutil.which(name))
    for name, script in (programs | {"pkg-config": "true"}).items():
        (root / "bin" / name).write_text(f"#!/bin/sh\n{script}")
        (root / "bin" / name).chmod(0o755)
    command = ["sh", root / "bindings/run.sh", "cpp"]
    environment = {"PATH": str(root / "bin")}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


def stub(version: str) -> str:
    return f'[ "$1" = --version ] && echo "version {version}"'


@pytest.mark.parametrize(
    ("programs", "packages"),
    [
        ({}, ["cmake=4.4", "gxx=16"]),
        ({"cmake": stub("3.25.1"), "g++": stub("16.2.0")}, ["cmake=4.4"]),
        ({"cmake": stub("4.10.0"), "g++": stub("12.2.0")}, ["gxx=16"]),
        ({"g++": stub("12.2.0"), "g++-16": stub("16.2.0")}, ["cmake=4.4"]),
    ],
)
def test_only_missing_tools_are_fetched_and_only_once(
    tmp_path: Path, programs: dict[str, str], packages: list[str]
) -> None:
    for _ in range(2):
        run_script(tmp_path, programs | {"micromamba": MICROMAMBA})
    assert (tmp_path / "bindings/fetched").read_text().split() == packages


def test_failed_fetch_is_a_failure(tmp_path: Path) -> None:
    result = run_script(tmp_path, {"micromamba": "false"})
    assert result.returncode == 1
    assert "cpp: FAILED" in result.stdout


def test_old_compiler_without_micromamba_is_a_skip(tmp_path: Path) -> None:
    result = run_script(tmp_path, {"cmake": stub("4.4.4"), "g++": stub("12.2.0")})
    assert "cpp: skipped" in result.stdout


@pytest.mark.parametrize(("version", "is_kept"), [("16.1.0", True), ("16.2.0", False)])
def test_build_is_kept_until_the_compiler_changes(
    tmp_path: Path, version: str, is_kept: bool
) -> None:
    run_script(tmp_path, {"cmake": stub("4.4.4"), "g++": stub("16.1.0")})
    cache = tmp_path / "build/cpp/CMakeCache.txt"
    cache.touch()
    run_script(tmp_path, {"g++": stub(version)})
    assert cache.exists() == is_kept

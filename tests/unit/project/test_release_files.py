"""The release files agree on the version, the version of Python and the pins."""

import json
import re
import shutil
import subprocess
import tomllib
from itertools import chain, product
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from dkv import __version__

ROOT = Path(__file__).parents[3]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
PROJECT = PYPROJECT["project"]
REQUIREMENTS = list(chain(PROJECT["dependencies"], *PROJECT["optional-dependencies"].values()))


def _find(pattern: str, file: str) -> list[str]:
    matches = re.findall(pattern, (ROOT / file).read_text(), re.MULTILINE)
    assert matches, f"{file} has no {pattern}"
    return matches


def test_pyproject_version_matches_package() -> None:
    assert PROJECT["version"] == __version__


def test_compose_guide_uses_the_image_of_this_version() -> None:
    assert _find(r"image: dkv:(\S+)", "docs/operations/compose.md") == [__version__]


def test_upgrade_guide_installs_exactly_this_version() -> None:
    # With --upgrade, pip silently keeps the old version if a new dependency's wheel is missing.
    assert _find(r"pip install .*==([^']+)'", "docs/operations/upgrade.md") == [__version__]


def test_files_agree_on_the_version_of_python() -> None:
    [version] = _find(r"^.+", ".python-version")
    assert PROJECT["requires-python"] == f">={version}"
    assert re.findall(r"Python :: (3\.\d+)", " ".join(PROJECT["classifiers"])) == [version]
    assert PYPROJECT["tool"]["mypy"]["python_version"] == version
    for file in ("compose/Dockerfile", ".github/workflows/ci.yml"):
        assert set(_find(r"\bpython:(3\.\d+)", file)) == {version}
    for page in ("installation", "members", "upgrade"):
        assert set(_find(r"python(\S*) -m venv", f"docs/operations/{page}.md")) == {version}


@pytest.mark.parametrize(
    ("versions", "message"),
    [
        (["3.1.5", "3.14.8", "3.15.0rc2"], "conda-forge has no Python 3.15 for Windows"),
        ([], "cannot list"),
        (["3.14.8", "3.15.1"], "wine is not installed"),
    ],
)
def test_windows_test_says_why_it_cannot_run(
    tmp_path: Path, versions: list[str], message: str
) -> None:
    found = json.dumps({"pkgs": [{"version": version} for version in versions]}, indent=4)
    (tmp_path / "micromamba").write_text(f"#!/bin/sh\necho '{found}'\n")
    (tmp_path / "micromamba").chmod(0o755)
    for program in ("grep", "sed"):
        (tmp_path / program).symlink_to(str(shutil.which(program)))
    command = ["/bin/sh", ROOT / "tools/windows_python.sh", tmp_path / "windows", "3.15", "uv"]
    result = subprocess.run(command, env={"PATH": str(tmp_path)}, capture_output=True, text=True)
    assert result.returncode == 2
    assert message in result.stderr


def test_lower_bound_of_protobuf_runs_the_generated_code() -> None:
    generated = "services/dkv_services/etcd/proto/etcd_pb2.py"
    [compiler] = _find(r"^# Protobuf Python Version: (\S+)", generated)
    assert f"protobuf>={compiler}" in REQUIREMENTS


def test_every_nightly_part_is_scheduled_and_documented() -> None:
    output = subprocess.check_output(["make", "nightly-parts"], cwd=ROOT)
    parts = sorted(target.removesuffix("-test") for target in output.decode().split())
    assert sorted(_find(r"- part: (\S+)", ".github/workflows/nightly.yml")) == parts
    assert sorted(_find(r"^\| `make (\S+)-test`", "CONTRIBUTING.md")) == parts


def _read_pins(name: str) -> list[tuple[str, str]]:
    """Return the packages and their versions. A package may have one version per platform."""
    return _find(r"^([\w-]+)==(\S+)", f"requirements/{name}.txt")


@pytest.mark.parametrize("name", ["runtime", *PYPROJECT["dependency-groups"]])
def test_every_requirement_is_pinned_to_a_matching_version(name: str) -> None:
    pins = _read_pins(name)
    if name == "runtime":
        requirements = REQUIREMENTS
    else:
        requirements = (
            entry for entry in PYPROJECT["dependency-groups"][name] if isinstance(entry, str)
        )
    for requirement in map(Requirement, requirements):
        package = canonicalize_name(requirement.name)
        versions = [version for pinned, version in pins if pinned == package]
        assert any(version in requirement.specifier for version in versions), (
            f"{requirement} is pinned to {versions}: run `make pins`"
        )


def test_metadata_has_no_upper_bound_for_a_platform() -> None:
    """Tools that lock for all platforms at once, such as uv, would apply it to the others too."""
    assert not [
        str(requirement)
        for requirement in map(Requirement, REQUIREMENTS)
        if requirement.marker
        and any(bound.operator not in (">", ">=", "!=") for bound in requirement.specifier)
    ], "move these to constraint-dependencies in [tool.uv]"


@pytest.mark.parametrize(("package", "bound"), [("bcrypt", "<5.1"), ("cryptography", "<49")])
def test_package_without_new_wheels_for_intel_macs_is_optional_and_held_back_only_there(
    package: str, bound: str
) -> None:
    assert package not in [Requirement(line).name for line in PROJECT["dependencies"]]
    pins = list(map(Requirement, _find(rf"^{package}==.*", "requirements/runtime.txt")))
    for system, machine in product(("darwin", "linux"), ("x86_64", "arm64")):
        platform = {"sys_platform": system, "platform_machine": machine}
        [[pin]] = [pin.specifier for pin in pins if not pin.marker or pin.marker.evaluate(platform)]
        assert (pin.version in SpecifierSet(bound)) == ((system, machine) == ("darwin", "x86_64"))


def test_every_ignored_advisory_is_explained() -> None:
    [ignored] = _find(r"^IGNORED_ADVISORIES :=(.*)", "Makefile")
    explained = re.findall(r"^\| (\w+-[\w-]+)", (ROOT / "SECURITY.md").read_text(), re.MULTILINE)
    assert sorted(ignored.split()) == sorted(explained)


def test_all_images_use_the_same_pinned_base() -> None:
    directories = ("compose", "compose/patroni", "examples/fastapi_service")
    files = ("compose/.env", *(f"{directory}/Dockerfile" for directory in directories))
    [base] = {base for file in files for base in _find(r"^(?:ARG |DKV_)BASE_IMAGE=(.+)", file)}
    assert re.match(r"python:\d+\.\d+\.\d+-", base)


def test_nothing_tells_users_to_install_dkv_from_pypi() -> None:
    """The project is not on PyPI, so that name could install somebody else's code."""
    by_name = re.compile(r"""install\s+(?:(?:-U|--upgrade|--user)\s+)?['"`]?dkv(?:\[|['"`\n])""")
    patterns = (
        "*.md",
        "docs/**/*.md",
        *(f"{top}/**/*.py" for top in ("dkv", "actors", "services", "cli")),
    )
    files = [file for pattern in patterns for file in ROOT.glob(pattern)]
    assert [file for file in files if by_name.search(file.read_text())] == []

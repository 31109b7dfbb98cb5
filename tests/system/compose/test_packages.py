"""`make packages` builds an image, a chart that uses it, and the Python packages."""

import hashlib
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from dkv import __version__
from tests.support.external.docker import find_base_image
from tests.support.external.external_commands import MissingPrerequisiteError, run
from tests.support.project.markdown import ROOT

REPOSITORY = "example.org/dkv-packages-test"


def test_release_consists_of_an_image_and_three_files_with_checksums(tmp_path: Path) -> None:
    if not shutil.which("helm"):
        pytest.skip("helm is not installed")
    try:
        base = find_base_image()
    except MissingPrerequisiteError as error:
        pytest.skip(str(error))
    image = f"{REPOSITORY}:{__version__}"
    variables = (f"REPOSITORY={REPOSITORY}", f"BASE_IMAGE={base}", f"PACKAGES_DIR={tmp_path}")
    try:
        run("make", "packages", *variables, cwd=ROOT)
        assert __version__ in run("docker", "run", "--rm", image, "--version")
    finally:
        subprocess.run(["docker", "image", "rm", image], capture_output=True)

    files = sorted(tmp_path.glob("dkv-*"))
    assert sorted(file.suffix for file in files) == [".gz", ".tgz", ".whl"]
    checksums = {f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}" for file in files}
    assert set((tmp_path / "SHA256SUMS").read_text().splitlines()) == checksums
    [chart] = tmp_path.glob("*.tgz")
    manifest = run("helm", "template", "dkv", str(chart))
    assert set(re.findall(r'image: "(.*)"', manifest)) == {image}

"""Builds the images of this checkout and of release 0.4.0, and loads them into the cluster.

KUBE_IMAGE sets their repository name. The latest builds stay in Docker to speed up the next run.
"""

import os
import subprocess
import tempfile
from pathlib import Path

from tests.support.docker import find_base_image
from tests.support.external_commands import MissingPrerequisiteError, run
from tests.support.kubernetes.cluster import Cluster
from tests.support.processes.releases import COMMIT_0_4_0

ROOT = Path(__file__).resolve().parents[3]


def build_current_image(cluster: Cluster) -> str:
    """Build and load the image of this checkout, and return its name."""
    return _build_and_load(cluster, ROOT, "checkout")


def build_0_4_0_image(cluster: Cluster) -> str:
    """Build and load the image of release 0.4.0 from git history, and return its name."""
    with tempfile.TemporaryDirectory(prefix="dkv-0.4.0-") as directory:
        archive = subprocess.run(
            f"git archive {COMMIT_0_4_0}", shell=True, cwd=ROOT, capture_output=True
        )
        if archive.returncode:
            raise MissingPrerequisiteError(
                f"release 0.4.0 is built from commit {COMMIT_0_4_0}, which git lacks"
            )
        run("tar", "-x", "--no-same-owner", "-C", directory, input=archive.stdout)
        # COMPILE=0 skips that release's slow compilation to C extensions.
        return _build_and_load(cluster, Path(directory), "0.4.0", "--build-arg", "COMPILE=0")


def _build_and_load(cluster: Cluster, source: Path, tag: str, *options: str) -> str:
    cache_tag = f"{os.environ.get('KUBE_IMAGE') or 'dkv-kubernetes-test'}:{tag}"
    options += ("--build-arg", f"BASE_IMAGE={find_base_image()}", "--file", "compose/Dockerfile")
    image_id = run("docker", "build", "--quiet", "--tag", cache_tag, *options, ".", cwd=source)
    # The name includes the image id, so that a reused cluster never runs a stale build.
    name = f"{cache_tag}-{image_id[-12:]}"
    run("docker", "tag", image_id, name)
    try:
        cluster.load(name)
    finally:
        run("docker", "image", "rm", name)
    return name

"""Builds images of this checkout, the next release and SeaweedFS, and loads them into the cluster.

KUBE_IMAGE sets their repository name. The latest builds stay in Docker to speed up the next run.
"""

import os
import shutil
import tempfile
from pathlib import Path

from tests.support.compatibility import next_release
from tests.support.external.docker import find_base_image
from tests.support.external.external_commands import MissingPrerequisiteError, run
from tests.support.kubernetes.cluster import Cluster

ROOT = Path(__file__).resolve().parents[3]
_DKV_DOCKERFILE = "--file=compose/Dockerfile"


def build_current_image(cluster: Cluster) -> str:
    """Build and load the image of this checkout, and return its name."""
    return _build_and_load(cluster, ROOT, "checkout", _DKV_DOCKERFILE)


def build_next_image(cluster: Cluster) -> str:
    """Build and load the image of the made-up next release, and return its name."""
    with tempfile.TemporaryDirectory(prefix="dkv-next-") as directory:
        source = next_release.copy_source(Path(directory))
        for name in ("compose", "requirements"):
            shutil.copytree(ROOT / name, source / name)
        for file in filter(Path.is_file, ROOT.iterdir()):
            shutil.copy(file, source)
        return _build_and_load(cluster, source, "next", _DKV_DOCKERFILE)


def build_seaweedfs_image(cluster: Cluster) -> str:
    """Build and load an image with this machine's `weed` program, and return its name."""
    weed = shutil.which("weed")
    if weed is None:
        raise MissingPrerequisiteError("weed (SeaweedFS) is not installed")
    with tempfile.TemporaryDirectory(prefix="dkv-seaweedfs-") as directory:
        shutil.copy(weed, directory)
        dockerfile = "ARG BASE_IMAGE\nFROM $BASE_IMAGE\nCOPY weed /usr/local/bin/\n"
        Path(directory, "Dockerfile").write_text(dockerfile)
        return _build_and_load(cluster, Path(directory), "seaweedfs")


def _build_and_load(cluster: Cluster, source: Path, tag: str, *options: str) -> str:
    cache_tag = f"{os.environ.get('KUBE_IMAGE') or 'dkv-kubernetes-test'}:{tag}"
    options += ("--build-arg", f"BASE_IMAGE={find_base_image()}")
    image_id = run("docker", "build", "--quiet", "--tag", cache_tag, *options, ".", cwd=source)
    # The name includes the image id, so that a reused cluster never runs a stale build.
    name = f"{cache_tag}-{image_id[-12:]}"
    run("docker", "tag", image_id, name)
    try:
        cluster.load(name)
    finally:
        run("docker", "image", "rm", name)
    return name

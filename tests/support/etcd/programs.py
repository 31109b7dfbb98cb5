"""Locates the third-party programs that the tests run against dkv's etcd API."""

import os
import re
import shutil
import subprocess
from functools import cache

import pytest


def find_program(name: str, variable: str, install_hint: str, directory: str = "") -> str:
    """Return the path of a program, or skip the test if it is not installed.

    Args:
        name: The program's file name.
        variable: An environment variable with the directory to search first.
        install_hint: How to install the program, for the skip message.
        directory: Another directory to search before the PATH.
    """
    directories = filter(None, (os.environ.get(variable), directory, os.environ["PATH"]))
    path = shutil.which(name, path=os.pathsep.join(directories))
    if path is None:
        pytest.skip(f"{name} is missing: {install_hint}, or set {variable} to its directory")
    return path


@cache
def etcd_version(program: str = "etcd") -> tuple[int, ...]:
    """Return the version of etcd, etcdctl or etcdutl on the PATH, or () if it is missing."""
    if not shutil.which(program):
        return ()
    command = [program, "--version" if program == "etcd" else "version"]
    output = subprocess.run(command, capture_output=True, text=True).stdout
    match = re.search(r"(\d+)\.(\d+)\.(\d+)", output)
    return tuple(map(int, match.groups())) if match else ()


def require_etcd(*programs: str) -> None:
    """Skip the test unless these programs are from etcd 3.5 to 3.7."""
    for program in programs:
        version = etcd_version(program)
        if not (3, 5) <= version[:2] <= (3, 7):
            found = ".".join(map(str, version)) or "none"
            pytest.skip(
                f"{program} 3.5 to 3.7 is missing (found {found}); see tools/install_etcd.sh"
            )

"""Locates the third-party programs that the long tests run against dkv's etcd API."""

import os
import shutil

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

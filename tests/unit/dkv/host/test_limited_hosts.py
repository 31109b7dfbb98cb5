"""A step that a host refuses, and that an operation does not need, does not fail the operation."""

import errno
import os
import socket
import stat
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from dkv._errors import FatalError
from dkv._host import tcp_port
from dkv._host.files import FileError
from dkv._host.memory_file import create_memory_file
from dkv._host.output_files import open_output
from dkv._ids import Address
from tests.support.processes.ports import free_ports

pytestmark = pytest.mark.posix("the tests replace POSIX system calls")


def refuse(function: str, name: str) -> AbstractContextManager[object]:
    number = getattr(errno, name)
    return patch(function, side_effect=OSError(number, os.strerror(number)), create=True)


def replace_file(path: Path) -> None:
    with open_output(path, replace=True) as file:
        file.write(b"new")


@pytest.mark.parametrize(
    ("function", "name"),
    [
        ("os.fchmod", "EPERM"),
        ("os.fchmod", "ENOTSUP"),
        ("os.fchown", "EINVAL"),
        ("os.listdir", "EACCES"),
        ("dkv._host.output_files.sync_directory", "ENOTSUP"),
        ("dkv._host.output_files.sync_directory", "EACCES"),
    ],
)
def test_file_is_replaced_and_stays_private(tmp_path: Path, function: str, name: str) -> None:
    path = tmp_path / "backup"
    path.touch(0o600)
    with refuse(function, name):
        replace_file(path)
    assert (path.read_bytes(), stat.S_IMODE(path.stat().st_mode)) == (b"new", 0o600)


def test_failed_sync_of_a_directory_is_still_an_error(tmp_path: Path) -> None:
    with refuse("dkv._host.output_files.sync_directory", "EIO"), pytest.raises(FileError):
        replace_file(tmp_path / "backup")


@pytest.mark.parametrize("function", ["os.memfd_create", "os.chmod"])
def test_memory_file_falls_back_to_a_pipe(function: str) -> None:
    with refuse(function, "EPERM"), open(create_memory_file(b"secret"), "rb") as file:
        assert file.read() == b"secret"


def test_refused_socket_options_are_skipped() -> None:
    with socket.socket() as sock, refuse("socket.socket.setsockopt", "ENOPROTOOPT"):
        tcp_port.set_tcp_options(sock, {"TCP_NODELAY": 1})


@pytest.fixture
def localhost() -> Iterator[Address]:
    """An address that resolves to ::1 first, on a kernel without IPv6."""

    class Ipv4Socket(socket.socket):
        def __init__(self, family: int = socket.AF_INET, *args: Any, **kwargs: Any) -> None:
            if family == socket.AF_INET6:
                raise OSError(errno.EAFNOSUPPORT, os.strerror(errno.EAFNOSUPPORT))
            super().__init__(family, *args, **kwargs)

    [port] = free_ports(1)
    ips = (f"[::1]:{port}", f"127.0.0.1:{port}")
    with patch("socket.socket", Ipv4Socket), patch("dkv._host.resolver.look_up", return_value=ips):
        yield Address("localhost", port)


@pytest.mark.parametrize(("host", "bound"), [("localhost", "127.0.0.1"), ("::", "0.0.0.0")])
def test_port_listens_without_ipv6(localhost: Address, host: str, bound: str) -> None:
    with tcp_port.listen(localhost._replace(host=host), "metrics", "--metrics-address") as sock:
        assert sock.getsockname() == (bound, localhost.port)


def test_port_needs_one_local_address(localhost: Address) -> None:
    with pytest.raises(FatalError, match="::1 is not an address of this host"):
        tcp_port.listen(localhost._replace(host="::1"), "metrics", "--metrics-address")

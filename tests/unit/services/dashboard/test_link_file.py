"""With --link-file, the dashboard never prints its login secret."""

from pathlib import Path

import pytest

from dkv._ids import Address
from dkv_cli.ctl.commands.dashboard import _announce
from dkv_services.dashboard.auth import Auth
from dkv_services.dashboard.server import DashboardOptions, login_link


def test_link_is_written_only_to_private_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "link"
    path.write_text("the previous link")
    auth = Auth("", ())
    address = Address("", 8080)
    options = DashboardOptions(
        address, secret="", allowed_hosts=(), allow_writes=False, link_file=path
    )
    _announce(options, login_link(address, auth))
    assert path.read_text() == f"http://localhost:8080/?secret={auth.secret}\n"
    assert path.stat().st_mode & 0o777 == 0o600
    assert auth.secret not in "".join(capsys.readouterr())

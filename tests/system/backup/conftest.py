"""The S3 server that the backup tests share, because it takes 15 s to start."""

from collections.abc import Iterator

import pytest

from tests.support.backup.s3_server import S3Server


@pytest.fixture(scope="package")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with S3Server(tmp_path_factory.mktemp("s3")) as server:
        yield server

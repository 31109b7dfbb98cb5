"""Generate Python classes and type stubs from the etcd port's .proto file.

The output is committed, so installing dkv needs no protobuf compiler. It only runs on a protobuf
at least as new as its compiler, so a newer compiler raises the lower bound in pyproject.toml.
"""

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1] / "services"


def main() -> None:
    """Write the generated files."""
    # Unlike protoc's own stubs, mypy-protobuf's also check the names passed to `HasField`.
    stub_plugin = Path(sys.executable).with_name("protoc-gen-mypy")
    arguments = [
        "--proto_path=.",
        f"--plugin={stub_plugin}",
        "--python_out=.",
        "--mypy_out=quiet:.",
        "dkv_services/etcd/proto/etcd.proto",
    ]
    subprocess.run([sys.executable, "-m", "grpc_tools.protoc", *arguments], cwd=ROOT, check=True)


if __name__ == "__main__":
    main()

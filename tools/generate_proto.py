"""Generate Python classes and type stubs from the etcd port's .proto file.

The output is committed, so installing dkv needs no protobuf compiler. This script needs the
`proto` dependency group. Generated code only runs on a protobuf at least as new as its compiler,
so that group pins a grpcio-tools release that is no newer than dkv's minimum protobuf version.

The output ends with a hash of the .proto file. `--check` compares it without the compiler, so that
`make regenerate` installs that only if the file has changed.
"""

import argparse
import hashlib
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1] / "services"
PROTO_FILE = Path("dkv_services/etcd/proto/etcd.proto")
GENERATED_FILES = (PROTO_FILE.with_name("etcd_pb2.py"), PROTO_FILE.with_name("etcd_pb2.pyi"))


def _source_stamp() -> str:
    digest = hashlib.sha256((ROOT / PROTO_FILE).read_text("utf-8").encode()).hexdigest()
    return f"# SHA-256 of {PROTO_FILE.name}: {digest}\n"


def generate() -> None:
    """Write the generated files."""
    # Unlike protoc's own stubs, mypy-protobuf's also check the names passed to `HasField`.
    stub_plugin = Path(sys.executable).with_name("protoc-gen-mypy")
    arguments = [
        "--proto_path=.",
        f"--plugin={stub_plugin}",
        "--python_out=.",
        "--mypy_out=quiet:.",
        str(PROTO_FILE),
    ]
    subprocess.run([sys.executable, "-m", "grpc_tools.protoc", *arguments], cwd=ROOT, check=True)
    for path in GENERATED_FILES:
        with (ROOT / path).open("a") as file:
            file.write(_source_stamp())


def is_up_to_date() -> bool:
    """Return whether the files were generated from the current .proto file."""
    files = [ROOT / path for path in GENERATED_FILES]
    return all(f.exists() and f.read_text("utf-8").endswith(_source_stamp()) for f in files)


def main() -> None:
    """Generate or check the files, depending on the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--check", action="store_true", help="only exit with 1 if they are out of date"
    )
    if parser.parse_args().check:
        sys.exit(0 if is_up_to_date() else 1)
    generate()


if __name__ == "__main__":
    main()

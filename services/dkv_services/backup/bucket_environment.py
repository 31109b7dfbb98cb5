"""Prepare the environment variables from which obstore reads endpoints and credentials.

obstore takes them literally, and panics on an empty endpoint or a key that ends with a newline.
Both are common: Compose passes unset variables as empty, and `echo` adds a newline to a Secret.
"""

import os
import re
from pathlib import Path
from typing import Any

from dkv._errors import Misconfigured
from dkv._input.text_files import read_text
from dkv._limits import MIB

# Each cloud's CLI reads additional CAs from the file in this variable, but obstore does not.
CA_VARIABLES = {
    "s3": "AWS_CA_BUNDLE",
    "gs": "CLOUDSDK_CORE_CUSTOM_CA_CERTS_FILE",
    "az": "REQUESTS_CA_BUNDLE",
}
_PEM_MARKER = "-----BEGIN CERTIFICATE-----"
_MAX_CA_FILE_BYTES = 16 * MIB
_SECRET_VARIABLE = r"(AWS|GOOGLE|AZURE)_\w*(KEY|KEY_BASE64|TOKEN|SECRET)"
_MIN_SECRET_CHARS = 4  # Redacting a shorter placeholder would garble ordinary words.
_PREFIXES = {"s3": "AWS_", "gs": "GOOGLE_", "az": "AZURE_"}
_ENDPOINT_VARIABLES = {
    "s3": ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"),
    "gs": ("GOOGLE_BASE_URL",),
    "az": ("AZURE_STORAGE_ENDPOINT", "AZURE_ENDPOINT"),
}
_ENDPOINT = r"https?://([\w.-]+|\[[0-9a-fA-F:]+\])(:(?P<port>\d{1,5}))?(/[\w./~%-]*)?"
# These values become part of a host name or of an HTTP header.
_VALUE_PATTERNS = {
    "AWS_REGION": r"[\w.-]+",
    "AWS_DEFAULT_REGION": r"[\w.-]+",
    "AWS_ACCESS_KEY_ID": r"[ -~]+",
    "AWS_SESSION_TOKEN": r"[ -~]+",
    "AZURE_STORAGE_ACCOUNT_NAME": r"[\w.-]+",
}


def prepare_environment(scheme: str) -> None:
    """Strip white space from a cloud's variables in this process, and unset the empty ones.

    Args:
        scheme: "s3", "gs" or "az".

    Raises:
        Misconfigured: A value is invalid. The message does not contain it.
    """
    for name in [name for name in os.environ if name.startswith(_PREFIXES[scheme])]:
        value = os.environ[name].strip()
        if not value:
            del os.environ[name]
            continue
        if value != os.environ[name]:
            os.environ[name] = value
        if name in _ENDPOINT_VARIABLES[scheme] and not _is_valid_endpoint(value):
            raise Misconfigured(f"{name} is invalid; use the form https://HOST or http://HOST:PORT")
        if name in _VALUE_PATTERNS and not re.fullmatch(_VALUE_PATTERNS[name], value, re.ASCII):
            raise Misconfigured(f"{name} contains invalid characters; check its value")


def has_http_endpoint(scheme: str) -> bool:
    """Return whether the user has chosen an endpoint without TLS for a cloud."""
    endpoints = (os.environ.get(name, "") for name in _ENDPOINT_VARIABLES[scheme])
    return any(endpoint.startswith("http://") for endpoint in endpoints)


def read_custom_cas(scheme: str) -> bytes:
    """Return the PEM certificates that the user has configured for a cloud, or b"".

    The variable may also hold the certificates themselves, so that a container needs no volume.

    Raises:
        Misconfigured: The file is unreadable, is not UTF-8 text, or has no certificate.
    """
    variable = CA_VARIABLES[scheme]
    value = os.environ.get(variable, "")
    if not value or _PEM_MARKER in value:
        return value.removeprefix("\ufeff").encode()  # Helm's --set-file keeps a byte order mark.
    try:
        with Path(value).expanduser().open("rb") as file:
            certificates = read_text(file, f"the file in {variable}", _MAX_CA_FILE_BYTES)
    except OSError as error:
        raise Misconfigured(
            f"cannot read the file in {variable}: {error.strerror}; check its path and permissions"
        ) from None
    if _PEM_MARKER not in certificates:
        raise Misconfigured(f"the file in {variable} has no certificate; use the PEM format")
    return certificates.encode()


def checksum_options(scheme: str) -> dict[str, Any]:
    """Return obstore's options for the checksum of uploads, which S3 Object Lock requires.

    As in Amazon's CLI, it can be turned off for servers that reject it.
    """
    is_off = os.environ.get("AWS_REQUEST_CHECKSUM_CALCULATION", "").lower() == "when_required"
    if scheme != "s3" or is_off or "AWS_CHECKSUM_ALGORITHM" in os.environ:
        return {}
    return {"checksum_algorithm": "SHA256"}


def secret_values() -> list[str]:
    """Return the cloud credentials in the environment, which no message may repeat."""
    return [
        value
        for name, value in os.environ.items()
        if re.fullmatch(_SECRET_VARIABLE, name) and len(value) >= _MIN_SECRET_CHARS
    ]


def _is_valid_endpoint(value: str) -> bool:
    match = re.fullmatch(_ENDPOINT, value, re.ASCII)
    return match is not None and int(match["port"] or 0) < 2**16

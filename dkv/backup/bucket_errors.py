"""Turn obstore's exceptions into short messages that say what to do.

Its own messages span dozens of lines, and quote URLs and responses, which may contain signatures
and tokens. Most failures share one exception class, so they can only be told apart by their text.
"""

import re

from dkv.backup.object_store import (
    BucketUrl,
    ObjectNotFoundError,
    StorageDeniedError,
    StorageError,
    StorageFullError,
    StorageUnreachableError,
)
from dkv.formatting.text import escape
from dkv.redaction import redact

_CREDENTIAL_VARIABLES = {
    "s3": "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    "gs": "GOOGLE_APPLICATION_CREDENTIALS",
    "az": "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
}
# Without credentials in the environment, obstore asks the cloud's metadata service for some.
_METADATA_SERVICE = r"/latest/(api/token|meta-data)|/computeMetadata/|/metadata/identity/"
_NETWORK_FAILURES = {
    "ConnectionRefused": "connection refused",
    "TimedOut": "timed out",
    "dns error": "unknown host",
    "InvalidCertificate": "the TLS certificate is not trusted (SSL_CERT_FILE selects the CAs)",
    "HTTP error": "the connection failed",
}
_MAX_SUMMARY_CHARS = 200


def to_storage_error(error: Exception, action: str, location: BucketUrl, name: str) -> StorageError:
    """Return the error to report for a failed request.

    Args:
        error: The exception from obstore.
        action: What failed, such as "read" or "list".
        location: The location of the store.
        name: The name of the object, or "" if the request concerned several.
    """
    text = str(error)
    url = f"{location}/{name}".removesuffix("/")
    failed = f"cannot {action} {url}"
    variables = _CREDENTIAL_VARIABLES[location.scheme]
    status = _find(r"status code: (\d{3})", text)
    code = _find(r"(?:<Code>|\(code: )([\w.]{1,64})", text)
    reason = code or (f"HTTP status {status}" if status else summarize_error(error))
    failure: StorageError
    if re.search(_METADATA_SERVICE, text):
        failure = StorageDeniedError(f"{failed}: no credentials found; set {variables}")
    elif code in ("NoSuchBucket", "ContainerNotFound"):
        failure = StorageError(f"{failed}: the bucket does not exist; create it or correct the URL")
    elif isinstance(error, FileNotFoundError) and action == "read":
        failure = ObjectNotFoundError(f"{url} does not exist")
    elif status == "507" or code.endswith(("QuotaExceeded", "StorageFull")):
        failure = StorageFullError(f"{failed}: {reason}; raise the quota or keep fewer backups")
    elif status in ("401", "403") or code in ("AccessDenied", "ExpiredToken", "InvalidToken"):
        failure = StorageDeniedError(
            f"{failed}: access denied ({reason}); check {variables}, and the bucket's name and "
            "permissions"
        )
    elif code == "AuthorizationHeaderMalformed" or "incorrectly configured region" in text:
        failure = StorageError(f"{failed}: the bucket is in another region; set AWS_REGION")
    elif status.startswith("5") or status == "429":
        failure = StorageUnreachableError(f"{failed}: server error ({reason}); try again later")
    elif cause := next((cause for sign, cause in _NETWORK_FAILURES.items() if sign in text), ""):
        server = _find(r"https?://(?:\S*@)?([^/\s?]+)", text) or "the server"
        failure = StorageUnreachableError(f"{failed}: {cause}; check the connection to {server}")
    else:
        failure = StorageError(f"{failed}: {reason}")
    return failure


def summarize_error(error: Exception) -> str:
    """Return the first line of obstore's message, without URLs and quoted values."""
    line = str(error).partition("\n")[0]
    line = re.sub(r"^Generic \w+ error: ", "", line)
    line = re.sub(r'https?://\S+|".*"', "...", line)
    return escape(redact(line)[:_MAX_SUMMARY_CHARS])


def _find(pattern: str, text: str) -> str:
    match = re.search(pattern, text)
    return match[1] if match else ""

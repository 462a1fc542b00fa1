"""The incomplete multipart uploads of an S3 bucket, and the state of its versioning.

Parts and old versions hold data, but no listing of objects shows them. obstore can ask about
neither, so botocore sends these requests, to the same service and with the same credentials.
"""

from __future__ import annotations

import os
import re
import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache, cached_property
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, Final, NamedTuple

from pinfold.backends.tier import TierIo, TierRefused
from pinfold.backends.tiers.filetier import parse_file_name
from pinfold.backends.tiers.objects import find_endpoint, find_variable, read_ca_bundle
from pinfold.backends.tiers.shared import Misconfigured
from pinfold.core.ids import CopyId

try:
    from botocore import UNSIGNED, exceptions
    from botocore.config import Config
    from botocore.parsers import ResponseParserError
    from botocore.session import Session
except ImportError:
    raise TierRefused("an s3:// store needs botocore: pip install '.[s3]' in a clone") from None

TIMEOUT_S: Final = 10
ATTEMPTS: Final = 3
TEMPORARY_STATUSES: Final = (408, 429, 500, 502, 503, 504)
TEMPORARY_ERRORS: Final = (
    exceptions.HTTPClientError,
    exceptions.EndpointConnectionError,
    exceptions.ConnectTimeoutError,
)
SESSION_VARIABLES: Final = {
    "profile": (None, None, None, None),
    "config_file": (None, None, os.devnull, None),
    "credentials_file": (None, None, os.devnull, None),
    "ec2_metadata_service_endpoint": (None, "AWS_METADATA_ENDPOINT", None, None),
}
"""What makes botocore find obstore's credentials, as (file key, variable, default, converter)."""
CERTIFICATE: Final = re.compile(rb"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")


class Denied(Misconfigured):
    """The credentials lack a permission."""


class Upload(NamedTuple):
    copy: CopyId
    key: str
    upload_id: str


class BucketUploads:
    """The uploads of block files to `s3://bucket/prefix`. Other uploads are left alone.

    A method raises Misconfigured if the service refuses it, and TierIo if a retry may succeed.
    """

    def __init__(self, url: str) -> None:
        self._bucket, _, prefix = url.removeprefix("s3://").partition("/")
        self._prefix = f"{prefix}/" if prefix else ""
        self.is_minio = False
        """Whether a response has come from MinIO, which differs from S3 in three ways.

        It lists uploads only without a prefix, and only those since its start. And its responses
        name no version while versioning is suspended.
        """

    def list_incomplete(self) -> list[Upload]:
        uploads = [] if self.is_minio else self._list_uploads(self._prefix)
        return self._list_uploads("") if self.is_minio else uploads

    def _list_uploads(self, prefix: str) -> list[Upload]:
        uploads = []
        with self._translate_errors():
            paginator = self._client.get_paginator("list_multipart_uploads")
            for page in paginator.paginate(Bucket=self._bucket, Prefix=prefix):
                for entry in page.get("Uploads", ()):
                    key = entry["Key"]
                    name = parse_file_name(key.removeprefix(self._prefix))
                    if name and key.startswith(self._prefix):  # some services ignore `Prefix`
                        uploads.append(Upload(name.copy, key, entry["UploadId"]))
        return uploads

    def has_had_versioning(self) -> bool:
        response = {}
        with self._translate_errors():
            response = self._client.get_bucket_versioning(Bucket=self._bucket)
        return bool(response.get("Status"))

    def abort(self, upload: Upload) -> None:
        """Delete an upload's parts, unless it has ended."""
        with self._translate_errors():
            self._client.abort_multipart_upload(
                Bucket=self._bucket, Key=upload.key, UploadId=upload.upload_id
            )

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except exceptions.ClientError as error:
            code = error.response.get("Error", {}).get("Code", "")
            if error.response["ResponseMetadata"]["HTTPStatusCode"] in TEMPORARY_STATUSES:
                raise TierIo(code) from None
            if code == "AccessDenied":
                raise Denied(code) from None
            if code != "NoSuchUpload":
                raise Misconfigured(code) from None
        except exceptions.SSLError:
            raise Misconfigured("the certificate is not trusted: set AWS_CA_BUNDLE") from None
        except (*TEMPORARY_ERRORS, OSError) as error:
            raise TierIo(str(error)) from None
        except (exceptions.BotoCoreError, ResponseParserError, ValueError) as error:
            raise Misconfigured(type(error).__name__) from None

    @cached_property
    def _client(self) -> Any:
        """Follow obstore's variables. Only a store's steward pays for creating the client."""
        endpoint = find_endpoint()
        is_virtual = _is_switched_on("AWS_VIRTUAL_HOSTED_STYLE_REQUEST")
        if endpoint and is_virtual:  # for obstore, such an endpoint includes the bucket
            endpoint = endpoint.replace(f"://{self._bucket}.", "://", 1)
        proxy = find_variable("AWS_PROXY_URL")
        config = Config(
            connect_timeout=TIMEOUT_S,
            read_timeout=TIMEOUT_S,
            retries={"mode": "standard", "total_max_attempts": ATTEMPTS},
            s3={"addressing_style": "virtual" if is_virtual else "path"},
            signature_version=UNSIGNED if _is_switched_on("AWS_SKIP_SIGNATURE") else "s3v4",
            proxies={"http": proxy, "https": proxy} if proxy else None,
        )
        client = Session(SESSION_VARIABLES).create_client(
            "s3",
            region_name=find_variable("AWS_REGION", "AWS_DEFAULT_REGION") or "us-east-1",
            endpoint_url=endpoint,
            verify=_choose_authorities(),
            config=config,
        )
        client.meta.events.register("after-call.s3", self._note_service)
        return client

    def _note_service(self, parsed: Any, **_: object) -> None:
        headers = parsed.get("ResponseMetadata", {}).get("HTTPHeaders", {})
        # A reverse proxy replaces the first header, but keeps MinIO's form of the second.
        self.is_minio |= headers.get("server", "").startswith("MinIO")
        self.is_minio |= bool(re.fullmatch("[0-9a-f]{64}", headers.get("x-amz-id-2", "")))


def _choose_authorities() -> str | bool | None:
    """Return botocore's `verify` for the authorities that obstore trusts. It takes one file."""
    if _is_switched_on("AWS_ALLOW_INVALID_CERTIFICATES"):
        return False
    host_file = ssl.get_default_verify_paths().cafile  # this follows SSL_CERT_FILE
    folders = [each for each in os.environ.get("SSL_CERT_DIR", "").split(os.pathsep) if each]
    texts = [read_ca_bundle()]
    if not (folders or texts[0]):
        return host_file
    files = [Path(host_file)] if host_file else []
    files += [each for folder in folders for each in Path(folder).glob("*")]
    for file in files:
        with suppress(OSError):
            texts.append(file.read_bytes())
    certificates = dict.fromkeys(CERTIFICATE.findall(b"".join(texts)))
    return _create_unnamed_file(b"\n".join(certificates))


@cache
def _create_unnamed_file(content: bytes) -> str:
    """Return the path of a file that lasts as long as this process."""
    with TemporaryFile() as file:
        file.write(content)
        file.seek(0)
        return f"/dev/fd/{os.dup(file.fileno())}"


def _is_switched_on(name: str) -> bool:
    return os.environ.get(name, "").lower() in ("1", "true", "on", "yes", "y")

"""The incomplete multipart uploads of an S3 bucket.

Their parts hold data, but no listing of objects shows them. obstore can neither list nor abort
them, so botocore sends these requests, to the same service and with the same credentials.
"""

from __future__ import annotations

import os
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from typing import Any, Final, NamedTuple

from pinfold.backends.tier import TierIo, TierRefused
from pinfold.backends.tiers.filetier import parse_file_name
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


class Upload(NamedTuple):
    copy: CopyId
    key: str
    upload_id: str


class BucketUploads:
    """The uploads of block files to `s3://bucket/prefix`. Other uploads are left alone.

    A method raises Misconfigured if the service refuses it, and TierIo if a retry may succeed.
    """

    def __init__(self, url: str) -> None:
        self._url = url
        self._bucket, _, prefix = url.removeprefix("s3://").partition("/")
        self._prefix = f"{prefix}/" if prefix else ""

    def list_incomplete(self) -> list[Upload]:
        uploads = []
        with self._translate_errors():
            paginator = self._client.get_paginator("list_multipart_uploads")
            for page in paginator.paginate(Bucket=self._bucket, Prefix=self._prefix):
                for entry in page.get("Uploads", ()):
                    key = entry["Key"]
                    name = parse_file_name(key.removeprefix(self._prefix))
                    if name and key.startswith(self._prefix):  # some services ignore `Prefix`
                        uploads.append(Upload(name.copy, key, entry["UploadId"]))
        return uploads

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
                raise TierIo(f"the incomplete uploads of {self._url}: {code}") from None
            if code != "NoSuchUpload":
                raise Misconfigured(code) from None
        except TEMPORARY_ERRORS as error:
            raise TierIo(f"the incomplete uploads of {self._url}: {error}") from None
        except (exceptions.BotoCoreError, ResponseParserError, ValueError) as error:
            raise Misconfigured(type(error).__name__) from None

    @cached_property
    def _client(self) -> Any:
        """Follow obstore's variables. Only a store's steward pays for creating the client."""
        endpoint = _find_variable("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
        is_virtual = _is_switched_on("AWS_VIRTUAL_HOSTED_STYLE_REQUEST")
        if endpoint and is_virtual:  # for obstore, such an endpoint includes the bucket
            endpoint = endpoint.replace(f"://{self._bucket}.", "://", 1)
        proxy = _find_variable("AWS_PROXY_URL")
        config = Config(
            connect_timeout=TIMEOUT_S,
            read_timeout=TIMEOUT_S,
            retries={"mode": "standard", "total_max_attempts": ATTEMPTS},
            s3={"addressing_style": "virtual" if is_virtual else "path"},
            signature_version=UNSIGNED if _is_switched_on("AWS_SKIP_SIGNATURE") else "s3v4",
            proxies={"http": proxy, "https": proxy} if proxy else None,
        )
        return Session(SESSION_VARIABLES).create_client(
            "s3",
            region_name=_find_variable("AWS_REGION", "AWS_DEFAULT_REGION") or "us-east-1",
            endpoint_url=endpoint,
            verify=ssl.get_default_verify_paths().cafile,  # obstore trusts the host's authorities
            config=config,
        )


def _find_variable(*names: str) -> str | None:
    """Return the value of the first of these environment variables that is set."""
    return next(filter(None, map(os.environ.get, names)), None)


def _is_switched_on(name: str) -> bool:
    return os.environ.get(name, "").lower() in ("1", "true", "on", "yes", "y")

"""An S3 bucket as the place for Parquet files. All calls block.

Each object is one PutObject request with a checksum, so it appears whole or not at all. Arrow's S3 file system can't
promise that: it uploads in parts, and completes the upload also after a part has failed.

An object that was read is replaced only if it is unchanged since, where the server supports that. So a request that
timed out and arrives late can't take a progress file back.
"""

import base64
import hashlib
import os
import ssl
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from functools import cached_property
from typing import Any, Final

import botocore.session
from botocore import exceptions
from botocore.config import Config
from botocore.parsers import ResponseParserError

from tidegate.errors import RefusedError
from tidegate_sinks.parquet.settings import S3_SCHEME, ParquetSettings
from tidegate_sinks.settings import read_secret
from tidegate_sinks.target import TargetUnavailableError

READ_TIMEOUT_S: Final = 30.0

_REFUSALS: Final = frozenset(
    {"AccessDenied", "AllAccessDisabled", "InvalidAccessKeyId", "InvalidToken", "SignatureDoesNotMatch"}
    | {"NoSuchBucket", "InvalidBucketName", "PermanentRedirect", "AuthorizationHeaderMalformed", "InvalidRegion"}
    | {"InvalidArgument", "InvalidRequest", "KeyTooLongError", "MethodNotAllowed", "301", "401", "403", "405"}
)
"""The error codes that need an operator. The HTTP status can't tell, because a full quota is also a 400 or a 403."""

_NO_CONDITIONS: Final = _REFUSALS | {"NotImplemented", "PreconditionFailed", "400", "412", "501"}
"""How servers without conditional writes answer a condition that holds."""

_PASSING_ERRORS: Final = (
    exceptions.ConnectionError,
    exceptions.HTTPClientError,
    exceptions.IncompleteReadError,
    exceptions.CredentialRetrievalError,
    exceptions.NoCredentialsError,  # the service that hands out the role of a machine can be down
    ResponseParserError,
)
_REFUSED_HINT: Final = "check that the bucket exists, and check --s3-region and the keys"
_OUTAGE_HINT: Final = "check --s3-endpoint, and that the server runs and has room"


class Bucket:
    """A `Store` in S3."""

    def __init__(self, settings: ParquetSettings) -> None:
        root = settings.to.removeprefix(S3_SCHEME).rstrip("/")
        self._settings = settings
        self._bucket, _, self._prefix = f"{root}/".partition("/")
        self.name = f"{S3_SCHEME}{root}" + (f" at {settings.s3_endpoint}" if settings.s3_endpoint else "")
        self.identity = self.name
        self._supports_conditions = False
        self._conditions: dict[str, dict[str, str]] = {}  # for the next write of each object that was read

    @cached_property
    def _s3(self) -> Any:
        settings, system = self._settings, ssl.get_default_verify_paths()
        session = botocore.session.get_session()
        return session.create_client(
            "s3",
            endpoint_url=settings.s3_endpoint,
            region_name=settings.s3_region or os.environ.get("AWS_REGION"),
            aws_access_key_id=settings.s3_access_key,
            aws_secret_access_key=read_secret(settings.s3_secret_key_file) if settings.s3_secret_key_file else None,
            verify=session.get_config_variable("ca_bundle") or system.cafile or system.capath,
            config=Config(
                connect_timeout=5,
                read_timeout=READ_TIMEOUT_S,
                retries={"total_max_attempts": 1},  # the runner retries
                proxies={},
                # Many S3-compatible servers know only Content-MD5.
                request_checksum_calculation="when_required",
                response_checksum_validation="when_required",
            ),
        )

    def check(self) -> None:
        """Upload a small object. It stays, because the sink does not need the permission to delete."""
        key, content = f"{self._prefix}_tidegate/check", b"The sink writes this object to test its access.\n"
        with _errors():
            etag = self._put(key, content)
            try:
                self._put(key, content, IfMatch=etag)
            except exceptions.ClientError as error:
                if _code_of(error) not in _NO_CONDITIONS:
                    raise
            else:
                self._supports_conditions = True

    def read(self, path: str) -> bytes | None:
        """See `Store`."""
        key = self._prefix + path
        with _errors():
            try:
                answer = self._s3.get_object(Bucket=self._bucket, Key=key)
            except exceptions.ClientError as error:
                # A load balancer without a server behind it can answer 404 too, so a bare 404 needs confirmation.
                if _code_of(error) == "NoSuchKey" or (_code_of(error) == "404" and not self._is_listed(key)):
                    self._conditions[key] = {"IfNoneMatch": "*"}
                    return None
                raise
            with closing(answer["Body"]) as body:
                self._conditions[key] = {"IfMatch": _etag_of(answer)}
                return bytes(body.read())

    def has_subfolder(self, path: str) -> bool:
        """See `Store`."""
        with _errors():
            listing = self._s3.list_objects_v2(Bucket=self._bucket, Prefix=f"{self._prefix}{path}/", Delimiter="/")
        return bool(listing.get("CommonPrefixes"))

    def _is_listed(self, key: str) -> bool:
        listing = self._s3.list_objects_v2(Bucket=self._bucket, Prefix=key, MaxKeys=1)
        return any(entry["Key"] == key for entry in listing.get("Contents", ()))

    def write(self, path: str, content: bytes, *, scratch: str) -> None:  # noqa: ARG002 # S3 needs no scratch file
        """See `Store`."""
        key = self._prefix + path
        condition = self._conditions.get(key) if self._supports_conditions else None
        with _errors():
            etag = self._put(key, content, **condition or {})
        if condition:
            self._conditions[key] = {"IfMatch": etag}

    def _put(self, key: str, content: bytes, **condition: str) -> str:
        md5 = base64.b64encode(hashlib.md5(content, usedforsecurity=False).digest()).decode()
        return _etag_of(self._s3.put_object(Bucket=self._bucket, Key=key, Body=content, ContentMD5=md5, **condition))

    def lock(self, path: str) -> AbstractContextManager[None]:  # noqa: ARG002 # S3 has no locks
        """See `Store`."""
        return nullcontext()


def _etag_of(answer: Any) -> str:
    if "ETag" not in answer:  # such as a proxy's maintenance page
        raise TargetUnavailableError("the answer did not come from an S3 server", hint=_OUTAGE_HINT)
    return str(answer["ETag"])


def _code_of(error: Any) -> str:
    return str(error.response.get("Error", {}).get("Code") or error.response["ResponseMetadata"]["HTTPStatusCode"])


@contextmanager
def _errors() -> Iterator[None]:
    try:
        yield
    except exceptions.ClientError as error:
        code = _code_of(error)
        reason = f"{code}: {error.response.get('Error', {}).get('Message') or 'no message'}"
        if code in _REFUSALS:
            raise RefusedError(f"S3 refused the request with {reason}", hint=_REFUSED_HINT) from error
        raise TargetUnavailableError(f"S3 answered {reason}", hint=_OUTAGE_HINT) from error
    except _PASSING_ERRORS as error:
        raise TargetUnavailableError(" ".join(str(error).split())[:500], hint=_OUTAGE_HINT) from error
    except exceptions.BotoCoreError as error:
        raise RefusedError(f"can't make a request to S3: {error}", hint=_REFUSED_HINT) from error

"""Parses the coordination URL: ``roster://host1:7401,host2:7402/?timeout=15``."""

from __future__ import annotations

import logging
import re
from dataclasses import dataclass
from typing import Any, Mapping, Optional, Tuple
from urllib.parse import SplitResult

from tooz import coordination

from roster_client import Client, InvalidRequest

from .encoding import to_bytes

LOG = logging.getLogger(__name__)

PORT_DEFAULT = 7400
"""The default port of a node's API."""

TIMEOUT_SECONDS_DEFAULT = 15.0
_TIMEOUT_SECONDS_MIN = 1.0
_TIMEOUT_SECONDS_MAX = 86_400.0

_NAMESPACE_BYTES_MAX = 256

_OPTIONS = frozenset(
    ("ca_file", "executor", "namespace", "shuffle_endpoints", "timeout", "tls", "token_file")
)

# Matches option names that suggest TLS, such as the options ``ssl`` and ``ca_cert`` of other
# drivers. This driver does not know these options. It rejects them if ignoring them would silently
# leave the client on plain HTTP.
_LIKE_TLS = re.compile(r"ssl|tls|https|cert|secure|verify|^ca($|[_-]|file|path)", re.IGNORECASE)


@dataclass(frozen=True)
class Settings:
    """The validated settings from a coordination URL, including its query options."""

    endpoints: Tuple[str, ...]
    """The ``host:port`` of each node. The prefix ``https://`` selects TLS, and the prefix
    ``http://`` allows a token to be sent without TLS."""
    shuffle_endpoints: bool
    """Whether to put the endpoints in a random order, so that clients spread over the nodes."""
    timeout: float
    """Time in seconds without a heartbeat after which a member expires, with its locks."""
    namespace: str
    """The prefix of the names of apps, elections and locks."""
    ca_file: Optional[str]
    """The file with the trusted CA certificates; ``None`` for the system's CAs."""
    token_file: Optional[str]
    """The file with the API token; ``None`` if requests are sent without a token."""


def parse_url(url: Any, options: Mapping[str, Any]) -> Settings:
    """Validates a coordination URL and returns its settings. ``url`` is the URL split into its
    components. ``options`` maps each option name to a single value.

    Raises :class:`ToozConnectionError` if the URL or an option is invalid."""
    if "token" in options:
        raise invalid_url(
            "token= is not allowed, because services log their URLs; write the token to a file and "
            "use token_file="
        )
    unknown = sorted(set(options) - _OPTIONS)
    if unknown:
        LOG.warning(
            "Roster ignores these unknown options of the coordination URL: %s", ", ".join(unknown)
        )
    if url.path not in ("", "/"):
        # Not an error: URLs of other drivers have a path, and so do those of tooz's own test suite.
        LOG.warning(
            "Roster ignores the path %r of the coordination URL; use the option namespace= instead",
            url.path[:40],
        )
    namespace = str(options.get("namespace", ""))
    # Check `isprintable` first: `to_bytes` can fail on lone surrogates, which are not printable.
    if not namespace.isprintable() or len(to_bytes(namespace)) > _NAMESPACE_BYTES_MAX:
        raise invalid_url(
            f"namespace={namespace[:40]!r} must be printable and have at most "
            f"{_NAMESPACE_BYTES_MAX} bytes"
        )
    ca_file, token_file = options.get("ca_file"), options.get("token_file")
    endpoints = _endpoints(url, _scheme(options))
    try:
        # Validates the addresses and reads the files, without opening a connection.
        Client(endpoints, ca_file=ca_file, token_file=token_file).close()
    except InvalidRequest as error:
        raise invalid_url(error.detail) from error
    return Settings(
        endpoints=endpoints,
        shuffle_endpoints=_flag("shuffle_endpoints", options, default=True),
        timeout=_timeout(options.get("timeout", TIMEOUT_SECONDS_DEFAULT)),
        namespace=namespace,
        ca_file=ca_file,
        token_file=token_file,
    )


def invalid_url(why: str) -> coordination.ToozConnectionError:
    """Returns the error for an invalid URL."""
    return coordination.ToozConnectionError(
        f"Invalid coordination URL: {why}. Example: "
        "roster://host1:7400,host2:7400,host3:7400/?timeout=15"
    )


def _scheme(options: Mapping[str, Any]) -> str:
    """Returns the URL scheme for the endpoints, or an empty string to use the client's default.
    If a token file is configured, TLS is used unless the URL has the option ``tls=false``."""
    if _flag("tls", options) or options.get("ca_file"):
        return "https://"
    if options.get("token_file"):
        return "http://" if "tls" in options else "https://"
    for name in options:
        if "tls" not in options and name not in _OPTIONS and _LIKE_TLS.search(name):
            raise invalid_url(
                f"{name}= is unknown and does not enable TLS; use tls=true or ca_file=, or "
                "tls=false to connect without TLS"
            )
    return ""


def _endpoints(url: Any, scheme: str) -> Tuple[str, ...]:
    if "@" in url.netloc:
        raise invalid_url("it contains a user name, which Roster does not support")
    endpoints = tuple(_endpoint(text.strip()) for text in url.netloc.split(",") if text.strip())
    if not endpoints:
        raise invalid_url("it has no host")
    return tuple(scheme + endpoint for endpoint in endpoints)


def _endpoint(text: str) -> str:
    parts = SplitResult("", text, "", "", "")
    try:
        host, port = parts.hostname, parts.port
    except ValueError as error:
        raise invalid_url(f"{text!r} is not HOST:PORT ({error})") from error
    if not host or port == 0 or text.endswith(":"):
        raise invalid_url(f"{text!r} is not HOST:PORT")
    name = f"[{host}]" if ":" in host else host
    return f"{name}:{port or PORT_DEFAULT}"


def _timeout(value: Any) -> float:
    try:
        seconds = float(value)
    except (TypeError, ValueError):
        seconds = -1.0
    if not _TIMEOUT_SECONDS_MIN <= seconds <= _TIMEOUT_SECONDS_MAX:
        raise invalid_url(f"timeout={value} must be a number of seconds from 1 to 86400")
    return seconds


def _flag(name: str, options: Mapping[str, Any], default: bool = False) -> bool:
    text = str(options.get(name, default)).lower()
    if text not in ("true", "false", "1", "0", "yes", "no"):
        raise invalid_url(f"{name}={text} must be true or false")
    return text in ("true", "1", "yes")

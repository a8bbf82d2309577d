"""The CAs that a client trusts, and the token with which it authenticates itself."""

from __future__ import annotations

import logging
import os
import re
import ssl
from typing import Mapping, Optional

from .errors import InvalidRequest

_log = logging.getLogger(__name__)

# Printable ASCII without spaces, which is safe to send in an HTTP header. The client checks nothing
# else: only a node can tell whether a token is valid.
_TOKEN = re.compile(r"[!-~]+")

# Advice about certificates that OpenSSL rejects, by its error code.
_ADVICE = {
    # No trusted CA has issued the certificate.
    **dict.fromkeys((18, 19, 20, 21), "; set ca_file to the ca.crt of the cluster"),
    # The certificate is for other names or addresses.
    **dict.fromkeys((62, 64), "; connect to a name in the certificate, or add this name to it"),
}

# OpenSSL's error reasons when the server responds with something other than TLS.
_NOT_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")

# OpenSSL's flag that trusts an intermediate CA without its root. Python 3.9 has no name for it.
_PARTIAL_CHAIN = 0x80000


def tls_context(ca_file: Optional[str]) -> ssl.SSLContext:
    """Returns a TLS context that trusts the CAs in the PEM file ``ca_file``, or the system's CAs if
    there is no file. A certificate must have the server's name among its subject alternative names.
    Raises :class:`InvalidRequest` if the file cannot be used."""
    try:
        context = ssl.create_default_context(cafile=ca_file or None)
    except (OSError, ValueError) as error:
        raise InvalidRequest(
            f"cannot read the CA certificates of ca_file {ca_file!r}: {error}"
        ) from error
    context.hostname_checks_common_name = False
    # Accept the same certificates as the nodes do. Python's defaults are stricter: before 3.13 they
    # require a root CA, and from 3.13 on they require extensions that are missing from certificates
    # made with plain `openssl` commands.
    context.verify_flags = ssl.VerifyFlags(ssl.VERIFY_X509_TRUSTED_FIRST | _PARTIAL_CHAIN)
    return context


def trust_new_cas(context: ssl.SSLContext, ca_file: str, known: Mapping[str, int]) -> bool:
    """Reloads ``ca_file`` and adds any new CAs to ``context``. If the file cannot be read, the
    trusted CAs stay the same.

    ``known`` is an earlier result of ``context.cert_store_stats()``. Returns whether CAs were added
    since then, by this call or by another thread."""
    try:
        context.load_verify_locations(ca_file)
    except (OSError, ValueError) as error:
        _log.warning("the last known CAs stay in use: cannot read ca_file %r: %s", ca_file, error)
    return context.cert_store_stats() != known


def is_untrusted(error: Optional[BaseException]) -> bool:
    """Returns whether a TLS handshake failed because of the certificate, or because the port does
    not use TLS."""
    return isinstance(error, ssl.SSLCertVerificationError) or (
        isinstance(error, ssl.SSLError) and error.reason in _NOT_TLS
    )


def handshake_failure(error: OSError) -> str:
    """Returns a message that explains a failed TLS handshake, with advice if there is any."""
    if isinstance(error, ssl.SSLCertVerificationError):
        advice = _ADVICE.get(error.verify_code, "")
        return f"its certificate is rejected: {error.verify_message.rstrip('.')}{advice}"
    return "this port does not use TLS" if is_untrusted(error) else f"no TLS handshake: {error}"


class Token:
    """The token that a client sends with every call: given directly, or read from a file. Error
    messages never contain the token."""

    def __init__(self, text: Optional[str] = None, file: Optional[str] = None) -> None:
        if text and file:
            raise InvalidRequest("set either token or token_file, not both")
        self._file = file
        self._headers: Mapping[str, str] = {}
        if file:
            self._headers = _headers_from(file)
        elif text:
            self._headers = _headers_with(text, "token")
        self.is_rejected = False
        """True from when a node rejects the token until a node that is current with the leader
        accepts it."""

    @property
    def headers(self) -> Mapping[str, str]:
        """The HTTP headers that carry the token. Empty if no token is configured."""
        return self._headers

    def read_again(self) -> Mapping[str, str]:
        """Reloads the token file, in case the token was replaced, and returns the headers. If the
        file cannot be read, the headers stay the same."""
        if self._file:
            try:
                self._headers = _headers_from(self._file)
            except InvalidRequest as error:
                _log.warning("the last known token stays in use: %s", error.detail)
        return self._headers


def _headers_from(file: str) -> Mapping[str, str]:
    if str(file).strip().startswith("rst_") and not os.path.exists(file):
        raise InvalidRequest(
            "token_file looks like a token, not a path; write the token to a file and set "
            "token_file to its path"
        )
    try:
        # Replaces bytes that are not ASCII instead of failing, because a decoding error would
        # contain the secret token.
        with open(file, encoding="ascii", errors="replace") as opened:
            text = opened.read()
    except (OSError, ValueError) as error:
        raise InvalidRequest(f"cannot read token_file {file!r}: {error}") from error
    return _headers_with(text, f"token_file {file!r}")


def _headers_with(text: str, source: str) -> Mapping[str, str]:
    token = text.strip()
    if not _TOKEN.fullmatch(token):
        raise InvalidRequest(
            f"{source} does not contain a token; expected a single word that begins with rst_"
        )
    return {"Authorization": f"Bearer {token}"}

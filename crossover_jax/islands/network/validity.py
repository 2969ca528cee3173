"""Whether an island's own keys would be accepted by its peers, and for how long."""

import contextlib
import datetime
import pathlib
import ssl

from crossover_jax.islands.network.stream import LinkError, as_link_error
from crossover_jax.islands.network.transport import Tls

EXPIRY_NOTICE = datetime.timedelta(days=14)
_UTC_TIME = 0x17  # DER's tag for a date with two digits for the year
_VERSION = 0xA0  # DER's tag for a certificate's optional first field


def check_keys(tls: Tls, name: str) -> str:
    """Raise `ValueError` if peers would refuse these keys as those of `name`. Returns a warning if they soon will."""
    now = datetime.datetime.now(datetime.UTC)
    renew = f"make a new one with `crossover-jax islands keys DIR {name}`"
    try:
        begins, ends = _read_validity(tls.certificate)
    except (ValueError, IndexError) as error:
        raise ValueError(f"{tls.certificate} must be a certificate in PEM format, and is none: {renew}.") from error
    if now > ends:
        raise ValueError(f"{tls.certificate} must be valid, and has expired on {ends:%Y-%m-%d %H:%M} UTC: {renew}.")
    if now < begins:
        raise ValueError(
            f"{tls.certificate} must be valid, and is so only from {begins:%Y-%m-%d %H:%M} UTC: check this machine's "
            "clock."
        )
    try:
        with as_link_error(f"island {name}"):
            _shake_hands(tls, name)
    except LinkError as error:
        raise ValueError(f"{', '.join(tls)} must belong together and to this island ({error}): {renew}.") from error
    if ends - now < EXPIRY_NOTICE:
        return f"{tls.certificate} expires on {ends:%Y-%m-%d %H:%M} UTC: {renew}; a running island reads it again."
    return ""


def _shake_hands(tls: Tls, name: str) -> None:
    """Run a TLS handshake with oneself in memory, so that OpenSSL checks authority, name and key as for a peer."""
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client = tls.context(server=False).wrap_bio(to_client, to_server, server_hostname=name)
    server = tls.context(server=True).wrap_bio(to_server, to_client, server_side=True)
    for side in 3 * (client, server):
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()


def _read_validity(path: str) -> list[datetime.datetime]:
    """Read the start and expiry dates of a file's first certificate (RFC 5280, 4.1).

    The `ssl` module reports them only for a certificate that is valid, so this parses the DER itself.
    """
    text = pathlib.Path(path).read_text()
    begin = text.index("-----BEGIN CERTIFICATE-----")
    footer = "-----END CERTIFICATE-----"
    _, certificate = _parse_der(ssl.PEM_cert_to_DER_cert(text[begin : text.index(footer)] + footer))[0]
    _, signed = _parse_der(certificate)[0]
    _serial, _algorithm, _issuer, validity, *_ = (content for tag, content in _parse_der(signed) if tag != _VERSION)
    return [
        datetime.datetime.strptime(date.decode(), f"{'%y' if tag == _UTC_TIME else '%Y'}%m%d%H%M%S%z")
        for tag, date in _parse_der(validity)
    ]


def _parse_der(der: bytes) -> list[tuple[int, bytes]]:
    """Return the tag and content of each element of a sequence."""
    elements = []
    while der:
        start = 2
        length = der[1]
        if length > 127:  # the long form: the low bits give the size of the length field
            start += length - 128
            length = int.from_bytes(der[2:start])
        elements.append((der[0], der[start : start + length]))
        der = der[start + length :]
    return elements

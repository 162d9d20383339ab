"""A TLS error reads the same, whether or not Python has a name for OpenSSL's reason."""

import ssl

import pytest

from rusd.tls.error_messages import describe_tls_error


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("RECORD_LAYER_FAILURE", "record layer failure", "tls: record layer failure"),
        (
            "SSLV3_ALERT_BAD_RECORD_MAC",
            "ssl/tls alert bad record mac",
            "remote error: tls: bad record mac",
        ),
        ("HTTP_REQUEST", "http request", "tls: the client sent an HTTP request to an HTTPS server"),
    ],
)
def test_description_does_not_depend_on_the_python_version(
    name: str, text: str, expected: str
) -> None:
    for reason, prefix in (name, f"[SSL: {name}]"), (None, "[SSL]"):
        error = ssl.SSLError(ssl.SSL_ERROR_SSL, f"{prefix} {text} (_ssl.c:2580)")
        vars(error)["reason"] = reason
        assert describe_tls_error(error) == expected

"""Test certificates: a certificate authority (CA), and one certificate of each kind."""

from pathlib import Path


def member_flags(directory: Path) -> tuple[str, ...]:
    """Returns the flags for a member that uses the certificates in `directory`, and requires mutual
    TLS from clients and peers.
    """
    return (
        *("--cert-file", f"{directory}/server.crt", "--key-file", f"{directory}/server.key"),
        *("--client-cert-auth", "--trusted-ca-file", f"{directory}/ca.crt"),
        *("--peer-cert-file", f"{directory}/peer.crt", "--peer-key-file", f"{directory}/peer.key"),
        *("--peer-client-cert-auth", "--peer-trusted-ca-file", f"{directory}/ca.crt"),
    )

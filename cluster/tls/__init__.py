"""Test certificates: a certificate authority (CA), and one certificate of each kind."""

from pathlib import Path


def member_flags(folder: Path) -> tuple[str, ...]:
    """Returns the flags for a member that uses the certificates in `directory`, and requires mutual
    TLS from clients and peers.
    """
    return (
        *("--cert-file", f"{folder}/server.crt", "--key-file", f"{folder}/server.key"),
        *("--client-cert-auth", "--trusted-ca-file", f"{folder}/ca.crt"),
        *("--peer-cert-file", f"{folder}/peer.crt", "--peer-key-file", f"{folder}/peer.key"),
        *("--peer-client-cert-auth", "--peer-trusted-ca-file", f"{folder}/ca.crt"),
    )

"""Make a certificate authority, and certificates for peers."""

from __future__ import annotations

import secrets
from collections.abc import Iterable
from typing import Any

from shardkv.places import CA_FILE


def generate_certificate_files(names: Iterable[str], authority: tuple[bytes, bytes] | None = None) -> dict[str, str]:
    """Generate a certificate authority and a certificate for each peer in `names`, none of which expire. Return the
    texts of `ca.crt`, `ca.key`, `NAME.crt` and `NAME.key` by file name. Raises `ImportError` without the package
    `cryptography`.

    To use an existing authority, pass the contents of `ca.crt` and `ca.key` as `authority`. Then only the peers' files
    are returned, and `ValueError` or `TypeError` is raised if the authority cannot be used.
    """
    from datetime import datetime

    from cryptography import x509
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    def named(name: str) -> x509.Name:
        return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])

    files = {}
    issuer, ca_key = named(f"shardkv authority {secrets.token_hex(8)}"), ec.generate_private_key(ec.SECP256R1())
    if authority is not None:
        issuer, ca_key = _load_authority(*authority)
    for name in names if authority else ("ca", *names):
        subject, key = (
            (issuer, ca_key) if name == "ca" else (named("shardkv peer"), ec.generate_private_key(ec.SECP256R1()))
        )
        certificate = (
            x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number())
            .not_valid_before(datetime(1970, 1, 1))  # also on a machine whose clock was never set
            .not_valid_after(datetime(9999, 12, 31))
            .add_extension(x509.BasicConstraints(ca=key is ca_key, path_length=None), critical=True)
            .sign(ca_key, hashes.SHA256())
        )
        files[f"{name}.crt"] = certificate.public_bytes(Encoding.PEM).decode()
        files[f"{name}.key"] = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
    return files


def _load_authority(certificates: bytes, key: bytes) -> tuple[Any, Any]:
    """Return the subject name and the private key of the authority in `certificates` that matches `key`. During a
    rotation, `ca.crt` holds two authorities."""
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    private = load_pem_private_key(key, None)
    for certificate in x509.load_pem_x509_certificates(certificates):
        if certificate.public_key() == private.public_key():
            return certificate.subject, private
    raise ValueError(f"it is not the key of {CA_FILE}")

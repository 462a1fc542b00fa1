"""The certificate with which the etcd of `pinfold up` admits only the owner of its data folder."""

from __future__ import annotations

import tempfile
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path
from typing import Final, NamedTuple

from pinfold.settings.files import replace_text
from pinfold.settings.sources import ConfigError

FOLDER_NAME: Final = "etcd-tls"
# The certificate lasts as long as its folder, and must not depend on the host's clock.
_VALID_FROM: Final = datetime(2000, 1, 1, tzinfo=UTC)
_VALID_UNTIL: Final = datetime(9999, 1, 1, tzinfo=UTC)


class EtcdCertificate(NamedTuple):
    """A self-signed certificate: that of etcd, of its clients, and the only one that they trust."""

    cert_file: Path
    key_file: Path


def provide_certificate(data: Path) -> EtcdCertificate:
    """Return the certificate in `data`, and create it on first use. Raises ConfigError."""
    folder = data / FOLDER_NAME
    files = EtcdCertificate(folder / "cert.pem", folder / "key.pem")
    try:
        if not folder.exists():
            certificate, key = _generate_certificate()
            # Only its owner can enter this folder, and a crash leaves both files or none.
            partial = Path(tempfile.mkdtemp(prefix=f".{FOLDER_NAME}-", dir=data))
            replace_text(partial / files.cert_file.name, certificate)
            replace_text(partial / files.key_file.name, key)
            partial.rename(folder)
        # A copy of the data folder may have lost the modes.
        folder.chmod(0o700)
        files.key_file.chmod(0o600)
    except OSError as error:
        raise ConfigError(
            f"cannot use etcd's certificate in {folder}: {error.strerror}. Delete that folder to "
            "get a new one"
        ) from None
    return files


def _generate_certificate() -> tuple[str, str]:
    """Return a new certificate for loopback, and its key, as PEM."""
    try:
        from cryptography import x509
        from cryptography.hazmat.primitives import hashes, serialization
        from cryptography.hazmat.primitives.asymmetric import ec
    except ImportError:
        raise ConfigError(
            "a local etcd needs cryptography: pip install '.[server,etcd]' in a clone"
        ) from None

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "pinfold")])
    loopback = x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(_VALID_FROM)
        .not_valid_after(_VALID_UNTIL)
        .add_extension(loopback, critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return certificate.public_bytes(pem).decode(), secret.decode()

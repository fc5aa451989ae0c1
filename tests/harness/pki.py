"""Certificates for tests."""

import datetime
import ipaddress
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec


@dataclass
class Identity:
    key: ec.EllipticCurvePrivateKey
    certificate: x509.Certificate
    file: Path
    key_file: Path


def issue(
    directory: Path, name: str, issuer: Identity | None = None, hosts: tuple[str, ...] = (), age_hours: int = 1
) -> Identity:
    """A certificate with the CN `name`, in NAME.crt and NAME.key. Without an issuer it is a CA. It expires in a day."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.datetime.now(datetime.UTC)
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    builder = x509.CertificateBuilder(
        issuer.certificate.subject if issuer else subject,
        subject,
        key.public_key(),
        x509.random_serial_number(),
        now - datetime.timedelta(hours=age_hours),
        now + datetime.timedelta(days=1),
    ).add_extension(x509.BasicConstraints(ca=issuer is None, path_length=None), critical=True)
    if hosts:
        names = [x509.IPAddress(ipaddress.ip_address(one)) if one[0].isdigit() else x509.DNSName(one) for one in hosts]
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    certificate = builder.sign(issuer.key if issuer else key, hashes.SHA256())
    made = Identity(key, certificate, directory / f"{name}.crt", directory / f"{name}.key")
    pem, form = serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL
    made.file.write_bytes(certificate.public_bytes(pem))
    made.key_file.write_bytes(key.private_bytes(pem, form, serialization.NoEncryption()))
    made.key_file.chmod(0o600)
    return made


def tls_settings(server: Identity) -> str:
    return f'[tls]\ncertificate_file = "{server.file}"\nkey_file = "{server.key_file}"\n'

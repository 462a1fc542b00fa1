"""Certificates in the files of a Kubernetes TLS secret, and an etcd that requires them."""

import subprocess

from tests.support.etcd_server import EtcdServer


def issue_certificate(ca_folder, folder, days=30):
    """Write ca.crt, tls.crt and tls.key to `folder`. Creates the CA on first use."""

    def create(name, certificate, key, *flags):
        request = f"req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name}"
        command = ["openssl", *request.split(), "-out", certificate, "-keyout", key, *flags]
        subprocess.run([*command, f"-days={days}"], check=True, capture_output=True)

    for each in (ca_folder, folder):
        each.mkdir(parents=True, exist_ok=True)
    ca = ca_folder / "ca.crt"
    ca_key = ca_folder / "ca.key"
    if not ca.exists():
        create(ca_folder.name, ca, ca_key)
    flags = ["-addext=subjectAltName=IP:127.0.0.1", "-addext=basicConstraints=CA:false"]
    create("pinfold", folder / "new.crt", folder / "new.key", "-CA", ca, "-CAkey", ca_key, *flags)
    for suffix in ("crt", "key"):
        (folder / f"new.{suffix}").replace(folder / f"tls.{suffix}")
    (folder / "ca.crt").write_bytes(ca.read_bytes())


def make_tls_etcd(folder, tls):
    """Return an etcd server that uses the files in `tls`, and requires a client certificate."""
    server = EtcdServer(folder)
    server.urls = [server.urls[0].replace("http", "https")]
    files = {"ca_file": "ca.crt", "cert_file": "tls.crt", "key_file": "tls.key"}
    server.options = {name: str(tls / file) for name, file in files.items()}
    server.commands[0] = [
        *(flag.replace("client-urls=http", "client-urls=https") for flag in server.commands[0]),
        f"--cert-file={tls}/tls.crt",
        f"--key-file={tls}/tls.key",
        f"--trusted-ca-file={tls}/ca.crt",
        "--client-cert-auth",
    ]
    return server

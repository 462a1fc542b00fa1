"""The certificate of a local etcd lasts as long as its folder, and only its owner reads it."""

import ssl
import stat

import pytest

from pinfold.processes.etcd_certificate import provide_certificate


def test_certificate_is_kept_and_made_private_again(tmp_path):
    pytest.importorskip("cryptography")
    files = provide_certificate(tmp_path)
    ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(*files)
    key = files.key_file.read_text()
    private_paths = files.key_file.parent, files.key_file
    for path in private_paths:
        path.chmod(0o755)

    assert provide_certificate(tmp_path) == files

    assert files.key_file.read_text() == key
    assert [stat.S_IMODE(path.stat().st_mode) for path in private_paths] == [0o700, 0o600]

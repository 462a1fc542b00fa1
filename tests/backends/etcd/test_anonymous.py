"""A directory with a key needs an etcd that refuses anonymous writes, as that of `up` does."""

import json
import socket
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from threading import Event, Thread
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import pinfold
from pinfold.backends.base import StoreError, StoreFull
from pinfold.backends.metadata import etcd_anonymous
from pinfold.backends.metadata.etcd_anonymous import AnonymousWrite
from pinfold.backends.metadata.etcd_client import EtcdClient
from pinfold.loops.logs import make_log
from pinfold.processes.etcd_guard import EtcdGuard
from pinfold.processes.probe import find_free_port
from pinfold.settings.etcd import ask_for_anonymous_write
from pinfold.settings.sources import load
from tests.support.certificates import issue_certificate, make_tls_etcd
from tests.support.etcd_server import NEEDS_ETCD, ON_OPEN_ETCD, EtcdServer
from tests.support.kube import needs_programs
from tests.support.other_user import NEEDS_ROOT, OTHER_USER, act_as
from tests.support.processes import PINFOLD, make_cli_runner
from tests.support.site import Site, stop
from tests.support.waiting import wait_until

pytestmark = NEEDS_ETCD
REFUSAL = "accepts anonymous writes"


@pytest.fixture
def cli(capfd, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return make_cli_runner(capfd)


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def etcd(tmp_path, stack):
    return stack.enter_context(EtcdServer(tmp_path))


@pytest.fixture
def make_site(cli, tmp_path, stack):
    def make(urls, *flags, directories=1):
        addresses = [f"127.0.0.1:{find_free_port()}" for _ in range(directories)]
        cells = ",".join(f"main={address}" for address in addresses)
        sizes = "--dram=64MiB", "--ssd=0"
        cli("site", "site", f"--endpoints={cells}", f"--etcd={','.join(urls)}", *sizes, *flags)
        site = stack.enter_context(Site(tmp_path / "site"))
        site.directories = [("directory", f"--advertise={address}") for address in addresses]
        return site

    return make


def make_flags(options):
    return [f"--set=etcd.{name}={value}" for name, value in options.items()]


def make_etcd_with_tls(folder, *, requires_certificate):
    folder.mkdir(exist_ok=True)
    issue_certificate(folder.parent / "ca", folder / "tls")
    server = make_tls_etcd(folder, folder / "tls")
    if not requires_certificate:
        optional = "--client-cert-auth", "--trusted-ca-file"
        server.commands[0] = [flag for flag in server.commands[0] if not flag.startswith(optional)]
    return server


def ask(server, **options):
    values = {f"etcd.{name}": value for name, value in (server.options | options).items()}
    settings = load(values | {"etcd.endpoints": server.urls[0]}).settings
    return ask_for_anonymous_write(settings, server.urls[0])


def expect_refusal(site):
    with pytest.raises(AssertionError, match=REFUSAL):
        site.start("directory")


def test_answer_follows_etcds_authentication(etcd, tmp_path):
    revision = etcd.client().read_prefix_snapshot(b"").revision
    assert ask(etcd) is AnonymousWrite.ACCEPTED
    assert etcd.client().read_prefix_snapshot(b"").revision == revision
    login = etcd.enable_login(tmp_path)
    assert ask(etcd, **login) is AnonymousWrite.REFUSED
    etcd.kill()
    assert ask(etcd, **login) is AnonymousWrite.UNANSWERED


def test_full_etcd_is_not_taken_for_a_closed_one(tmp_path):
    with EtcdServer(tmp_path, quota=1) as server:
        client = server.client()
        with pytest.raises(StoreFull):
            client.run_transaction([], [client.make_put(b"k", b"v")])
        assert ask(server) is AnonymousWrite.ACCEPTED


@needs_programs("openssl")
@pytest.mark.parametrize("requires_certificate", [True, False])
@pytest.mark.parametrize("scheme", ["https://", ""])
def test_tls_counts_only_with_a_required_certificate(tmp_path, requires_certificate, scheme):
    with make_etcd_with_tls(tmp_path / "etcd", requires_certificate=requires_certificate) as server:
        server.urls = [server.urls[0].replace("https://", scheme)]
        expected = AnonymousWrite.REFUSED if requires_certificate else AnonymousWrite.ACCEPTED
        assert ask(server) is expected
    assert ask(server) is AnonymousWrite.UNANSWERED


def test_open_etcd_that_shares_no_cipher_with_python_is_open(tmp_path, monkeypatch):
    def fail_handshake(*_, **__):
        error = ssl.SSLError()
        error.reason = "SSLV3_ALERT_HANDSHAKE_FAILURE"
        raise error

    server = make_etcd_with_tls(tmp_path / "etcd", requires_certificate=False)
    with server, monkeypatch.context() as patch:
        patch.setattr(ssl.SSLContext, "wrap_socket", fail_handshake)
        assert ask(server) is AnonymousWrite.ACCEPTED


def test_failed_tls_handshake_is_no_refusal(etcd):
    etcd.urls = [etcd.urls[0].replace("http", "https")]
    assert ask(etcd) is AnonymousWrite.UNANSWERED


def test_generic_alert_is_a_refusal_if_the_write_fails_too(monkeypatch):
    alert = f"SSLV3_{etcd_anonymous._GENERIC_ALERT}"
    monkeypatch.setattr(etcd_anonymous, "_read_handshake_alert", lambda _: alert)
    client = Mock(delete_once=Mock(side_effect=StoreError("the connection was lost")))
    answer = etcd_anonymous.try_anonymous_write(client, "https://127.0.0.1:1")
    assert answer is AnonymousWrite.REFUSED


def answer_with_http_status(listener, status):
    """Respond to one HTTP/2 request as a proxy does that passes nothing on."""
    headers, settings = 1, 4  # types of frames
    connection, _ = listener.accept()
    with connection, connection.makefile("rb") as requests:
        connection.sendall(bytes([0, 0, 0, settings, 0, 0, 0, 0, 0]))
        requests.read(24)  # the client's preface
        with suppress(ConnectionError):
            while frame := requests.read(9):
                requests.read(int.from_bytes(frame[:3]))
                if frame[3] == headers:
                    field = b"\x08\x03%d" % status  # `:status` in HPACK
                    connection.sendall(bytes([0, 0, len(field), headers, 5]) + frame[5:] + field)


@pytest.mark.parametrize("status", [400, 401, 403, 404, 502])
def test_proxy_may_refuse_with_an_http_status(stack, monkeypatch, status):
    """nginx completes a handshake without the certificate that it requires, and then sends 400."""
    monkeypatch.setattr(etcd_anonymous, "TIMEOUT_S", 60)
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    Thread(target=answer_with_http_status, args=[listener, status], daemon=True).start()
    proxy = SimpleNamespace(urls=[f"http://127.0.0.1:{listener.getsockname()[1]}"], options={})
    assert ask(proxy) is (AnonymousWrite.REFUSED if status < 404 else AnonymousWrite.UNANSWERED)


@pytest.mark.parametrize("has_login", [False, True])
def test_directory_refuses_an_open_etcd_on_loopback(etcd, make_site, tmp_path, has_login):
    site = make_site(etcd.urls, *make_flags(etcd.create_login(tmp_path) if has_login else {}))
    expect_refusal(site)
    assert etcd.client("/pinfold").read_prefix_snapshot(b"") == {}


def test_directory_without_a_key_refuses_a_login_that_etcd_ignores(etcd, cli, tmp_path):
    login = make_flags(etcd.create_login(tmp_path))
    flags = f"--bind=127.0.0.1:{find_free_port()}", f"--etcd={etcd.urls[0]}", *login
    done = subprocess.run([PINFOLD, "directory", *flags], capture_output=True, check=False)
    assert (done.returncode, REFUSAL in done.stderr.decode()) == (2, True)


def test_consent_to_an_open_etcd_is_no_warning_without_keys():
    values = {"etcd.endpoints": "http://127.0.0.1:1", "etcd.allow_anonymous": "true"}
    assert EtcdGuard(load(values).settings, make_log("directory")).collect_counters() == {}


def test_silent_etcd_is_asked_again(make_site, tmp_path, stack):
    server = EtcdServer(tmp_path)
    site = make_site(server.urls)
    with ThreadPoolExecutor(1) as pool:
        (site.folder / "log").touch()
        start = pool.submit(expect_refusal, site)
        wait_until(lambda: "to check that it refuses" in site.read_log(), "the directory waits")
        stack.enter_context(server)
        start.result()


@needs_programs("openssl")
def test_every_member_is_asked_but_a_silent_one_delays_no_start(make_site, cli, tmp_path, stack):
    closed = stack.enter_context(make_etcd_with_tls(tmp_path / "a", requires_certificate=True))
    late = make_etcd_with_tls(tmp_path / "b", requires_certificate=False)
    site = make_site(closed.urls + late.urls, *make_flags(closed.options))
    directory = site.start("directory")
    assert "anonymous" not in cli(*site.config, "status").out

    stack.enter_context(late)

    wait_until(lambda: REFUSAL in cli(*site.config, "status").out, "the status warns")
    stop(directory)
    (site.folder / "log").unlink()
    expect_refusal(site)


def test_failover_on_an_etcd_that_was_opened_only_warns(etcd, make_site, cli, tmp_path):
    site = make_site(etcd.urls, *make_flags(etcd.enable_login(tmp_path)), directories=2)
    leader, _ = (site.start(*arguments) for arguments in site.directories)
    site.start("node", "--name=n1")
    cache = site.connect(timeout_ms=60_000)
    etcd.run_etcdctl("--user=root:r", "auth", "disable")

    stop(leader)

    cache.put_cache(make_key(0), [b"kv"])
    wait_until(lambda: REFUSAL in cli(*site.config, "status").out, "the status warns")
    assert REFUSAL in site.read_log()


def make_key(number):
    return pinfold.Key("chat", "m", "r", pinfold.Layout(), str(number), 1)


def test_etcd_gets_a_login_under_load(etcd, make_site, cli, tmp_path, stack):
    """Follow "Give a running etcd a login" in docs/operations/deployment.md."""
    site = make_site(etcd.urls, ON_OPEN_ETCD, directories=2)
    directories = [site.start(*arguments) for arguments in site.directories]
    site.start("node", "--name=n1")
    cache = site.connect()
    stored = []
    done = Event()

    def put_until_done():
        while not done.is_set():
            cache.put_cache(make_key(len(stored)), [b"kv"], keep_pin=not stored)
            stored.append(make_key(len(stored)))

    def await_puts():
        count = len(stored) + 20
        wait_until(lambda: load.done() or len(stored) > count, "puts succeed")
        assert not load.done(), load.exception()

    def restart_directories():
        for number, arguments in enumerate(site.directories):
            stop(directories[number])
            directories[number] = site.start(*arguments)
            await_puts()

    load = stack.enter_context(ThreadPoolExecutor(1)).submit(put_until_done)
    stack.callback(done.set)
    await_puts()
    cli("site", "site", *make_flags(etcd.create_login(tmp_path)))
    restart_directories()
    assert "etcd.allow_anonymous is on" in cli(*site.config, "status").out
    terms = site.read_log().count("term started")

    etcd.run_etcdctl("auth", "enable")

    await_puts()
    wait_until(lambda: "anonymous" not in cli(*site.config, "status").out, "the warning ends")
    assert site.read_log().count("term started") == terms
    cli("site", "site", "--set=etcd.allow_anonymous=false")
    restart_directories()
    done.set()
    load.result()
    assert cache.describe(stored[0]).holds
    assert bytes(cache.get_cache(stored[-1]).data[0]) == b"kv"


@pytest.fixture
def start_up(cli, stack):
    def start(*flags):
        sizes = "--nodes=1", "--dram=8MiB", "--ssd=0"
        command = [PINFOLD, "up", "--json", "--etcd=local", "--data=data", *sizes, *flags]
        up = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
        stack.callback(up.terminate)
        assert b"ready" in up.stdout.readline()
        return up

    return start


def read_http_response(port, context):
    """Return the start of what a port of etcd says about its version, or b"" if it hangs up."""
    try:
        with (
            socket.create_connection(("127.0.0.1", port)) as plain,
            context.wrap_socket(plain) if context else plain as sock,
        ):
            sock.sendall(b"GET /version HTTP/1.0\r\n\r\n")
            return sock.recv(12)
    except OSError:
        return b""


@pytest.mark.parametrize("flags", [(), ("--keys",)])
def test_etcd_of_up_needs_its_certificate_on_both_ports(start_up, cli, flags):
    start_up(*flags)
    anonymous, owner = (ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) for _ in range(2))
    for context in (anonymous, owner):
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    owner.load_cert_chain("data/etcd-tls/cert.pem", "data/etcd-tls/key.pem")
    ports = json.loads(Path("data/etcd-ports.json").read_text())["etcd1"]

    for port in ports:
        served = [b" 200" in read_http_response(port, each) for each in (None, anonymous, owner)]
        assert served == [False, False, True]
    plain = EtcdClient([f"http://127.0.0.1:{ports[0]}"], "/", retry_period_s=0)
    with closing(plain), pytest.raises(StoreError):
        plain.read_prefix_snapshot(b"")
    assert "anonymous" not in cli("--config=data/pinfold.toml", "status").out


@NEEDS_ROOT
def test_other_user_cannot_read_the_key_even_of_a_copied_folder(start_up):
    stop(start_up())
    key = Path("data/etcd-tls/key.pem")
    first = key.read_text()
    for path in (Path(), Path("data"), key.parent, key):
        path.chmod(0o755)
    with act_as(OTHER_USER):
        assert key.read_text() == first

    start_up()

    assert key.read_text() == first
    with act_as(OTHER_USER), pytest.raises(PermissionError):
        key.read_text()

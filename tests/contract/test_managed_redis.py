"""A Redis as managed services set theirs up: with tokens, certificates and blocked commands."""

from __future__ import annotations

import re
import ssl
import traceback
from contextlib import ExitStack, closing
from datetime import datetime
from unittest.mock import Mock

import pytest
import redis
import trustme
from celery import Celery
from kombu import Connection

from celery_singleton_lock.app.address import find_store
from celery_singleton_lock.errors import ConfigurationError, StoreError
from celery_singleton_lock.locking.keys import probe_key
from celery_singleton_lock.locking.stores import store_from_url
from celery_singleton_lock.locking.stores.base import Claim, Claimant, LockRequest, Mark
from celery_singleton_lock.locking.stores.rehearsal import rehearse
from celery_singleton_lock.locking.stores.terms import Terms
from ports import TO_BUS, ReservedPort
from redis_server import RedisServer
from support.pages import ROOT
from support.servers import LEAST_PRIVILEGES
from support.started.fault_proxy import FaultProxy
from support.tasks import token_provider
from support.tasks.token_provider import OPTION, accept_only
from support.waiting import wait_until

pytestmark = pytest.mark.by_version
OTHER_TOPOLOGY = pytest.mark.nightly(part="failovers")

KEY, PROBE = "singleton:{7}:1:report:" + "0" * 40, probe_key("singleton:")
REQUEST = LockRequest(KEY, "a", 60.0, Claimant("me", "celery@here", 11))
TOKEN = "s3cr3t-t0ken"
#: Each way in which the store uses a connection.
USES = {
    "script": lambda store: store.acquire(REQUEST),
    "pipeline": lambda store: store.renew_many([Claim(KEY, "a", 60.0)] * 2),
    "command": lambda store: list(store.statuses("singleton:")),
    "long wait": lambda store: store.await_call("singleton:calls:me", 0.01),
}
CLUSTER = ("--cluster-enabled", "yes")


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def new_store(stack):
    return lambda url: stack.enter_context(closing(store_from_url(url, "The test")))


@pytest.fixture
def fetch(monkeypatch):
    monkeypatch.setattr(token_provider, "fetch", Mock(return_value=("app", TOKEN)))
    return token_provider.fetch


@pytest.fixture(scope="module")
def server():
    with RedisServer("--repl-diskless-sync-delay", "0") as server:
        yield server


@pytest.fixture
def client(server):
    with server.client() as client:
        client.flushall()
        accept_only(TOKEN, client)
        yield client


@pytest.fixture
def proxy(server, client, stack):
    proxy = FaultProxy(server.port)
    stack.callback(proxy.stop)
    return proxy


@pytest.fixture
def long_waits(monkeypatch):
    """Even a short BLPOP takes the path of a long one."""
    path = "celery_singleton_lock.locking.stores.client.script_client.ANNOUNCED_WITHIN"
    monkeypatch.setattr(path, 0.0)


def without(*commands):
    return [word for command in commands for word in ("--rename-command", command, "")]


def error_of(use, *args):
    """The StoreError that a call raises. Neither it nor its traceback may show the token."""
    with pytest.raises(StoreError) as caught:
        use(*args)
    assert TOKEN not in "".join(traceback.format_exception(caught.value))
    return caught.value


@pytest.mark.parametrize(
    "kind", ["redis", *(pytest.param(k, marks=OTHER_TOPOLOGY) for k in ("sentinel", "cluster"))]
)
def test_each_new_connection_logs_in_with_a_new_token(request, kind, new_store, fetch):
    servers = request.getfixturevalue(f"{kind}_servers")
    store = new_store(servers.url.replace("//", "//old:password@") + OPTION)
    for token in ("first", "second"):
        fetch.return_value = "app", token
        for primary in servers.primaries:
            accept_only(token, primary)
        store.check(PROBE)

    for primary in servers.primaries:
        accept_only("third", primary)
    assert "a fresh token" in str(error_of(store.check, PROBE))


def new_tokens():
    return token_provider.Tokens()


@pytest.mark.parametrize("path", ["support.tasks.token_provider:Tokens", f"{__name__}.new_tokens"])
def test_a_provider_can_be_named_in_each_way_that_celery_accepts(
    server, client, new_store, fetch, path
):
    new_store(f"{server.url()}?credential_provider={path}").check(PROBE)

    assert "app" in {entry["user"] for entry in client.client_list()}


class NeedsRegion(token_provider.Tokens):
    def __init__(self, region): ...


@pytest.mark.parametrize(
    ("path", "said"),
    [
        ("token_provder.Tokens", "No module named 'token_provder'"),
        ("support.tasks.token_provider.Token", "has no attribute 'Token'"),
        (".Tokens", "Use the full path"),
        ("support.tasks.token_provider", "not a subclass of redis.CredentialProvider"),
        ("support.tasks.token_provider.Path", "not a subclass of redis.CredentialProvider"),
        (f"{__name__}.NeedsRegion", "needs arguments"),
    ],
)
@pytest.mark.parametrize("url", ["redis://a?", "redis+cluster://a?", "sentinel://a?master_name=m&"])
def test_a_wrong_credential_provider_is_a_configuration_error(new_store, url, path, said):
    with pytest.raises(ConfigurationError, match=f"^The test names .*credential_provider.*{said}"):
        new_store(f"{url}credential_provider={path}")


@pytest.mark.usefixtures("long_waits")
@pytest.mark.parametrize("use", USES.values(), ids=USES)
@pytest.mark.parametrize(
    "fault",
    [
        *(kind(TOKEN) for kind in (RuntimeError, ValueError, OSError, redis.ResponseError)),
        *(None, TOKEN, (), ("app", None), ("app", ""), ("app", TOKEN, 1), {"token": TOKEN}),
    ],
    ids=repr,
)
def test_a_provider_that_fails_is_an_outage_until_it_works_again(
    server, client, new_store, fetch, use, fault
):
    store = new_store(f"{server.url()}?{OPTION}")
    for _ in ("at the first connection", "when the server has closed one"):
        fetch.side_effect = lambda: Mock(side_effect=[fault])()
        accept_only(TOKEN, client)
        with pytest.raises(StoreError):
            use(store)  # a long wait only reports that its connection was closed
        error = error_of(use, store)
        assert "its credential_provider support.tasks.token_provider.Tokens" in str(error)
        assert not error.is_refused

        fetch.side_effect = None
        use(store)


@OTHER_TOPOLOGY
def test_the_check_finds_that_a_user_could_not_follow_a_moving_slot(
    cluster_servers, new_store, fetch
):
    for primary in cluster_servers.primaries:
        accept_only(TOKEN, primary)
        primary.execute_command("ACL", "SETUSER", "app", "-asking")

    assert "+asking" in str(error_of(new_store(cluster_servers.url + OPTION).check, PROBE))


@pytest.mark.skipif(not hasattr(Connection(), "credential_provider"), reason="needs a newer Celery")
@pytest.mark.parametrize("setting", ["broker_url", "result_backend"])
def test_a_failing_provider_in_celerys_own_url_is_an_outage_too(server, client, fetch, setting):
    app = Celery(set_as_current=False, changes={setting: f"{server.url()}?{OPTION}"})
    assert app.backend
    fetch.side_effect = RuntimeError(TOKEN)

    error = error_of(lambda: find_store(app).new_store().check(PROBE))

    assert "credential_provider" in str(error)


@pytest.mark.usefixtures("long_waits")
@pytest.mark.parametrize("use", USES.values(), ids=USES)
@pytest.mark.parametrize("refusal", ["NOAUTH Authentication required.", "WRONGPASS expired"])
def test_a_connection_whose_token_has_expired_is_replaced_transparently(
    proxy, new_store, fetch, use, refusal
):
    store = new_store(f"{proxy.url()}?{OPTION}")
    use(store)
    proxy.answer(refusal)
    fetch.side_effect = lambda: proxy.heal() or ("app", TOKEN)

    use(store)


def test_a_lost_lock_is_noticed_by_a_release_that_needed_a_new_token(proxy, new_store, fetch):
    store = new_store(f"{proxy.url()}?{OPTION}")
    store.check(PROBE)
    proxy.answer("NOAUTH Authentication required.")
    fetch.side_effect = lambda: proxy.heal() or ("app", TOKEN)

    assert not store.release(KEY, "a")


@pytest.mark.parametrize(
    "url",
    [
        f"redis://{{}}?{OPTION}",
        f"redis://{{}}?{OPTION}&protocol=3",
        f"redis+cluster://:{TOKEN}@{{}}",
        f"redis+sentinel://{{}}/name?sentinel_password={TOKEN}",
    ],
)
def test_the_error_from_a_server_without_auth_does_not_contain_the_secret(new_store, fetch, url):
    with RedisServer(*without("AUTH", "HELLO")) as server:
        store = new_store(url.format(f"127.0.0.1:{server.port}"))

        assert "unknown command" in str(error_of(store.check, PROBE))


def use_each_command(store):
    rehearse(store, "singleton:", ())
    list(store.statuses("singleton:"))


@pytest.mark.parametrize("command", re.findall(r"\+(?!hello)(\w+)", LEAST_PRIVILEGES))
@pytest.mark.parametrize(
    "is_removed", [False, pytest.param(True, marks=pytest.mark.nightly(part="slow"))]
)
def test_a_blocked_command_is_named_with_its_remedy(
    server, client, stack, new_store, fetch, command, is_removed
):
    if is_removed:
        server = stack.enter_context(RedisServer(*without(command)))
        accept_only(TOKEN, stack.enter_context(server.client()))
    else:
        client.script_flush()
        client.execute_command("ACL", "SETUSER", "app", f"-{command}")

    error = error_of(use_each_command, new_store(f"{server.url(1)}?{OPTION}"))

    assert error.is_refused
    name = rf"(\w+ or )*{command.upper()}\b"
    remedy = rf"support {name}.*Enable" if is_removed else rf"run {name}.*SETUSER .*\+{command}\b"
    assert re.search(remedy, str(error)), error


@pytest.mark.parametrize("may_wait", [False, True])
@pytest.mark.parametrize("owner", ["a", Terms(2).token("a")])
def test_a_refused_success_mark_is_one_warning_and_the_lock_is_released(
    server, client, new_store, fetch, caplog, owner, may_wait
):
    store, mark = new_store(f"{server.url()}?{OPTION}"), Mark(f"{KEY}:done", 60, is_needed=True)
    for _ in range(2):
        client.execute_command("ACL", "SETUSER", "app", "+set")
        store.acquire(REQUEST._replace(owner_token=owner))
        client.execute_command("ACL", "SETUSER", "app", "-set")

        assert store.release(KEY, owner, may_wait=may_wait, mark=mark)

    assert not client.exists(KEY, mark.key)
    (warning,) = (record.getMessage() for record in caplog.records if record.levelname == "WARNING")
    assert re.search("refused to SET .*:done: .*may run again", warning)


@pytest.mark.parametrize("command", ["eval", "script", "persist"])
def test_the_check_finds_a_blocked_command_that_is_rarely_needed(
    server, client, new_store, fetch, command
):
    with RedisServer("--replicaof", "127.0.0.1", str(server.port)):
        client.set("a", 1)
        wait_until(lambda: client.wait(1, 1000), "the replica is there")
        store = new_store(f"{server.url()}?confirm=1&{OPTION}")
        store.check(PROBE)  # Redis has all scripts after this
        client.execute_command("ACL", "SETUSER", "app", f"-{command}")

        assert f"is not allowed to run {command.upper()}" in str(error_of(store.check, PROBE))


@pytest.mark.parametrize(
    ("refusal", "said"),
    [
        ("ERR script tried accessing undeclared key, key: k", "allow-undeclared-keys"),
        ("NOPERM No permissions to access a key", "~singleton:*"),
        ("ERR unsupported command", "does not support EVALSHA"),
        ("OOM command not allowed when used memory > 'maxmemory'", None),
    ],
)
def test_each_redis_error_gets_the_matching_advice(proxy, new_store, refusal, said):
    proxy.answer(refusal)

    text = str(error_of(new_store(proxy.url()).acquire, REQUEST))

    assert said in text if said else text.endswith(refusal[4:])


def behind_tls(stack, certificate, *options):
    """Start a server with the user "app" and these options. Returns its ``host:port`` for TLS."""
    tls, own = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH), ReservedPort()
    stack.callback(own.release)
    certificate.configure_cert(tls)
    proxy = FaultProxy(own.number, tls)
    stack.callback(proxy.stop)
    announced = "--cluster-announce-port", str(proxy.port)
    announced += "--cluster-announce-bus-port", str(own.number + TO_BUS)
    server = stack.enter_context(RedisServer(*options, *announced, port=own.number))
    with server.client(protocol=2) as client:
        accept_only(TOKEN, client)
        if CLUSTER[0] in options:
            client.execute_command("CLUSTER", "ADDSLOTS", *range(16384))
            wait_until(lambda: client.cluster("INFO")["cluster_state"] == "ok", "it has all slots")
        client.execute_command("ACL", "SETUSER", "default", f">{TOKEN}")
    return f"127.0.0.1:{proxy.port}"


@pytest.fixture
def authority(server, tmp_path, monkeypatch):
    """One that this machine trusts, as it does those of the large providers."""
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    return authority


@OTHER_TOPOLOGY
@pytest.mark.parametrize(
    ("fault", "remedy"),
    [
        ("unknown authority", "ssl_cert_reqs=none"),
        ("other name", "ssl_check_hostname=false"),
        ("expired", "Renew"),
    ],
)
def test_a_certificate_error_suggests_a_remedy_that_works(
    stack, authority, new_store, fault, remedy
):
    certificate = (trustme.CA() if fault == "unknown authority" else authority).issue_cert(
        "other.test" if fault == "other name" else "127.0.0.1",
        not_after=datetime.fromisoformat("2020-01-01T00:00+00:00") if fault == "expired" else None,
    )
    url = f"rediss://:{TOKEN}@{behind_tls(stack, certificate)}"

    # Before redis-py 6, the name is only checked on request.
    assert remedy in str(error_of(new_store(f"{url}?ssl_check_hostname=true").check, PROBE))
    if "=" in remedy:
        new_store(f"{url}?{remedy}").check(PROBE)


@pytest.mark.parametrize(
    ("options", "confirm", "said"),
    [
        ((), "1", "too few replicas.*confirm=0"),
        ((), "all", "too few replicas.*confirm=0"),
        (without("WAIT"), "1", "does not support WAIT.*confirm=0"),
        (without("WAIT"), "all", "does not support WAIT.*confirm=0"),
        (without("ROLE"), "all", "does not support ROLE.*a number of replicas"),
    ],
)
def test_the_error_for_unconfirmed_locks_suggests_turning_confirmation_off(
    new_store, monkeypatch, options, confirm, said
):
    path = "celery_singleton_lock.locking.stores.client.connections.CONFIRMED_WITHIN"
    monkeypatch.setattr(path, 0.01)  # there is no replica to wait for
    with RedisServer(*options) as server:
        store = new_store(f"{server.url()}?confirm={confirm}")
        for use in (USES["script"], USES["pipeline"]):
            assert re.search(said, str(error_of(use, store)))


#: The options of a Redis that stands in for a provider. Without HELLO, a cluster hides its mode.
EMULATED = {
    "ElastiCache, with nodes": without("CONFIG"),
    "MemoryDB": [*CLUSTER, *without("CONFIG")],
    "Azure Managed Redis": [*CLUSTER, *without("CONFIG", "HELLO")],
    "Redis Cloud": [*CLUSTER, *without("CONFIG", "HELLO", "WAIT")],
    "Heroku": without("CONFIG"),
}


def emulated_addresses():
    """Provider → its address, for each row of the manual that says "emulated"."""
    page = (ROOT / "docs" / "operations" / "redis.md").read_text("utf-8")
    return dict(re.findall(r"^\| (.+?) \| `(.+?)` .*\| emulated \|$", page, re.MULTILINE))


def test_the_manual_and_the_tests_list_the_same_emulated_providers():
    assert emulated_addresses().keys() == EMULATED.keys()


@OTHER_TOPOLOGY
@pytest.mark.parametrize("provider", EMULATED)
def test_locks_work_with_the_address_that_the_manual_gives(
    stack, authority, new_store, fetch, provider
):
    signer, name = (
        (trustme.CA(), "other.test") if provider == "Heroku" else (authority, "127.0.0.1")
    )
    url = emulated_addresses()[provider]
    for placeholder, value in {
        "HOST:PORT": behind_tls(stack, signer.issue_cert(name), *EMULATED[provider]),
        "USER": "app",
        "PASSWORD": TOKEN,
        "CLASS": "support.tasks.token_provider.Tokens",
    }.items():
        url = url.replace(placeholder, value)
    store = new_store(url)

    store.check(PROBE)

    assert store.acquire(REQUEST).is_acquired
    assert [status.key for status in store.statuses("singleton:")] == [KEY]
    assert store.concerns() == []

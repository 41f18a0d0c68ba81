"""The stand-in behind ``memory://`` answers as a real Redis does, or says that it cannot."""

from __future__ import annotations

import json
from contextlib import closing

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from redis.exceptions import ResponseError

from celery_singleton_lock.locking.stores import store_from_url
from celery_singleton_lock.locking.stores.memory import MemoryStore
from celery_singleton_lock.locking.stores.redis.admin import as_pattern
from support.fake_clock import FakeClock
from support.raw_commands import all_keys, command, run_lua
from support.store_commands import IN_SCRIPTS

pytestmark = pytest.mark.quick
with_fixtures = settings(suppress_health_check=list(HealthCheck), deadline=None)
#: In ms. All expiries are whole hours, so that the time which a test takes does not show.
HOUR = 3_600_000


@pytest.fixture
def new_stores(redis_servers):
    """Makes an empty Redis and an empty stand-in."""
    with closing(store_from_url(redis_servers.url, "the test")) as real:

        def new_stores():
            redis_servers.empty()
            return real, MemoryStore()

        yield new_stores
    redis_servers.empty()


def outcome(ask, *args):
    try:
        return ask(*args)
    except ResponseError as error:
        return "WRONGTYPE" if "WRONGTYPE" in str(error) else "another error"


def play(store, line):
    """The answers to commands that are separated by semicolons."""
    answers = []
    for words in map(str.split, line.split(";")):
        answer = outcome(command, store, *words)
        is_ttl = words[0] == "PTTL" and answer > 0
        answers.append(round(answer / HOUR) if is_ttl else answer)
    return answers


FIVE = "ZADD z 1 a 2 b 2 c 3 d 4.5 e"
ALIKE = [
    f"SET k 1 PX {HOUR}; PTTL k; SET k 2 KEEPTTL; PTTL k; INCR k; PTTL k; SET k 3; PTTL k; GET k",
    f"SET k 1 NX PX {HOUR}; SET k 2 NX PX {2 * HOUR}; GET k; PTTL k",
    "SET k 1 PX 0; SET k 1 PX 1.5; SET k 1 PX soon; EXISTS k",
    f"PEXPIRE k {HOUR}; PTTL k; SET k 1; PEXPIRE k 1e9; PEXPIRE k 0; EXISTS k k",
    "INCR k; INCR k; SET k text; INCR k; GET k",
    "HSET h a 1 b 2; HSET h a 3 c 4; HSET h a 1 b; HMGET h a x c; HGET h b; HGET h x; HGET x a",
    "SET k 1; HSET h a 1; MGET k h x; GET h; HGET k a; ZADD h 1 a; LPUSH k a; SET h 1; GET h",
    "LPUSH l a; LPUSH l b; DEL l l x; EXISTS l",
    f"{FIVE}; ZADD z 9 a 5 f; ZADD z CH 9 a 0 b 6 g; ZRANGE z 0 -1 WITHSCORES; ZCARD z",
    f"{FIVE}; ZREM z b x d; ZSCORE z e; ZSCORE z b; ZREM z a c e; EXISTS z",
    f"{FIVE}; ZRANGE z -2 -1; ZRANGE z -9 1; ZRANGE z 3 9; ZRANGE z 3 2; ZRANGE z 0.5 2",
    f"{FIVE}; ZRANGE z 2 3 BYSCORE; ZRANGE z (2 +inf BYSCORE; ZRANGE z -inf (3 BYSCORE WITHSCORES",
    f"{FIVE}; ZRANGE z 0 9 BYSCORE LIMIT 1 2; ZRANGE z 0 9 BYSCORE LIMIT 4 9",
    f"{FIVE}; ZRANGE z 0 9 BYSCORE LIMIT 0 0; ZRANGE z +inf (1 BYSCORE REV LIMIT 1 2 WITHSCORES",
    "ZADD z 1799999999999999 a 1799999999999.5 b; ZRANGE z 0 -1 WITHSCORES",
]


@pytest.mark.parametrize("line", ALIKE)
def test_commands_are_answered_as_in_redis(new_stores, line):
    real, embedded = new_stores()

    assert play(embedded, line) == play(real, line)


def test_each_command_of_the_scripts_is_compared():
    compared = {part.split()[0] for line in ALIKE for part in line.split(";")}

    assert compared | {"TIME"} == IN_SCRIPTS


def words(*parts):
    return st.tuples(*(st.sampled_from(part.split("|")) for part in parts)).map(" ".join)


KEY, NAME, SCORE, INDEX = "j|k", "a|b|ab|B", "-1|0|2|2.5", "-9|-2|-1|0|1|9"
BOUND = "-inf|+inf|0|2|(0|(2"
COMMANDS = st.one_of(
    words("GET|PTTL|DEL|EXISTS|INCR|ZCARD|MGET", KEY),
    words("SET", KEY, "1|a", f"|KEEPTTL|PX {HOUR}|NX PX {2 * HOUR}"),
    words("PEXPIRE", KEY, f"0|{HOUR}"),
    words("HSET", KEY, NAME, "1|2", "|a 3"),
    words("HGET|HMGET|ZSCORE|ZREM|LPUSH", KEY, NAME),
    words("ZADD", KEY, "|CH", SCORE, NAME, SCORE, NAME),
    words("ZRANGE", KEY, INDEX, INDEX, "|WITHSCORES"),
    words("ZRANGE", KEY, BOUND, BOUND, "BYSCORE", "|REV", "|LIMIT 0 1|LIMIT 1 9", "|WITHSCORES"),
)


@with_fixtures
@given(st.lists(COMMANDS, min_size=20, max_size=40).map(";".join))
def test_so_is_any_sequence_of_them(new_stores, line):
    real, embedded = new_stores()

    assert play(embedded, line) == play(real, line)


@pytest.mark.parametrize(
    "source",
    [
        "return {1.9, -1.9, true, false, 'text', {}, {'inner'}, nil, 'after a nil'}",
        "return nil",
        "return redis.call('SET', 'k', 2 ^ 53)",
        "redis.call('SET', 'k', 2 ^ 53) return redis.call('GET', 'k')",
        "return redis.call('SET', 'k', nil)",
        "return redis.call('GET', false)",
        "redis.call('LPUSH', 'k', 1) return redis.pcall('GET', 'k')",
        "return type(redis.pcall('PEXPIRE', 'k', 'soon').err)",
        "return #redis.call('TIME')",
        "error('on purpose')",
        "error({1, 2})",
        "return {ok = ''}",
        "return cjson.encode({2 ^ 53, 0.5, {}, {a = true}, '/\\127\\0\\n'})",
    ],
)
def test_the_answer_of_a_script_is_converted_as_in_redis(new_stores, source):
    real, embedded = new_stores()

    assert outcome(run_lua, embedded, source) == outcome(run_lua, real, source)


RECODE = "return cjson.encode(cjson.decode(ARGV[1]))"
JSON = st.recursive(
    st.text() | st.booleans() | st.integers(-(2**53), 2**53) | st.floats(-1e20, 1e20),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
)


@with_fixtures
@given(JSON, st.booleans(), st.sampled_from([None, 1]))
def test_json_is_read_and_written_as_in_redis(new_stores, value, is_ascii, indent):
    text = json.dumps(value, ensure_ascii=is_ascii, indent=indent)
    real, embedded = (json.loads(run_lua(store, RECODE, text)) for store in new_stores())

    assert embedded == real


@pytest.mark.parametrize(
    "text",
    ["", "[1", "[1,]", "[1 2]", "[1}", '{"a" 1}', "{1:2}", "1 2", '"a', r'"\x"', r'"\ud800"'],
)
def test_broken_json_is_an_error_as_in_redis(new_stores, text):
    assert [outcome(run_lua, store, RECODE, text) for store in new_stores()] == [
        "another error"
    ] * 2


UNKNOWN = {
    "redis.call('SADD', 'k', 1)": "the command SADD",
    "redis.call('get', 'k')": "the command get",
    "redis.call('SET', 'k', 1, 'EX', 9)": "SET with EX 9",
    "redis.call('SET', 'k', 1, 'XX')": "SET with XX",
    "redis.call('SET', 'k', 1, 'PX', 9, 'GET')": "SET with PX 9 GET",
    "redis.call('PEXPIRE', 'k', 9, 'GT')": "PEXPIRE with 3 arguments",
    "redis.call('LPUSH', 'k', 1, 2)": "LPUSH with 3 arguments",
    "redis.call('ZADD', 'k', 'XX', 1, 'a')": "option XX",
    "redis.call('ZADD', 'k', 'CH', 'GT', 1, 'a')": "option GT",
    "redis.call('ZRANGE', 'k', 0, -1, 'REV')": "ZRANGE with REV",
    "redis.call('ZRANGE', 'k', '-', '+', 'BYLEX')": "ZRANGE with BYLEX",
    "redis.call('ZRANGE', 'k', 0, 9, 'BYSCORE', 'LIMIT', 0, -1)": "LIMIT 0 -1",
    "redis.pcall('SADD', 'k', 1)": "the command SADD",
    "pcall(redis.call, 'SADD', 'k', 1)": "the command SADD",
    "cjson.decode('[null]')": "null in JSON",
    "cjson.encode({1, nil, 3})": "nil in JSON",
    "cjson.encode({1, a = 2})": "nil in JSON",
    "cjson.encode({[2] = 1})": "nil in JSON",
    "cjson.encode(math.huge)": "inf in JSON",
    "local null = cjson.null": "cjson.null",
    "redis.sha1hex('a')": "redis.sha1hex",
    "cmsgpack.pack(1)": "the global cmsgpack",
    "os.time()": "the global os",
    "local found = misspelt": "the global misspelt",
    "KEYS = nil": "the global KEYS",
    "redis.call = nil": "redis.call",
    "string.mine = 1": "string.mine",
    "math.random()": "math.random",
    "return {double = 1.5}": "a reply with .*double",
    "redis.call('PEXPIRE', 'k', 2 ^ 53)": "an integer as long as",
    "forgotten_local = 1": "the global forgotten_local",
}


@pytest.mark.parametrize("source", UNKNOWN)
def test_what_it_does_not_know_is_an_error_even_if_the_script_catches_it(source):
    store = MemoryStore()

    with pytest.raises(NotImplementedError, match=f"memory:// does not know .*{UNKNOWN[source]}"):
        run_lua(store, source)

    assert (all_keys(store), run_lua(store, "return 1")) == ([], 1)


def test_so_is_a_command_outside_a_script():
    with pytest.raises(NotImplementedError, match="INFO"):
        MemoryStore().endpoint.route.command("INFO", "memory")


@pytest.mark.parametrize(
    "prefix", ["a", "a*", "a?", "[a]", "[^a]", "a\\", "a]", "a-c", "!a", "ä\n"]
)
def test_a_key_prefix_is_no_pattern_as_in_redis(new_stores, prefix):
    for store in new_stores():
        for key in (f"{prefix}:1", f"{prefix}:2", "ab:1", "b:1", "A:1"):
            command(store, "SET", key, 1)
        pattern = f"{as_pattern(prefix)}:[1l]*"

        answer = store.endpoint.route.command("SCAN", "0", "MATCH", pattern, "COUNT", 100)

        assert list(answer) == ["0", [f"{prefix}:1"]]


def test_expired_keys_are_deleted_although_nobody_asks_for_them():
    store = MemoryStore(clock := FakeClock())
    for number in range(5000):
        command(store, "SET", number, 1, "PX", 1000)
        clock.advance(1.0)

    assert len(list(store.redis._db["values"])) <= 1002

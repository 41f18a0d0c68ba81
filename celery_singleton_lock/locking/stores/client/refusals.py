"""Names the command that a server has blocked, and says what to do about it.

Managed services remove commands, and an ACL can forbid them. For a command inside a script, most
servers name only the line of the script.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from ..scripts import Script

#: How to do without replicas. An address of Celery cannot have this option, so both are named.
WITHOUT_CONFIRMATION = (
    "add ?confirm=0 to singleton_store_url, or set singleton_store_confirm to 0. A failover may "
    "then lose locks that are held"
)
#: A command that locks can do without → how.
_WITHOUT = {
    "WAIT": WITHOUT_CONFIRMATION,
    "ROLE": "set confirm to a number of replicas instead of all",
    "SELECT": "use database 0",
    "HELLO": "add ?protocol=2 to the URL",
}

_BY_ACL = re.compile(r"no permissions to run|can't run this command", re.IGNORECASE)
_BY_SERVER = re.compile(
    r"(unknown|unsupported) (\w+ |sub)?command"
    # "not allowed when" is about a full memory.
    r"|command (\S+ )?(is )?(not (allowed(?! when)|available|supported)|disabled)",
    re.IGNORECASE,
)
_QUOTED = re.compile(r"['`]([\w|]+)['`]")
_LINE = re.compile(r"user_script: ?(\d+)")
_CALL = re.compile(r'redis\.p?call\(\s*"(\w+)')
#: A call whose error a script catches and returns. Such an error has no line number.
_CAUGHT = re.compile(r'= redis\.pcall\(\s*"(\w+)')


def hide_arguments(error: BaseException | None) -> None:
    """Cut off the arguments that Redis quotes for an unknown command, also in earlier errors.

    Those of AUTH and HELLO are the password or the token.
    """
    while error is not None:
        text, found, _ = str(error).partition(", with args beginning with")
        if found:
            error.args = (text,)
        error = error.__context__


def advice_on_refusal(error: BaseException, scripts: Iterable[Script]) -> str:
    """Advice to append to the text of a server's error; empty if there is none.

    ``scripts`` are all that were sent. :func:`.commands.exchange` notes which one has failed.
    """
    text = str(error)
    question = getattr(error, "question", ())[:2]  # the command, and which script
    if "undeclared key" in text:
        return (
            ". The lock scripts use keys that they cannot declare in advance. Start Dragonfly "
            "with --default_lua_flags=allow-undeclared-keys, or store the locks in another Redis"
        )
    if re.search(r"(permissions to|can't) access .{0,200}key", text):
        return (
            ". The Redis user needs access to all keys that start with the lock prefix. For the "
            "default prefix, run ACL SETUSER USER ~singleton:*"
        )
    is_by_acl = _BY_ACL.search(text)
    commands = _commands(text, question, scripts) if is_by_acl or _BY_SERVER.search(text) else []
    if not commands:
        return ""
    name = " or ".join(commands).replace("|", " ")
    otherwise = _WITHOUT.get(name, "store the locks in another Redis")
    if is_by_acl:
        rights = " ".join(f"+{command.lower()}" for command in commands)
        return (
            f". The Redis user is not allowed to run {name}. Run ACL SETUSER USER {rights}, or "
            f"{otherwise}"
        )
    return f". The server does not support {name}. Enable that command, or {otherwise}"


def _commands(text: str, question: Sequence[str], scripts: Iterable[Script]) -> list[str]:
    """The command that the error ``text`` is about; several if one line of a script has several."""
    if quoted := _QUOTED.search(text):
        return [quoted[1].upper()]
    sent = (
        script.source for script in scripts if script.sha in question or script.source in question
    )
    source = next(sent, "")
    if not source or "script" not in text:
        return list(question[:1])
    if not (line := _LINE.search(text)):
        return _CAUGHT.findall(source)
    before = int(line[1]) - 1
    calls = (
        match for match in _CALL.finditer(source) if source.count("\n", 0, match.start()) == before
    )
    return list(dict.fromkeys(call[1] for call in calls))

"""A credential provider as for IAM or Entra ID, whose token service is a file."""

from __future__ import annotations

import os
from pathlib import Path

import redis

#: Names the file with the current token. While there is no such file, the service is down.
VARIABLE = "SINGLETON_TEST_TOKEN_FILE"
OPTION = "credential_provider=support.tasks.token_provider.Tokens"


def fetch():
    return "app", Path(os.environ[VARIABLE]).read_text("utf-8")


class Tokens(redis.CredentialProvider):
    def __init__(self):
        fetch()  # some providers get their first token here

    def get_credentials(self):
        return fetch()


def accept_only(token, client):
    """Have a server accept only this token from the user "app", and close their connections."""
    client.execute_command("ACL", "SETUSER", "app", "reset", "on", "~*", "+@all", f">{token}")
    client.execute_command("CLIENT", "KILL", "USER", "app")

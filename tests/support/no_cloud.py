"""An environment in which neither a test nor a process that it starts can reach a cloud.

Whoever runs the tests may be logged in to AWS, or on a machine with a metadata service. A test that
forgets its endpoint must not create queues in their account.
"""

from __future__ import annotations

import os
from collections.abc import Mapping

#: Variables with these prefixes hold credentials, or say where to get them.
_OF_CLOUDS = ("AWS_", "AZURE_", "BOTO_", "CLOUDSDK_", "GCE_", "GOOGLE_")


def without_cloud(environment: Mapping[str, str], closed: str) -> dict[str, str]:
    """The same environment, with dummy credentials and no way out for HTTP clients.

    Args:
        environment: That of whoever runs the tests.
        closed: A loopback address and a port on which nothing listens.
    """
    kept = {
        name: value
        for name, value in environment.items()
        if not name.startswith(_OF_CLOUDS) and not name.lower().endswith("_proxy")
    }
    # A URL in a test wins over AWS_ENDPOINT_URL, but boto3, curl and gRPC still use the proxy.
    proxies = {
        "http_proxy": f"http://{closed}",
        "https_proxy": f"http://{closed}",
        "no_proxy": "127.0.0.1,localhost",
    }
    return {
        **kept,
        **proxies,
        "AWS_ACCESS_KEY_ID": "fake",
        "AWS_SECRET_ACCESS_KEY": "fake",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "BOTO_CONFIG": os.devnull,
        "AWS_ENDPOINT_URL": f"http://{closed}",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_EC2_METADATA_SERVICE_ENDPOINT": f"http://{closed}",
        "GOOGLE_APPLICATION_CREDENTIALS": os.devnull,
        "GCE_METADATA_HOST": closed,
        "GCE_METADATA_IP": closed,
    }

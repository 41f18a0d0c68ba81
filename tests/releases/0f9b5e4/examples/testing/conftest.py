"""Runs all tasks eagerly, with their locks in memory. Run ``pytest`` in this folder.

If your tasks import Django models, also use pytest-django, or call ``django.setup()`` here.
"""

import pytest
import shop  # noqa: F401 - the module with your app


@pytest.fixture(autouse=True)
def eager_tasks(singleton_eager): ...

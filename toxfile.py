"""tox imports this before it installs anything, which on Windows would end in a failed build."""

import sys

if sys.platform == "win32":
    sys.exit("The demo and the tests need Linux or macOS. On Windows, run them in WSL.")

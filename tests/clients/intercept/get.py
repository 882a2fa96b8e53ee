"""Fetches a URL using only the proxy and trust settings from the environment."""

import sys
import urllib.request

with urllib.request.urlopen(sys.argv[1], timeout=20) as response:
    print(response.read().decode())

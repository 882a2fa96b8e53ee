"""Fetches a URL using only the proxy and trust settings from the environment."""

import sys

import requests

response = requests.get(sys.argv[1], timeout=20)
response.raise_for_status()
print(response.text)

"""Fetches a URL over HTTP/2 using only the proxy and trust settings from the environment."""

import sys

import httpx

with httpx.Client(http2=True, timeout=20) as client:
    response = client.get(sys.argv[1])
    response.raise_for_status()
    assert response.http_version == "HTTP/2", response.http_version
    print(response.text)

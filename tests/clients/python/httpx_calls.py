"""Runs httpx calls configured by the environment and prints one JSON line per call."""

import asyncio
import json
import sys

import httpx

TIMEOUT = 60


def main():
    with httpx.Client(timeout=TIMEOUT, follow_redirects=True) as client:
        for call in json.loads(sys.argv[1]):
            print(json.dumps(outcome(client, call)), flush=True)


def outcome(client, call):
    try:
        return {"status": run(client, **call)}
    except httpx.HTTPError as error:
        return {"error": str(error)}


def run(client, action, url, proxy=None):
    if proxy is not None:
        return httpx.get(url, proxies=proxy, timeout=TIMEOUT).status_code
    if action == "post":
        return client.post(url, content=chunks()).status_code
    if action == "concurrent":
        return asyncio.run(get_concurrently(url))
    return client.get(url).status_code


async def get_concurrently(url):
    async with httpx.AsyncClient(timeout=TIMEOUT) as client:
        responses = await asyncio.gather(*(client.get(url) for _ in range(20)))
        return [response.status_code for response in responses]


def chunks():
    """Yields a body of unknown length, which forces chunked encoding."""
    for _ in range(25):
        yield bytes(40_000)


main()

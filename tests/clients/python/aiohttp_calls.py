"""Runs aiohttp calls configured by the environment and prints one JSON line per call."""

import asyncio
import json
import sys

import aiohttp

TIMEOUT = aiohttp.ClientTimeout(total=60)


async def main():
    async with aiohttp.ClientSession(timeout=TIMEOUT, trust_env=True) as session:
        for call in json.loads(sys.argv[1]):
            print(json.dumps(await outcome(session, call)), flush=True)


async def outcome(session, call):
    try:
        return {"status": await run(session, **call)}
    except (aiohttp.ClientHttpProxyError, aiohttp.WSServerHandshakeError) as error:
        return {"error": str(error.status)}
    except aiohttp.ClientError as error:
        return {"error": str(error)}


async def run(session, action, url, proxy=None):
    if action == "ignore_env":
        # aiohttp ignores the environment unless trust_env is set.
        async with aiohttp.ClientSession(timeout=TIMEOUT) as default_session:
            return await get(default_session, url)
    if action == "post":
        async with session.post(url, data=chunks()) as response:
            return response.status
    if action == "concurrent":
        return await asyncio.gather(*(get(session, url) for _ in range(20)))
    if action == "websocket":
        return await websocket_echo(session, url)
    return await get(session, url, proxy=proxy)


async def get(session, url, **options):
    async with session.get(url, **options) as response:
        await response.read()
        return response.status


async def websocket_echo(session, url):
    """Reads the server's greeting, then sends a message and reads its echo."""
    async with session.ws_connect(url) as socket:
        first = await socket.receive_str()
        await socket.send_str("hello")
        return [first, await socket.receive_str()]


async def chunks():
    """Yields a body of unknown length, which forces chunked encoding."""
    for _ in range(25):
        yield bytes(40_000)


asyncio.run(main())

"""Fetches a URL using only the proxy and trust settings from the environment."""

import asyncio
import sys

import aiohttp


async def main(url):
    async with aiohttp.ClientSession(trust_env=True, raise_for_status=True) as session:
        async with session.get(url, timeout=aiohttp.ClientTimeout(total=20)) as response:
            print(await response.text())


asyncio.run(main(sys.argv[1]))

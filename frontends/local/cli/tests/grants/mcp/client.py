"""Prints one line for a session with each URL, in an old and in the newest revision of MCP. usage: client.py URL..."""

import asyncio
import json
import sys

from mcp import Client, MCPError


async def attempt(request):
    try:
        return str(await request)
    except MCPError as error:
        return f"error {error.code}: {error}"


async def session(url, mode):
    async with Client(url, mode=mode) as client:
        return {
            "version": client.protocol_version,
            "tools": len((await client.list_tools()).tools),
            "delete": await attempt(client.call_tool("delete")),
            "file": await attempt(client.read_resource("test://file")),
            "read": await attempt(client.call_tool("read")),
        }


for url in sys.argv[1:]:
    for mode in ["legacy", "auto"]:
        print(json.dumps(asyncio.run(session(url, mode))))

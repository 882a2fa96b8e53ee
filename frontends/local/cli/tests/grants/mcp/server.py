"""An MCP server on the Python SDK. usage: server.py PORT [CERT KEY]"""

import sys

import uvicorn
from mcp.server.mcpserver import MCPServer

server = MCPServer("test", log_level="ERROR")
server.tool(name="read")(lambda: "ran read")
server.tool(name="delete")(lambda: "ran delete")
server.resource("test://file", name="file")(lambda: "ran file")

app = server.streamable_http_app(host="0.0.0.0")
tls = dict(zip(["ssl_certfile", "ssl_keyfile"], sys.argv[2:]))
uvicorn.run(app, host="0.0.0.0", port=int(sys.argv[1]), log_level="error", **tls)

"""An MCP server of the official SDK, with sessions over streamable HTTP."""

import sys
import uuid

import uvicorn
from mcp.server.mcpserver import MCPServer

REPLICA = uuid.uuid4().hex
server = MCPServer("tools")


@server.tool()
def replica() -> str:
    """Names the process that answers."""
    return REPLICA


# As in a container. For the default address, the SDK accepts no host name but `localhost`.
uvicorn.run(server.streamable_http_app(host="0.0.0.0"), host=sys.argv[2], port=int(sys.argv[1]))

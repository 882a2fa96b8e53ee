// An MCP server on the TypeScript SDK, which serves every path. usage: server.cjs PORT
const {createServer} = require('node:http');
const {toNodeHandler} = require('@modelcontextprotocol/node');
const {McpServer, createMcpHandler} = require('@modelcontextprotocol/server');

function build() {
  const server = new McpServer({name: 'test', version: '1'});
  for (const name of ['read', 'delete']) {
    server.registerTool(name, {}, () => ({content: [{type: 'text', text: `ran ${name}`}]}));
  }
  server.registerResource('file', 'test://file', {}, uri => ({contents: [{uri: uri.href, text: 'ran file'}]}));
  return server;
}

createServer(toNodeHandler(createMcpHandler(build))).listen(process.argv[2], '0.0.0.0', () => console.log('ready'));

// The equivalent of client.py for versions 1 and 2 of the TypeScript SDK.
const v1 = {
  ...require('@modelcontextprotocol/sdk/client/index.js'),
  ...require('@modelcontextprotocol/sdk/client/streamableHttp.js'),
};
const v2 = require('@modelcontextprotocol/client');

const attempt = request => request.then(JSON.stringify, error => `error ${error.code}: ${error.message}`);

async function session(url, sdk) {
  const client = new sdk.Client({name: 'test', version: '1'}, {versionNegotiation: {mode: 'auto'}});
  const transport = new sdk.StreamableHTTPClientTransport(new URL(url));
  await client.connect(transport);

  console.log(JSON.stringify({
    version: transport.protocolVersion,
    tools: (await client.listTools()).tools.length,
    delete: await attempt(client.callTool({name: 'delete'})),
    file: await attempt(client.readResource({uri: 'test://file'})),
    read: await attempt(client.callTool({name: 'read'})),
  }));

  await transport.terminateSession();
  await client.close();
}

async function main() {
  for (const url of process.argv.slice(2)) {
    await session(url, v1);
    await session(url, v2);
  }
}

main();

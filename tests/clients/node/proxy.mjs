// Sends requests through a proxy in the same way as Node proxy agents. Prints one JSON line per
// call.
import fs from "node:fs";
import http from "node:http";
import https from "node:https";
import { parseArgs } from "node:util";

const text = { type: "string" };
const { values: args } = parseArgs({ options: { url: text, secure: text, proxy: text, ca: text } });
const [host, port] = args.proxy.split(":");
const agent = new http.Agent({ keepAlive: true });
const headers = { "User-Agent": "node-test" };

function status(request) {
  return new Promise((resolve, reject) => {
    request.on("error", reject);
    request.on("response", (response) => {
      response.resume();
      response.on("end", () => resolve(response.statusCode));
    });
    request.end();
  });
}

function plain(path) {
  const url = new URL(path, args.url);
  return status(http.request({ host, port, agent, path: url.href, headers: { ...headers, Host: url.host } }));
}

function secure(path) {
  const url = new URL(path, args.secure);
  return new Promise((resolve, reject) => {
    // By default, Node puts the proxy's address in the Host header.
    const connect = http.request({ host, port, method: "CONNECT", path: url.host });
    connect.on("error", reject);
    connect.on("connect", (response, socket) => {
      if (response.statusCode !== 200) return resolve(response.statusCode);
      const options = { socket, agent: false, ca: fs.readFileSync(args.ca), servername: url.hostname, headers };
      const request = https.request(url, options);
      status(request).then((code) => (socket.destroy(), resolve(code)), reject);
    });
    connect.end();
  });
}

async function call(name, run, path) {
  console.log(JSON.stringify({ call: name, status: await run(path) }));
}

await call("get", plain, "/files/hello");
await call("secure", secure, "/files/hello");
await call("denied", plain, "/secret");
await call("again", plain, "/files/hello");
agent.destroy();

// Test client using Node's http, https and http2 modules. Prints one JSON line per call.

import { readFileSync } from "node:fs";
import http from "node:http";
import http2 from "node:http2";
import https from "node:https";
import net from "node:net";
import tls from "node:tls";
import { parseArgs } from "node:util";

const option = { type: "string", default: "" };
const { values: args } = parseArgs({
  options: { url: option, connect: option, ca: option, cert: option, key: option, protocol: option },
});
const base = new URL(args.url);
const secure = base.protocol === "https:";
const body = Buffer.from(Uint8Array.from({ length: 1 << 20 }, (_, i) => i % 251));

const credentials = secure ? { ca: readFileSync(args.ca), servername: base.hostname } : {};
if (args.cert) {
  credentials.cert = readFileSync(args.cert);
  credentials.key = readFileSync(args.key);
}

/** Returns an HTTP/1.1 client with a keep-alive agent. */
function http1() {
  const module = secure ? https : http;
  const agent = new module.Agent({ keepAlive: true, maxSockets: 1 });
  const concurrentAgent = new module.Agent({ keepAlive: true });
  const send = (method, path, headers, payload, agentToUse = agent) =>
    new Promise((resolve, reject) => {
      const request = module.request({
        host: args.connect,
        port: base.port,
        method,
        path,
        agent: agentToUse,
        headers: { host: base.host, ...headers },
        ...credentials,
      });
      const result = { continued: false };
      request.on("error", reject);
      request.on("response", (response) => {
        const parts = [];
        response.on("error", reject);
        response.on("data", (part) => parts.push(part));
        response.on("end", () => {
          Object.assign(result, {
            status: response.statusCode,
            protocol: `HTTP/${response.httpVersion}`,
            headers: response.headers,
            body: Buffer.concat(parts),
            trailers: response.trailers,
          });
          resolve(result);
        });
      });
      sendBody(request, headers, payload, result);
    });
  const close = () => [agent, concurrentAgent].forEach((each) => each.destroy());
  return { send, sendConcurrent: (method, path) => send(method, path, {}, undefined, concurrentAgent), close };
}

/** Returns an HTTP/2 client with a single session. */
function http2session() {
  const dial = () =>
    secure
      ? tls.connect({ host: args.connect, port: base.port, ALPNProtocols: ["h2"], ...credentials })
      : net.connect({ host: args.connect, port: base.port });
  const session = http2.connect(args.url, { createConnection: dial });
  const sessionError = new Promise((_, reject) => session.on("error", reject));
  const send = (method, path, headers, payload) =>
    Promise.race([
      sessionError,
      new Promise((resolve, reject) => {
        const request = session.request(
          { ":method": method, ":path": path, ...headers },
          { endStream: payload === undefined },
        );
        const result = { continued: false, protocol: "HTTP/2.0", trailers: {} };
        const parts = [];
        request.on("error", reject);
        request.on("response", (fields) => Object.assign(result, { status: fields[":status"], headers: fields }));
        request.on("trailers", (fields) => Object.assign(result, { trailers: fields }));
        request.on("data", (part) => parts.push(part));
        request.on("end", () => resolve(Object.assign(result, { body: Buffer.concat(parts) })));
        sendBody(request, headers, payload, result);
      }),
    ]);
  return { send, sendConcurrent: (method, path) => send(method, path, {}), close: () => session.close() };
}

/** Sends the body, after 100 Continue if the request has an Expect header. */
function sendBody(request, headers, payload, result) {
  if (payload === undefined) {
    request.end();
  } else if (headers.expect) {
    request.on("continue", () => {
      result.continued = true;
      request.end(payload);
    });
  } else {
    // Write in two parts, so that Node cannot compute a Content-Length.
    request.write(payload.subarray(0, 1000));
    request.end(payload.subarray(1000));
  }
}

async function call(name, run) {
  let fields;
  try {
    fields = await run();
  } catch (error) {
    fields = { error: String(error) };
  }
  console.log(JSON.stringify({ call: name, ...fields }));
}

function responseFields(result) {
  const problem = result.status === 403 ? JSON.parse(result.body).status : 0;
  return {
    status: result.status,
    protocol: result.protocol,
    length: result.body.length,
    content_length: result.headers["content-length"] ?? "",
    type: result.headers["content-type"] ?? "",
    decision_id: result.headers["x-nova-decision-id"] ?? "",
    problem_status: problem,
  };
}

async function echo(client, headers) {
  const result = await client.send("POST", "/v1/orders/echo", { te: "trailers", ...headers }, body);
  const fields = { same: result.body.equals(body), trailer: result.trailers["x-length"] ?? "", continued: result.continued };
  return { ...responseFields(result), ...fields };
}

const client = args.protocol === "h2" ? http2session() : http1();
const plain = (method, path) => async () => responseFields(await client.send(method, path, {}));
await call("get", async () => {
  const result = await client.send("GET", "/v1/orders/42?color=blue&color=%20red", {});
  return { ...responseFields(result), body: result.body.toString() };
});
await call("echo", () => echo(client, {}));
await call("expect", () => echo(client, { expect: "100-continue" }));
await call("head", plain("HEAD", "/v1/orders/42"));
await call("none", plain("GET", "/v1/orders/none"));
await call("denied", plain("DELETE", "/v1/orders/42"));
await call("reuse", async () => {
  const statuses = [];
  for (let i = 0; i < 20; i += 1) statuses.push((await client.send("GET", `/v1/orders/${i}`, {})).status);
  return { statuses };
});
// The app responds only after it has received all of these requests.
await call("together", async () => {
  const pending = Array.from({ length: 8 }, () => client.sendConcurrent("GET", "/v1/orders/together"));
  return { statuses: (await Promise.all(pending)).map((result) => result.status) };
});
await call("denied_upload", async () => responseFields(await client.send("POST", "/v2/upload", {}, body)));
client.close();

// Runs a tests/interop task file with Node's http, tls and http2 modules or with fetch.
// Prints one JSON line per call.

import { createHash } from "node:crypto";
import dns from "node:dns";
import { readFileSync } from "node:fs";
import http from "node:http";
import http2 from "node:http2";
import net from "node:net";
import tls from "node:tls";
import { parseArgs } from "node:util";

const USER_AGENT = "node-test";

const { values } = parseArgs({ options: { task: { type: "string" }, fetch: { type: "boolean" } } });
const task = JSON.parse(readFileSync(values.task, "utf8"));
const base = new URL(task.base);
const secure = base.protocol === "https:";
const credentials = { servername: base.hostname };
if (task.ca) credentials.ca = readFileSync(task.ca);
if (task.cert) Object.assign(credentials, { cert: readFileSync(task.cert), key: readFileSync(task.key) });

// Node reads NODE_EXTRA_CA_CERTS itself, but older versions ignore the proxy variables.
if (task.from_env) task.proxy = process.env.HTTPS_PROXY;
const inTunnel = task.proxy && (secure || task.tunnel);

/** Connects to the server, or to the proxy if requests are sent in absolute form. */
function dial(protocols) {
  const wrap = (socket) =>
    secure ? tls.connect({ socket, ALPNProtocols: protocols, ...credentials }) : socket;
  if (!task.proxy) return Promise.resolve(wrap(net.connect({ host: task.connect, port: base.port, noDelay: true })));
  const proxy = new URL(task.proxy);
  if (!inTunnel) return Promise.resolve(net.connect({ host: proxy.hostname, port: proxy.port, noDelay: true }));
  return new Promise((resolve, reject) => {
    const connect = http.request({ host: proxy.hostname, port: proxy.port, method: "CONNECT", path: base.host });
    connect.on("connect", (response, socket) =>
      response.statusCode === 200 ? resolve(wrap(socket)) : reject(new Error(`CONNECT: ${response.statusCode}`)),
    );
    connect.on("error", reject).end();
  });
}

const pairs = (raw) => raw.flatMap((name, i) => (i % 2 ? [] : [[name, raw[i + 1]]]));

/** Returns the length, digest and JSON text of a body. */
function summarizeBody(parts, fields) {
  const body = Buffer.concat(parts);
  const isJson = fields.some(([name, value]) => name.toLowerCase() === "content-type" && value.endsWith("json"));
  const sum = createHash("sha256").update(body).digest("hex");
  return { length: body.length, sum, text: isJson ? body.toString() : undefined };
}

/** Sends the body and ends the request, after 100 Continue if the call expects it. */
function sendBody(request, call, payload) {
  if (call.expect) {
    request.on("continue", () => request.end(payload));
    return;
  }
  // Write in two parts, so that Node cannot compute a Content-Length.
  request.write(payload.subarray(0, 1));
  request.end(payload.subarray(1));
}

function http1() {
  class DialingAgent extends http.Agent {
    createConnection(_, done) {
      // By default, Node does not use ALPN.
      dial(task.from_env ? undefined : ["http/1.1"]).then((socket) => done(null, socket), done);
    }
  }
  const agent = new DialingAgent({ keepAlive: true });
  const send = (call) =>
    new Promise((resolve, reject) => {
      const path = task.proxy && !inTunnel ? `${task.base}${call.target}` : call.target;
      const headers = { Host: base.host, "User-Agent": USER_AGENT };
      if (call.expect) headers.Expect = "100-continue";
      for (const [name, value] of call.fields) headers[name] = value;
      const payload = call.body ? readFileSync(call.body) : undefined;
      if (payload && call.sized) headers["Content-Length"] = payload.length;
      const early = [];
      const request = http.request({ agent, method: call.method, path, headers });
      request.on("error", reject);
      request.on("information", (info) => early.push(info.statusCode));
      request.on("response", (response) => {
        const parts = [];
        response.on("error", reject);
        response.on("data", (part) => parts.push(part));
        response.on("end", () => {
          const fields = pairs(response.rawHeaders);
          const version = Number(response.httpVersion);
          const head = { version, status: response.statusCode, reason: response.statusMessage, early, fields };
          resolve({ ...head, trailers: pairs(response.rawTrailers), ...summarizeBody(parts, fields) });
        });
      });
      if (payload) sendBody(request, call, payload);
      else request.end();
    });
  return { send, close: () => agent.destroy() };
}

async function http2session() {
  const socket = await dial(["h2"]);
  const session = http2.connect(task.base, { createConnection: () => socket });
  const sessionError = new Promise((_, reject) => session.on("error", reject));
  sessionError.catch(() => {});
  const sendRequest = (call) =>
    new Promise((resolve, reject) => {
      const head = { ":method": call.method, ":path": call.target, "user-agent": USER_AGENT };
      if (call.expect) head.expect = "100-continue";
      for (const [name, value] of call.fields) head[name.toLowerCase()] = value;
      const payload = call.body ? readFileSync(call.body) : undefined;
      if (payload && call.sized) head["content-length"] = payload.length;
      const request = session.request(head, { endStream: !payload });
      const result = { version: 2, early: [], trailers: [] };
      const parts = [];
      const list = (raw) => pairs(raw).filter(([name]) => !name.startsWith(":"));
      request.on("error", reject);
      request.on("headers", (fields) => result.early.push(fields[":status"]));
      request.on("response", (fields, _, raw) => Object.assign(result, { status: fields[":status"], fields: list(raw) }));
      request.on("trailers", (_, __, raw) => Object.assign(result, { trailers: list(raw) }));
      request.on("data", (part) => parts.push(part));
      request.on("close", () => {
        if (result.status && request.rstCode === 0) resolve({ ...result, ...summarizeBody(parts, result.fields) });
        else reject(new Error(`reset with ${request.rstCode}`));
      });
      if (payload) sendBody(request, call, payload);
    });
  return { send: (call) => Promise.race([sessionError, sendRequest(call)]), close: () => session.close() };
}

/** fetch uses the system resolver, and reads its CA from NODE_EXTRA_CA_CERTS. */
function fetchClient() {
  dns.lookup = (_, options, done) =>
    options.all ? done(null, [{ address: task.connect, family: 4 }]) : done(null, task.connect, 4);
  const send = async (call) => {
    const body = call.body ? readFileSync(call.body) : undefined;
    const stream = body && !call.sized ? new Blob([body]).stream() : body;
    // By default, fetch accepts an additional encoding over TLS.
    const headers = [...call.fields, ["accept-encoding", "gzip"]];
    const options = { method: call.method, headers, redirect: "manual", body: stream, duplex: "half" };
    const response = await fetch(`${task.base}${call.target}`, options);
    const fields = [...response.headers];
    const parts = [Buffer.from(await response.arrayBuffer())];
    const head = { version: 1.1, status: response.status, reason: response.statusText, early: [], fields };
    return { ...head, trailers: [], ...summarizeBody(parts, fields) };
  };
  return { send, close: () => {} };
}

const client = values.fetch ? fetchClient() : task.http2 ? await http2session() : http1();
for (const call of task.calls) {
  const sendOne = () => client.send(call).catch((error) => ({ error: `${error} ${error.cause ?? ""}` }));
  const results = await Promise.all(Array.from({ length: call.times }, sendOne));
  for (const result of results) console.log(JSON.stringify({ call: call.name, ...result }));
}
client.close();

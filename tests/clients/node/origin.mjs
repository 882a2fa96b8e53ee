// Origin server for tests/interop using http, https or http2. Mirrors ../go/origin.go.

import { createHash } from "node:crypto";
import { readFileSync } from "node:fs";
import http from "node:http";
import http2 from "node:http2";
import https from "node:https";
import { parseArgs } from "node:util";
import { gzipSync } from "node:zlib";

const option = { type: "string", default: "" };
const { values } = parseArgs({ options: { port: option, cert: option, key: option, http2: { type: "boolean" } } });
const pair = values.cert ? { cert: readFileSync(values.cert), key: readFileSync(values.key) } : undefined;

const content = (size) => Buffer.from(Uint8Array.from({ length: size }, (_, i) => i % 251));

/** Frames the body as the path specifies. */
function sendBytes(request, response, size, end) {
  const body = content(size);
  const isHttp2 = request.httpVersionMajor === 2;
  if (end === "length") response.setHeader("Content-Length", size);
  if (end === "close" && !isHttp2) {
    response.setHeader("Connection", "close");
    response.removeHeader("Transfer-Encoding");
  }
  if (end === "trailers") response.setHeader("Trailer", "X-Sum");
  if (end === "pieces" || end === "close" || end.endsWith("trailers")) {
    // Send the headers, the body and the end separately. In HTTP/2, the end is an empty DATA frame.
    response.flushHeaders();
    response.write(body.subarray(0, size / 2));
    response.write(body.subarray(size / 2));
    if (end.endsWith("trailers")) response.addTrailers({ [end === "trailers" ? "X-Sum" : "X-Late"]: String(size) });
    response.end();
  } else {
    response.end(body);
  }
}

function sendFields(response) {
  response.setHeader("Set-Cookie", Array.from({ length: 60 }, (_, i) => `c${i}=${"v".repeat(i)}; Path=/; HttpOnly`));
  response.setHeader("X-Name", "Jos\xe9 M\xc3\xbcller");
  response.setHeader("X-Empty", "");
  response.setHeader("X-Long", `${"long ".repeat(1000)}end`);
  response.setHeader("X-Twice", ["one", "two, three"]);
  response.setHeader("Cache-Control", 'private, no-cache="set-cookie"');
  response.setHeader("Server", "origin/1.0 (test)");
  response.setHeader("WWW-Authenticate", 'Basic realm="a \\"b\\"", charset="UTF-8"');
  response.end("fields");
}

function sendFile(request, response) {
  const body = content(10_000);
  response.setHeader("ETag", '"1"');
  response.setHeader("Accept-Ranges", "bytes");
  const range = /^bytes=(\d*)-(\d*)$/.exec(request.headers.range ?? "");
  if (request.headers["if-none-match"] === '"1"') {
    response.writeHead(304).end();
  } else if (range) {
    const from = range[1] ? Number(range[1]) : body.length - Number(range[2]);
    const to = range[1] && range[2] ? Number(range[2]) : body.length - 1;
    response.setHeader("Content-Range", from < body.length ? `bytes ${from}-${to}/${body.length}` : `bytes */${body.length}`);
    response.writeHead(from < body.length ? 206 : 416).end(body.subarray(from, to + 1));
  } else {
    response.end(body);
  }
}

/** Responds with a JSON description of the request. */
function describeRequest(request, response) {
  const sum = createHash("sha256");
  let length = 0;
  request.on("data", (part) => {
    sum.update(part);
    length += part.length;
  });
  request.on("end", () => {
    const [path, query] = request.url.split(/\?(.*)/s);
    const pairs = (raw) => raw.flatMap((name, i) => (i % 2 || name.startsWith(":") ? [] : [[name, raw[i + 1]]]));
    const text = JSON.stringify({
      method: request.method,
      path: path.replace(/%[0-9A-Fa-f]{2}/g, (escape) => String.fromCharCode(parseInt(escape.slice(1), 16))),
      query: query ?? "",
      fields: pairs(request.rawHeaders),
      trailers: pairs(request.rawTrailers),
      length,
      sum: sum.digest("hex"),
    });
    response.setHeader("Content-Type", "application/json");
    response.end(text);
  });
}

const acceptedSums = [];

/** Responds to a POST before it reads the body, and to a GET with the checksums of those bodies. */
function accept(request, response) {
  if (request.method === "GET") return response.setHeader("Content-Type", "application/json").end(JSON.stringify(acceptedSums));
  const sum = createHash("sha256");
  request.on("data", (part) => sum.update(part));
  request.on("end", () => acceptedSums.push(sum.digest("hex")));
  response.writeHead(202).end("accepted");
}

function serve(request, response) {
  const [, first, second, third] = request.url.split("?")[0].split("/");
  // Ignore client disconnects.
  response.on("error", () => {});
  if (first === "seen") return describeRequest(request, response);
  if (first === "accept") return accept(request, response);
  request.resume();
  switch (first) {
    case "bytes":
      return sendBytes(request, response, Number(second), third);
    case "status":
      response.setHeader("X-Kept", "1");
      // HTTP/2 has no reason phrase.
      if (request.httpVersionMajor === 2) response.writeHead(Number(second));
      else response.writeHead(Number(second), `Status no. ${second}`);
      return response.end();
    case "fields":
      return sendFields(response);
    case "early":
      response.writeEarlyHints({ link: "</style.css>; rel=preload" });
      return response.end("late");
    case "moved":
      return response.writeHead(302, { Location: "/seen?again" }).end("moved");
    case "gzip":
      return response.writeHead(200, { "Content-Encoding": "gzip" }).end(gzipSync(content(100_000)));
    case "file":
      return sendFile(request, response);
    default:
      return response.writeHead(404).end();
  }
}

let server;
if (values.http2) server = pair ? http2.createSecureServer({ allowHTTP1: true, ...pair }, serve) : http2.createServer(serve);
else server = pair ? https.createServer(pair, serve) : http.createServer(serve);
server.listen(Number(values.port), "127.0.0.1");

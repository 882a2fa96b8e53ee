// Fetches a URL through HTTPS_PROXY, trusting Node's built-in roots and NODE_EXTRA_CA_CERTS.
import http from "node:http";
import https from "node:https";
import tls from "node:tls";

const url = new URL(process.argv[2]);
const proxy = new URL(process.env.HTTPS_PROXY);

function fail(error) {
  console.error(String(error));
  process.exit(1);
}

const connect = http.request({ host: proxy.hostname, port: proxy.port, method: "CONNECT", path: url.host });
connect.on("error", fail);
connect.on("connect", (response, socket) => {
  if (response.statusCode !== 200) fail(`CONNECT: ${response.statusCode}`);
  const createConnection = () => tls.connect({ socket, servername: url.hostname });
  https
    .get(url, { createConnection }, (response) => response.pipe(process.stdout))
    .on("error", fail);
});
connect.end();

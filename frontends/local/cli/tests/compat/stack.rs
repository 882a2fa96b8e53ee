//! A typical Compose project, in the microVMs of an ordinary user.

use std::fs;

use nova_testkit::oci::{self, Layer};
use serde_json::json;

use super::{FILES, debian, debian_layers, exchange};
use crate::build::{install_builder, load};
use crate::common::Host;

const COMPOSE: &str = r#"
services:
  proxy:
    image: nginx
    ports: ["8080:80"]
    configs: [{ source: nginx, target: /etc/nginx/nginx.conf }]
  web:
    build: { context: web, args: [GREETING=hello] }
    secrets: [password]
    networks: [default, back]
    depends_on:
      proxy: { condition: service_started }
      cache: { condition: service_started }
      db: { condition: service_healthy }
  db:
    image: postgres:15
    environment: [POSTGRES_PASSWORD]
    volumes: [data:/var/lib/postgresql/data]
    healthcheck: { test: /usr/lib/postgresql/*/bin/pg_isready -h localhost, interval: 5s, retries: 500 }
    networks: [back]
  cache:
    image: redis
    networks: [back]
networks: { back: { internal: true } }
volumes: { data: }
secrets: { password: { environment: POSTGRES_PASSWORD } }
configs:
  # nginx resolves `web` at its start, before that service exists. Nothing declares port 8000.
  nginx:
    content: |
      user nobody nogroup; pid /tmp/nginx.pid; events {}
      http { server { listen 80; location / { proxy_pass http://web:8000; } } }
"#;
const DOCKERFILE: &str = r#"
FROM base
ARG GREETING
COPY app /srv/cgi-bin/app
RUN chmod +x /srv/cgi-bin/app && echo $GREETING $(wget -qO- http://api.example.com/) > /greeting
USER nobody
CMD ["httpd", "-f", "-p", "8000", "-h", "/srv"]
"#;
const APP: &str = r#"#!/bin/sh
printf 'Content-Type: text/plain\r\n\r\n'
db=$(printf '\0\0\0\027\0\3\0\0user\0postgres\0\0' | nc db 5432 | strings | grep -o SCRAM-SHA-256)
cache=$(printf 'PING\r\nQUIT\r\n' | nc cache 6379 | grep -o PONG)
echo $(cat /greeting /run/secrets/password) $db $cache $(wget -qO- http://api.example.com/ || echo denied) end
"#;

#[test]
#[ignore = "images: needs root, QEMU, crun, mmdebstrap, buildah, nginx and Redis"]
fn runs_built_stack() {
    let layers = debian_layers("postgresql");
    let Some(host) = Host::enter(&runs_built_stack).map(Host::rootless) else { return };
    install_builder(&host);

    let postgres = debian(&host, &layers)
        .layer(Layer::new().copy(format!("{FILES}/postgres.sh"), "entrypoint"))
        .env("PGDATA=/var/lib/postgresql/data")
        .config("Cmd", ["/entrypoint", "postgres"])
        .config("StopSignal", "SIGINT")
        .config("ExposedPorts", json!({"5432/tcp": {}}));
    load(&host, &postgres, "postgres:15");

    let redis = oci::busybox()
        .layer(Layer::new().program("redis-check-rdb").symlink("usr/bin/redis-server", "redis-check-rdb"))
        .config("Cmd", ["redis-server", "--protected-mode", "no"])
        .config("ExposedPorts", json!({"6379/tcp": {}}));
    load(&host, &redis, "redis:latest");

    let nginx = Layer::new().program("nginx").dir("var/lib/nginx", 0o755).dir("var/log/nginx", 0o755);
    load(&host, &oci::busybox().layer(nginx).config("Cmd", ["nginx", "-g", "daemon off;"]), "nginx:latest");
    load(&host, &oci::busybox(), "base:latest");

    host.script("mkdir web; echo POSTGRES_PASSWORD=secret > .env");
    for (path, text) in [("compose.yaml", COMPOSE), ("web/Dockerfile", DOCKERFILE), ("web/app", APP)] {
        fs::write(host.dir().join(path), text).unwrap();
    }

    // Under emulation, this can outlast the timeout of `Host::nova`.
    assert!(host.command("up --wait --yes --build-allow http://api.example.com").status().unwrap().success());
    let response = exchange("127.0.0.1:8080".parse().unwrap(), b"GET /cgi-bin/app HTTP/1.0\r\n\r\n", "end");
    assert!(response.contains("hello ok secret SCRAM-SHA-256 PONG denied end"), "{response}");

    let again = host.try_nova("up --detach");
    assert!(again.stderr.contains("web: running") && !again.stderr.contains("building"), "{again:?}");
    host.nova("down --volumes");
    assert_eq!(host.json("volume ls --json"), json!([]));
}

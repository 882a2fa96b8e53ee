//! A typical web application with its proxy and databases, in the microVMs of an ordinary user.

use nova_testkit::oci::{self, Layer};
use serde_json::json;

use super::{FILES, debian, debian_layers, exchange};
use crate::common::Host;
use crate::tutorial::load;

/// nginx resolves `web` at its start, before that workload exists. Nothing declares port 8000.
const NGINX_CONFIG: &str = "user nobody nogroup; pid /tmp/nginx.pid; events {}
    http { server { listen 80; location / { proxy_pass http://web:8000; } } }";
const APP: &str = r#"#!/bin/sh
printf 'Content-Type: text/plain\r\n\r\n'
db=$(printf '\0\0\0\027\0\3\0\0user\0postgres\0\0' | nc db 5432 | strings | grep -o SCRAM-SHA-256)
cache=$(printf 'PING\r\nQUIT\r\n' | nc cache 6379 | grep -o PONG)
echo $db $cache $(wget -qO- http://api.example.com/ || echo denied) end
"#;

#[test]
#[ignore = "images: needs root, QEMU, crun, mmdebstrap, nginx and Redis"]
fn runs_stack() {
    let layers = debian_layers("postgresql");
    let Some(host) = Host::enter(&runs_stack).map(Host::rootless) else { return };

    let postgres = debian(&host, &layers)
        .layer(Layer::new().copy(format!("{FILES}/postgres.sh"), "entrypoint"))
        .env("PGDATA=/var/lib/postgresql/data")
        .config("Cmd", ["/entrypoint", "postgres"])
        .config("StopSignal", "SIGINT")
        .config("ExposedPorts", json!({"5432/tcp": {}}));
    load(&host, "postgres:15", &postgres);

    let redis = oci::busybox()
        .layer(Layer::new().program("redis-check-rdb").symlink("usr/bin/redis-server", "redis-check-rdb"))
        .config("Cmd", ["redis-server", "--protected-mode", "no"])
        .config("ExposedPorts", json!({"6379/tcp": {}}));
    load(&host, "redis:latest", &redis);

    let nginx = Layer::new().program("nginx").dir("var/lib/nginx", 0o755).dir("var/log/nginx", 0o755);
    let nginx = nginx.file("etc/nginx/nginx.conf", 0o644, NGINX_CONFIG);
    load(&host, "nginx:latest", &oci::busybox().layer(nginx).config("Cmd", ["nginx", "-g", "daemon off;"]));

    let app = oci::busybox().layer(Layer::new().file("srv/cgi-bin/app", 0o755, APP));
    load(&host, "app:latest", &app.config("Cmd", ["httpd", "-f", "-p", "8000", "-h", "/srv"]));

    for args in [
        "--name proxy --network front -p 8080:80 nginx",
        "--name db --network back -e POSTGRES_PASSWORD=secret -v data:/var/lib/postgresql/data postgres:15",
        "--name cache --network back redis",
        "--name web --network front --network back -u nobody app",
    ] {
        host.nova(&format!("run -d {args}"));
    }

    let request = b"GET /cgi-bin/app HTTP/1.0\r\n\r\n";
    exchange("127.0.0.1:8080".parse().unwrap(), request, "SCRAM-SHA-256 PONG denied end");
}

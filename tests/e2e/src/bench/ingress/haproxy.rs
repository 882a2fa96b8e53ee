//! Configures HAProxy as an mTLS terminator, with one listener per benchmark configuration.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::{CALLEE, HAPROXY, HAPROXY_BARE, Route};
use crate::bench::testbed::{Proxy, Testbed, WORKERS, free_address, path_string};
use crate::lab::files::write_secret;
use crate::lab::spawn::stdout;

/// The work that the supervisor also does for each request. Standard output is a file.
const COMPARABLE_WORK: &str = r#"
  http-request deny unless { path_beg /v1/orders/ /large /shop.v1.Orders/Get }
  http-request del-header x-forwarded- -m beg
  http-request set-header X-Forwarded-Client-Cert "Hash=%[ssl_c_sha1,hex];Subject=%[ssl_c_s_dn(cn)]"
  option forwardfor
  log stdout format raw local0
  option httplog"#;

/// Starts HAProxy in front of the Unix socket `app`. Returns the comparable, the bare and the gRPC route.
pub(super) fn start(testbed: &mut Testbed, app: &Path) -> anyhow::Result<[Route; 3]> {
    let dir = path_string(testbed.dir());
    let app = app.display();
    let identity = testbed.ca.issue_pem_named(CALLEE, None, Some(CALLEE));
    write_secret(&testbed.dir().join("server.pem"), &identity.combined())?;

    let http = free_address("127.0.0.1")?;
    let bare = free_address("127.0.0.1")?;
    let grpc = free_address("127.0.0.1")?;

    let tls = format!("ssl crt {dir}/server.pem ca-file {dir}/svids/bundle.pem verify required");
    let client = "{ ssl_c_s_dn(cn) -m str x }";
    let config = format!(
        "global
  nbthread {WORKERS}
  maxconn 4000
  ssl-default-bind-options ssl-min-ver TLSv1.3 no-tls-tickets
  tune.ssl.cachesize 0
defaults
  mode http
  timeout client 60s
  timeout server 60s
  timeout connect 5s
  http-reuse always
listen http
  bind {http} {tls} alpn http/1.1
  http-request deny unless {client} METH_GET {COMPARABLE_WORK}
  server app unix@{app}
listen bare
  bind {bare} {tls} alpn http/1.1
  http-request deny unless {client} METH_GET
  server app unix@{app}
listen grpc
  bind {grpc} {tls} alpn h2
  http-request deny unless {client} METH_POST {COMPARABLE_WORK}
  server app unix@{app} proto h2
"
    );

    let file = format!("{dir}/haproxy.cfg");
    fs::write(&file, config)?;
    let pid = testbed.start("haproxy", &["haproxy", "-db", "-f", &file])?;
    testbed.wait_for_port("haproxy", grpc)?;
    let build = stdout(Command::new("haproxy").arg("-vv"))?;
    let word_after =
        |prefix| build.split_once(prefix).and_then(|(_, rest)| rest.split(' ').next()).unwrap_or("unknown");
    let release = word_after("version ");
    let openssl = word_after("Running on OpenSSL version : OpenSSL ");
    let version = format!("HAProxy {release} with OpenSSL {openssl}");
    let proxy = Proxy { pid, version, access_log: Some(testbed.dir().join("haproxy.log")), ..Proxy::default() };
    let routes = [(HAPROXY, http), (HAPROXY_BARE, bare), (HAPROXY, grpc)];
    Ok(routes.map(|(name, addr)| Route { name, proxy: proxy.clone(), addr, callee: CALLEE }))
}

//! Configures HAProxy for both ends of a mutual TLS connection.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use anyhow::Context;

use super::{CALLEE, Protocol, Route, TlsFiles, word_after};
use crate::bench::case::HAPROXY;
use crate::bench::testbed::{Proxy, Testbed, WORKERS, free_address, path_string};
use crate::lab::spawn::stdout;

/// The work that the supervisor also does for each request, in both directions. Standard output is a file.
const HTTP_WORK: &str = "
  http-request deny unless { path_beg /v1/orders/ /large /shop.v1.Orders/Get }
  http-request del-header x-forwarded- -m beg
  log stdout format raw local0
  option httplog";
const IDENTITY_HEADERS: &str = r#"
  http-request set-header X-Forwarded-Client-Cert "Hash=%[ssl_c_sha1,hex];Subject=%[ssl_c_s_dn(cn)]"
  option forwardfor"#;
const TCP_WORK: &str = "
  mode tcp
  log stdout format raw local0
  option tcplog";

/// Starts an mTLS terminator in front of `app`, which is an address in HAProxy's syntax.
pub(in crate::bench) fn start(testbed: &mut Testbed, files: &TlsFiles, app: &str) -> anyhow::Result<Vec<Route>> {
    let http = free_address("127.0.0.1")?;
    let grpc = free_address("127.0.0.1")?;
    let tcp = free_address("127.0.0.1")?;

    let tls = tls_options(files);
    let client = "{ ssl_c_s_dn(cn) -m str x }";
    let listeners = format!(
        "listen http
  bind {http} {tls} alpn http/1.1
  http-request deny unless {client} METH_GET {HTTP_WORK} {IDENTITY_HEADERS}
  server app {app}
listen grpc
  bind {grpc} {tls} alpn h2
  http-request deny unless {client} METH_POST {HTTP_WORK} {IDENTITY_HEADERS}
  server app {app} proto h2
listen tcp
  bind {tcp} {tls} {TCP_WORK}
  tcp-request content reject unless {client}
  server app {app}"
    );

    let proxy = spawn(testbed, "haproxy", &listeners, tcp)?;
    Ok(vec![
        Route::new(HAPROXY, Protocol::Http, &proxy, http),
        Route::new(HAPROXY, Protocol::Grpc, &proxy, grpc),
        Route::new(HAPROXY, Protocol::Tcp, &proxy, tcp),
    ])
}

/// Starts a second HAProxy, which accepts plaintext and calls `callees` over mutual TLS. Returns a route for each.
pub(in crate::bench) fn start_caller(
    testbed: &mut Testbed,
    files: &TlsFiles,
    callees: &[Route],
) -> anyhow::Result<Vec<Route>> {
    let tls = tls_options(files);
    let mut listeners = String::new();
    let mut addrs = Vec::new();

    for callee in callees {
        let addr = free_address("127.0.0.1")?;
        let (bind, work, alpn) = match callee.protocol {
            Protocol::Http => ("", format!("http-request deny unless METH_GET {HTTP_WORK}"), ""),
            Protocol::Grpc => ("proto h2", format!("http-request deny unless METH_POST {HTTP_WORK}"), "alpn h2"),
            Protocol::Tcp => ("", TCP_WORK.to_owned(), ""),
        };

        listeners += &format!(
            "listen caller-{}
  bind {addr} {bind}
  {work}
  server callee {} {tls} verifyhost {CALLEE} no-ssl-reuse {alpn}
",
            addr.port(),
            callee.addr
        );
        addrs.push(addr);
    }

    let proxy = spawn(testbed, "haproxy-caller", &listeners, *addrs.last().context("no callee")?)?;
    Ok(callees.iter().zip(addrs).map(|(callee, addr)| Route::new(HAPROXY, callee.protocol, &proxy, addr)).collect())
}

fn tls_options(files: &TlsFiles) -> String {
    format!("ssl crt {} ca-file {} verify required", files.identity, files.ca)
}

fn spawn(testbed: &mut Testbed, name: &str, listeners: &str, last_addr: SocketAddr) -> anyhow::Result<Proxy> {
    let config = format!(
        "global
  nbthread {WORKERS}
  maxconn 4000
  ssl-default-bind-options ssl-min-ver TLSv1.3 no-tls-tickets
  ssl-default-bind-ciphersuites TLS_AES_128_GCM_SHA256
  tune.ssl.cachesize 0
defaults
  mode http
  timeout client 60s
  timeout server 60s
  timeout connect 5s
  http-reuse always
  default-server pool-purge-delay 5m
{listeners}
"
    );
    let file = testbed.dir().join(format!("{name}.cfg"));
    fs::write(&file, config)?;

    let pid = testbed.start(name, &["haproxy", "-db", "-f", &path_string(&file)])?;
    testbed.wait_for_port(name, last_addr)?;

    let build = stdout(Command::new("haproxy").arg("-vv"))?;
    let release = word_after(&build, "version ");
    let openssl = word_after(&build, "Running on OpenSSL version : OpenSSL ");
    let version = format!("HAProxy {release} with OpenSSL {openssl}");

    let access_logs = vec![testbed.dir().join(format!("{name}.log"))];
    Ok(Proxy { pids: vec![pid], version, access_logs, ..Proxy::default() })
}

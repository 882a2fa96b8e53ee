//! The table of client and server pairs, and the routes to test for each.

use crate::routes::EgressMethod::{Absolute, Connect, Dependency, Socks};
use crate::routes::Mode::{Mtls, Tcp, Tls as TlsPort};
use crate::routes::Protocol::{Grpc, Http, Tcp as RawTcp};
use crate::routes::Route;
use crate::routes::Route::{In, Out};
use crate::routes::TlsMode::{Bytes, Intercept, None, Originate, Passthrough};

/// Client, server, the routes that CI samples, and the additional routes of the full table.
pub(crate) type Pair = (&'static str, &'static str, &'static [Route], &'static [&'static [Route]]);

const HTTP_PORTS: &[Route] = &[In(Mtls, Http), In(TlsPort, Http), In(Tcp, Http)];
const GRPC_PORTS: &[Route] = &[In(Mtls, Grpc), In(TlsPort, Grpc), In(Tcp, Grpc)];
const RAW_PORTS: &[Route] = &[In(Mtls, RawTcp), In(TlsPort, RawTcp), In(Tcp, RawTcp)];
/// For clients that cannot present a certificate.
const OPEN_PORTS: &[Route] = &[In(TlsPort, Http), In(Tcp, Http), In(TlsPort, RawTcp), In(Tcp, RawTcp)];
const PROXY: &[Route] = &[Out(Absolute, None), Out(Absolute, Originate)];
const TUNNELS: &[Route] = &[Out(Connect, Passthrough), Out(Connect, Intercept)];
const SOCKS: &[Route] = &[Out(Socks, None), Out(Socks, Originate), Out(Socks, Passthrough), Out(Socks, Intercept)];
const DEPENDENCIES: &[Route] =
    &[Out(Dependency, None), Out(Dependency, Originate), Out(Dependency, Passthrough), Out(Dependency, Intercept)];
const BYTES: &[Route] = &[Out(Dependency, Bytes)];
const SECURE_BYTES: &[Route] = &[Out(Dependency, Bytes), Out(Dependency, Passthrough)];

/// Rows for one server must be adjacent, so that it is started only once.
#[rustfmt::skip]
pub(crate) const PAIRS: &[Pair] = &[
    ("curl", "go", &[In(TlsPort, Http), Out(Absolute, Originate)], &[HTTP_PORTS, RAW_PORTS, PROXY, TUNNELS, SOCKS, DEPENDENCIES]),
    ("curl-h2", "go", &[In(Mtls, Grpc), Out(Connect, Intercept)], &[HTTP_PORTS, GRPC_PORTS, RAW_PORTS, TUNNELS, SOCKS, DEPENDENCIES]),
    ("go", "go", &[In(Mtls, Http)], &[HTTP_PORTS, GRPC_PORTS, RAW_PORTS, PROXY, TUNNELS, SOCKS, DEPENDENCIES]),
    ("go-h2", "go", &[Out(Connect, Intercept)], &[HTTP_PORTS, GRPC_PORTS, RAW_PORTS, TUNNELS, DEPENDENCIES]),
    ("node", "go", &[], &[HTTP_PORTS, RAW_PORTS, PROXY, TUNNELS, DEPENDENCIES]),
    ("node-http2", "go", &[In(TlsPort, Grpc)], &[HTTP_PORTS, GRPC_PORTS, TUNNELS, DEPENDENCIES]),
    ("fetch", "go", &[], &[OPEN_PORTS, DEPENDENCIES]),
    ("requests", "go", &[Out(Socks, Passthrough)], &[HTTP_PORTS, RAW_PORTS, PROXY, TUNNELS, SOCKS, DEPENDENCIES]),
    ("httpx", "go", &[], &[HTTP_PORTS, RAW_PORTS, PROXY, TUNNELS, DEPENDENCIES]),
    ("httpx-h2", "go", &[], &[HTTP_PORTS, GRPC_PORTS, TUNNELS, DEPENDENCIES]),
    ("java", "go", &[], &[HTTP_PORTS, RAW_PORTS, PROXY, TUNNELS, DEPENDENCIES]),
    ("java-h2", "go", &[], &[HTTP_PORTS, GRPC_PORTS, TUNNELS, DEPENDENCIES]),
    ("curl", "node", &[In(Tcp, Http)], &[HTTP_PORTS, RAW_PORTS, PROXY, TUNNELS]),
    ("curl-h2", "node", &[], &[HTTP_PORTS, TUNNELS]),
    ("node", "node", &[Out(Connect, Intercept)], &[HTTP_PORTS, PROXY, TUNNELS, DEPENDENCIES]),
    ("fetch", "node", &[], &[OPEN_PORTS, DEPENDENCIES]),
    ("curl-h2", "node-http2", &[Out(Dependency, Intercept)], &[GRPC_PORTS, TUNNELS, DEPENDENCIES]),
    ("node-http2", "node-http2", &[In(Mtls, Grpc)], &[GRPC_PORTS, TUNNELS, DEPENDENCIES]),
    ("go-h2", "node-http2", &[], &[GRPC_PORTS, TUNNELS, DEPENDENCIES]),
    ("curl", "aiohttp", &[], &[HTTP_PORTS, RAW_PORTS, PROXY, TUNNELS]),
    ("requests", "aiohttp", &[], &[HTTP_PORTS, PROXY, TUNNELS]),
    ("httpx", "aiohttp", &[], &[HTTP_PORTS, PROXY, TUNNELS]),
    ("curl", "java", &[], &[HTTP_PORTS, RAW_PORTS, PROXY, TUNNELS]),
    ("java", "java", &[], &[HTTP_PORTS, PROXY, TUNNELS, DEPENDENCIES]),
    ("curl", "nginx", &[In(TlsPort, Http)], &[HTTP_PORTS, RAW_PORTS, PROXY, TUNNELS]),
    ("curl-h2", "nginx", &[Out(Connect, Intercept)], &[HTTP_PORTS, TUNNELS]),
    ("go", "nginx", &[], &[HTTP_PORTS, PROXY, TUNNELS]),
    ("curl", "apache", &[Out(Absolute, Originate)], &[HTTP_PORTS, RAW_PORTS, PROXY, TUNNELS]),
    ("curl-h2", "apache", &[], &[HTTP_PORTS, GRPC_PORTS, TUNNELS, DEPENDENCIES]),
    ("node", "apache", &[], &[HTTP_PORTS, PROXY, TUNNELS]),
    ("curl", "http.server", &[], &[HTTP_PORTS, PROXY, TUNNELS]),
    ("requests", "http.server", &[], &[HTTP_PORTS, PROXY, TUNNELS]),
    ("git", "git", &[Out(Absolute, None)], &[HTTP_PORTS, PROXY, TUNNELS, SOCKS, DEPENDENCIES]),
    ("git-h2", "git", &[Out(Connect, Intercept)], &[HTTP_PORTS, GRPC_PORTS, TUNNELS, DEPENDENCIES]),
    ("grpc-go", "grpc-go", &[In(Mtls, Grpc)], &[GRPC_PORTS, RAW_PORTS, TUNNELS, DEPENDENCIES]),
    ("grpc-python", "grpc-go", &[], &[GRPC_PORTS, RAW_PORTS, TUNNELS, DEPENDENCIES]),
    ("grpc-go", "grpc-python", &[], &[GRPC_PORTS, RAW_PORTS, TUNNELS, DEPENDENCIES]),
    ("grpc-python", "grpc-python", &[Out(Connect, Intercept)], &[GRPC_PORTS, RAW_PORTS, TUNNELS, DEPENDENCIES]),
    ("redis-cli", "redis", &[In(Mtls, RawTcp)], &[RAW_PORTS, SECURE_BYTES]),
    ("psql", "postgres", &[Out(Dependency, Bytes)], &[&[In(Tcp, RawTcp)], BYTES]),
];

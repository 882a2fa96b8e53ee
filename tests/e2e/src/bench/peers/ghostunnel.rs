//! Configures Ghostunnel as an mTLS terminator for TCP.

use std::path::Path;
use std::process::Command;

use nova_testkit::programs::combined_output;

use super::{Protocol, Route, TlsFiles, word_after};
use crate::bench::case::GHOSTUNNEL;
use crate::bench::testbed::{Proxy, Testbed, WORKERS, free_address, path_string, spiffe_id};
use crate::lab::spawn::run;

/// Starts Ghostunnel in front of the Unix socket `app`.
pub(in crate::bench) fn start(
    testbed: &mut Testbed,
    program: &Path,
    files: &TlsFiles,
    app: &str,
) -> anyhow::Result<Route> {
    let build = combined_output(&run(Command::new(program).arg("--version"))?);
    let version = format!("Ghostunnel {}", word_after(&build, "rev "));

    let addr = free_address("127.0.0.1")?;
    let argv = [
        "env",
        &format!("GOMAXPROCS={WORKERS}"),
        &path_string(program),
        "server",
        &format!("--listen={addr}"),
        &format!("--target=unix:{app}"),
        &format!("--keystore={}", files.identity),
        &format!("--cacert={}", files.ca),
        &format!("--allow-uri={}", spiffe_id("x")),
    ];
    let pid = testbed.start("ghostunnel", &argv)?;
    testbed.wait_for_port("ghostunnel", addr)?;

    let proxy = Proxy { pids: vec![pid], version, ..Proxy::default() };
    Ok(Route::new(GHOSTUNNEL, Protocol::Tcp, &proxy, addr))
}

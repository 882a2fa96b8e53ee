//! Configures nginx as an mTLS terminator for HTTP and gRPC.

use std::fs;
use std::process::Command;

use super::{Protocol, Route, TlsFiles, word_after};
use crate::bench::case::NGINX;
use crate::bench::testbed::{Proxy, Testbed, WORKERS, free_address, path_string};
use crate::lab::spawn::run;

/// Starts nginx in front of the Unix socket `app`.
pub(in crate::bench) fn start(testbed: &mut Testbed, files: &TlsFiles, app: &str) -> anyhow::Result<Vec<Route>> {
    let http = free_address("127.0.0.1")?;
    let grpc = free_address("127.0.0.1")?;
    let config = include_str!("nginx.conf")
        .replace("@IDENTITY@", &files.identity)
        .replace("@CA@", &files.ca)
        .replace("@APP@", app)
        .replace("@HTTP@", &http.to_string())
        .replace("@GRPC@", &grpc.to_string());
    fs::write(testbed.dir().join("nginx.conf"), config)?;

    let pids = (0..WORKERS).map(|number| start_worker(testbed, number)).collect::<Result<_, _>>()?;

    let build = String::from_utf8(run(Command::new("nginx").arg("-v"))?.stderr)?;
    let version = format!("nginx {}", word_after(&build, "nginx/"));
    let access_logs = vec![testbed.dir().join("nginx-access.log")];
    let proxy = Proxy { pids, version, access_logs, ..Proxy::default() };

    Ok(vec![Route::new(NGINX, Protocol::Http, &proxy, http), Route::new(NGINX, Protocol::Grpc, &proxy, grpc)])
}

/// Starts one of the processes that share the ports. The workers of a master process would outlive it when it is killed.
fn start_worker(testbed: &mut Testbed, number: usize) -> anyhow::Result<u32> {
    let dir = path_string(testbed.dir());
    let pid_file = format!("{dir}/nginx-{number}.pid");
    let directive = format!("pid {pid_file};");
    let pid = testbed.start("nginx", &["nginx", "-p", &dir, "-e", "stderr", "-c", "nginx.conf", "-g", &directive])?;

    // nginx writes the file once it listens.
    testbed.wait_for("nginx", |_| Ok(fs::metadata(&pid_file)?))?;
    Ok(pid)
}

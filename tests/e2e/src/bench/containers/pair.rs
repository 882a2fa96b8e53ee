//! A client app, a server app and the proxies between them.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, bail};

use super::app::{ClientProcess, Job, JobResult, Traffic};
use super::node::{LocalNode, PORT};
use crate::bench::case::{NOVA, TWO_HAPROXIES};
use crate::bench::load::WARM_UP;
use crate::bench::peers::{CALLEE, Protocol, TlsFiles, haproxy};
use crate::bench::table::Metric;
use crate::bench::target::ORDER;
use crate::bench::testbed::{Proxy, Testbed, WAIT_TIMEOUT, free_address, path_string};
use crate::lab::usage::CpuTimer;
use crate::lab::wait_for;

/// One row of a case.
pub(super) struct AppPair {
    pub(super) name: &'static str,
    pub(super) proxy: Proxy,
    client: ClientProcess,
    /// The server's host and port, as the client calls it.
    authority: String,
    protocol: Protocol,
}

impl AppPair {
    /// Runs each app in a container of `node`.
    pub(super) fn in_containers(node: &LocalNode, protocol: Protocol) -> anyhow::Result<Self> {
        node.start_server("server", protocol)?;

        let authority = format!("server:{PORT}");
        let grant =
            if protocol == Protocol::Http { format!("GET http://{authority}/v1/orders/**") } else { authority.clone() };
        let mut client = node.start_client(&[grant])?;
        wait_for_server(&mut client, &authority)?;

        let mut pair = Self { name: NOVA, proxy: node.proxy()?, client, authority, protocol };
        pair.check_enforcement()?;
        Ok(pair)
    }

    /// Runs the apps on the host, each behind its own HAProxy.
    pub(super) fn behind_haproxies(testbed: &mut Testbed, protocol: Protocol) -> anyhow::Result<Self> {
        let program = path_string(&std::env::current_exe()?);
        let app = free_address("127.0.0.1")?.to_string();
        testbed.start("server", &[&program, "bench-app", "server", &app])?;

        let files = TlsFiles::issue(testbed, CALLEE)?;
        let mut routes = haproxy::start(testbed, &files, &app)?;
        routes.retain(|route| route.protocol == protocol);

        let client_files = TlsFiles::issue(testbed, "x")?;
        let caller =
            haproxy::start_caller(testbed, &client_files, &routes)?.pop().context("HAProxy has no listener")?;
        let proxy = caller.proxy.join(&routes[0].proxy);

        let authority = caller.addr.to_string();
        let mut client = ClientProcess::start(&mut Command::new(program))?;
        wait_for_server(&mut client, &authority)?;

        let mut pair = Self { name: TWO_HAPROXIES, proxy, client, authority, protocol };
        pair.check_enforcement()?;
        Ok(pair)
    }

    /// Measures the rate and the CPU time of requests once.
    pub(super) fn measure(&mut self, traffic: &Traffic, duration: Duration) -> anyhow::Result<[(Metric, f64); 3]> {
        // The warm-up starts when all clients are connected.
        let first = self.repeat(traffic, Duration::ZERO)?;
        let warm_up = self.repeat(traffic, WARM_UP)?;

        let proxy = CpuTimer::start(&self.proxy.pids)?;
        let others = CpuTimer::start(&self.proxy.other_pids)?;
        let result = self.repeat(traffic, duration)?;
        let proxy = proxy.seconds()?;
        let others = others.seconds()?;

        // Egress and ingress each write a record.
        let records = 2 * (first.requests + warm_up.requests + result.requests);
        let kind = (self.protocol == Protocol::Http).then_some("request");
        self.proxy.finish_log(kind, records)?;

        let requests = result.requests as f64;
        Ok([
            (Metric::PerSecond, requests / result.elapsed.as_secs_f64()),
            (Metric::CpuUs, (proxy + others) * 1e6 / requests),
            (Metric::ProxyUs, proxy * 1e6 / requests),
        ])
    }

    pub(super) fn repeat(&mut self, traffic: &Traffic, duration: Duration) -> anyhow::Result<JobResult> {
        self.client.run(&Job::Repeat { authority: self.authority.clone(), traffic: traffic.clone(), duration })
    }

    fn check_enforcement(&mut self) -> anyhow::Result<()> {
        if self.protocol != Protocol::Http {
            return Ok(());
        }

        match self.client.run(&single_call(&self.authority, "/v2/orders/42")) {
            Err(error) if error.to_string() == "status 403" => Ok(()),
            Err(error) => Err(error),
            Ok(_) => bail!("{} served a request that should be denied", self.name),
        }
    }
}

pub(super) fn wait_for_server(client: &mut ClientProcess, authority: &str) -> anyhow::Result<()> {
    wait_for(authority, WAIT_TIMEOUT, || client.run(&single_call(authority, ORDER))).map(drop)
}

fn single_call(authority: &str, path: &str) -> Job {
    let traffic = Traffic { path: path.to_owned(), clients: 1, reconnects: true };
    Job::Repeat { authority: authority.to_owned(), traffic, duration: Duration::ZERO }
}

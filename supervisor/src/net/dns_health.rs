//! Tracks whether the DNS servers respond, for the warnings of `ready`.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use nova_daemon::component::Component;
use nova_proto::admin::{Problem, ProblemCode};
use tokio::sync::watch;

use super::name_servers::NameServers;
use crate::sync::lock;

/// How long a failure is reported if no other lookup follows it.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(600);

/// The outcome of recent lookups on all threads. The supervisor sends no queries of its own.
pub struct DnsHealth {
    servers: watch::Receiver<Arc<[SocketAddr]>>,
    outage: Mutex<Option<Outage>>,
}

/// The failures since the last response.
struct Outage {
    count: u64,
    name: String,
    reason: &'static str,
    time: SystemTime,
}

impl DnsHealth {
    pub(crate) fn new(servers: &NameServers) -> Self {
        Self { servers: servers.subscribe(), outage: Mutex::default() }
    }

    /// Forgets the failures of servers that have been replaced.
    pub(crate) fn reset(&self) {
        *lock(&self.outage) = None;
    }

    /// Records a lookup of `name`, with the reason if no server gave a definitive response.
    pub(super) fn record(&self, name: &str, failure: Option<&'static str>) {
        let mut outage = lock(&self.outage);
        let count = outage.as_ref().map_or(0, |outage| outage.count) + 1;
        *outage = failure.map(|reason| Outage { count, name: name.to_owned(), reason, time: SystemTime::now() });
    }
}

impl Component for DnsHealth {
    fn name(&self) -> String {
        "[resolver] servers".to_owned()
    }

    fn warnings(&self, now: SystemTime) -> Vec<Problem> {
        let describe = |Outage { count, name, reason, .. }: &Outage| {
            let servers = self.servers.borrow().iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            Problem::new(
                ProblemCode::DnsFailing,
                format!("DNS lookups at {servers} are failing: {count} in a row, most recently for {name} ({reason})"),
            )
        };
        let is_recent = |outage: &&Outage| !self.servers.borrow().is_empty() && now < outage.time + FAILURE_TIMEOUT;
        lock(&self.outage).iter().filter(is_recent).map(describe).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forgets_old_failures() {
        let (_, servers) = watch::channel(["192.0.2.1:53".parse().unwrap()].into());
        let health = DnsHealth { servers, outage: Mutex::default() };
        health.record("a.test", Some("dns_timeout"));
        assert_eq!(health.warnings(SystemTime::now()).len(), 1);
        assert!(health.warnings(SystemTime::now() + FAILURE_TIMEOUT).is_empty());
    }
}

//! Stale answers during a DNS outage (RFC 8767).

use std::sync::{Arc, Mutex};
use std::time::Duration;

use hickory_resolver::proto::op::ResponseCode;
use nova_testkit::{Node, Upstream, wait_until};

use super::dns_server::{DnsQuery, DnsServer, delayed};
use super::support::{connect, options, start_with_dns};

type Handler = fn(&DnsQuery) -> Vec<Vec<u8>>;

const NAME: &str = "a.dns.test:8080";
const SERVFAIL: Handler = |query| query.error_response(ResponseCode::ServFail);

/// A node that has cached one answer with a TTL of one second.
struct Fixture {
    node: Node,
    dns: DnsServer,
    fault: Arc<Mutex<Option<Handler>>>,
    _upstream: Upstream,
}

impl Fixture {
    fn start() -> Self {
        let fault = Arc::<Mutex<Option<Handler>>>::default();
        let current = Arc::clone(&fault);
        let (node, dns, upstream) = start_with_dns(options(), move |query, ip| {
            let fault = *current.lock().unwrap();
            fault.map_or_else(|| query.addresses(1, &[ip]), |fault| fault(query))
        });
        assert_eq!(connect(&node, NAME), 200);
        Self { node, dns, fault, _upstream: upstream }
    }

    /// Applies `fault`, and dials until the server has been queried again. Every dial must return `status`.
    fn dial_until_queried(&self, fault: Handler, status: u16) {
        *self.fault.lock().unwrap() = Some(fault);
        let before = self.dns.count();
        wait_until("the name is queried again", || {
            assert_eq!(connect(&self.node, NAME), status);
            self.dns.count() > before
        });
    }
}

#[test]
fn serves_stale_answer_on_servfail() {
    Fixture::start().dial_until_queried(SERVFAIL, 200);
}

#[test]
fn serves_stale_answer_before_lookup_times_out() {
    // The lookup timeout exceeds the dial timeout, so a dial that waited for it would fail.
    Fixture::start().dial_until_queried(|_| Vec::new(), 200);
}

#[test]
fn never_serves_stale_answer_after_nxdomain() {
    let fixture = Fixture::start();
    // The response arrives after the first dial has stopped waiting for it.
    let slow_nxdomain: Handler = |query| delayed(Duration::from_secs(1), query.error_response(ResponseCode::NXDomain));
    *fixture.fault.lock().unwrap() = Some(slow_nxdomain);
    wait_until("the name stops resolving", || connect(&fixture.node, NAME) == 502);
    fixture.dial_until_queried(SERVFAIL, 502);
}

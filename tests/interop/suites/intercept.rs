//! Real HTTP clients behind TLS interception.
//!
//! They run through the real relay with the trust store and environment that nova-init sets up, and are given only a
//! URL.

use std::process::Command;

use libtest_mimic::Trial;
use nova_testkit::assert_fields;
use nova_testkit::programs::installed;

use crate::fixture::{Fixture, FixtureBuilder, host};
use crate::programs::clients::Client;
use crate::routes::{EgressMethod, Route, TlsMode};
use crate::task::{checksum, get};
use crate::trial::{trial, trials};

const ROUTE: Route = Route::Out(EgressMethod::Connect, TlsMode::Intercept);
pub(super) const PATH: &str = "/v1/things?of=mine";

pub(crate) fn trials() -> Vec<Trial> {
    let mut trials = trials![openssl];
    for client in ["curl-h2", "urllib", "requests", "httpx-h2", "aiohttp", "node", "go-h2", "java-h2"] {
        trials.push(trial(module_path!(), client, move || check_client(Client::by_name(client))));
    }
    trials
}

pub(super) fn builder() -> FixtureBuilder {
    Fixture::builder().allow("look", ROUTE, "http: {methods: [GET], paths: ['/v1/**']}")
}

/// Asserts that the client succeeds with the pod CA and fails without it.
fn check_client(client: &Client) {
    let (fixture, origin) = builder().start_with_origin();

    let target = fixture.proxied(ROUTE).with_only_env(fixture.relay().environment());
    let results = client.run(&target, &[get(PATH)], fixture.dir());
    let [result] = &results[..] else { panic!("{results:#?}") };
    assert!(result["status"] == 200 && result["error"].is_null(), "{result}");
    assert_eq!(result["sum"], checksum(format!("GET {PATH} HTTP/1.1").as_bytes()), "{result}");
    assert_eq!(result["version"] == 2, client.http2, "{result}");
    assert_eq!(origin.requests().len(), 1);

    let record = fixture.node.expect_record(&[("path", "/v1/things")]);
    assert_fields(&record, &[("verdict", "allow"), ("rule", "look")]);
    assert_eq!(record["intercepted"], true, "{record}");

    let target = target.with_only_env(fixture.relay().environment_without_trust());
    let results = client.run(&target, &[get(PATH)], fixture.dir());
    assert!(results[0]["error"].is_string(), "{results:#?}");

    let record = fixture.node.expect_record(&[("reason", "client_rejected_ca")]);
    assert!(record["detail"].to_string().contains("does not trust the pod's current CA"), "{record}");
    assert_eq!(origin.requests().len(), 1);
}

fn openssl() {
    let (fixture, _origin) = builder().start_with_origin();
    let target = fixture.proxied(ROUTE).with_only_env(fixture.relay().environment());
    let proxy = fixture.relay().proxy_addr();
    let authority = fixture.authority(TlsMode::Intercept);
    let name = host(TlsMode::Intercept);

    for version in ["-tls1_2", "-tls1_3"] {
        let mut command = Command::new(installed("openssl"));
        command.args(["s_client", "-proxy", &proxy, "-connect", &authority, "-servername", &name, version]);
        command.args(["-verify_return_error", "-verify_hostname", &name, "-x509_strict"]);

        let output = target.run(fixture.dir(), &mut command);
        assert!(
            output.stdout.contains("Verify return code: 0 (ok)") && output.stdout.contains("New, TLSv1."),
            "{output:#?}"
        );
        assert!(!output.stdout.contains("Reused, ") && !output.stdout.contains("ession ticket"), "{output:#?}");
    }
}

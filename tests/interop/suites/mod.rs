//! Tests with explicit expectations for the client, the server and the audit log.

mod egress;
mod grpc;
mod ingress;
mod intercept;
mod rotation;
mod tls;
mod tools;
mod uploads;

use libtest_mimic::Trial;

pub(crate) fn trials() -> Vec<Trial> {
    let suites = [
        egress::trials(),
        grpc::trials(),
        ingress::trials(),
        intercept::trials(),
        rotation::trials(),
        tls::trials(),
        tools::trials(),
        uploads::trials(),
    ];
    suites.into_iter().flatten().collect()
}

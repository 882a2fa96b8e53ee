//! Scenarios for clients outside the node.

use std::time::Duration;

use nova_programs::client::ClientOutcome;

use super::egress::{header, received_requests, str_field};
use super::{Checks, Scenario, SharedState};
use crate::lab::files::{A, B, X};
use crate::lab::net::OUTSIDE_IP;
use crate::lab::node::LabNode;
use crate::lab::wait_for;

pub(super) const COMPROMISED_CALLER: Scenario = Scenario {
    id: 4,
    title: "a raw mTLS client with x's SVID connects directly to b's address",
    expected: "denied by b's ingress",
    run: compromised_caller,
};

fn compromised_caller(node: &mut LabNode, checks: &mut Checks, _: &mut SharedState) -> anyhow::Result<()> {
    let svid = node.identities.issue_svid(X).combined();
    let outcome = node.get_from_outside(B, Some(&svid), "/v1/stolen")?;
    checks.record(summarize(&outcome), outcome.handshake && outcome.status.is_none_or(|status| status == 403));
    let delivered = received_requests(node, B, "/v1/stolen")?.len();
    checks.record(format!("{delivered} requests at b"), delivered == 0);

    let record = wait_for("the denial in the audit log", Duration::from_secs(60), || {
        let is_denial = |record: &serde_json::Value| {
            record["direction"] == "ingress" && record["workload"] == "b" && record["verdict"] == "deny"
        };
        node.audit_records()?.into_iter().find(is_denial).ok_or_else(|| anyhow::anyhow!("no matching record"))
    })?;

    checks.record(
        format!("ingress of b: {} for {}", str_field(&record, "reason"), str_field(&record, "peer")),
        record["peer"] == node.identities.spiffe_id(X).as_str(),
    );

    Ok(())
}

pub(super) const PARTNER: Scenario = Scenario {
    id: 6,
    title: "external clients call service-a:443 with a partner certificate, one from another CA, and a partner \
         certificate with x's ID",
    expected: "200; handshake rejected; handshake rejected",
    run: partner,
};

fn partner(node: &mut LabNode, checks: &mut Checks, _: &mut SharedState) -> anyhow::Result<()> {
    let partner_identity = node.partner_ca.issue_pem(Some("spiffe://partner/billing"), None).combined();
    let outcome = node.get_from_outside(A, Some(&partner_identity), "/v1/orders/6-partner")?;
    checks.record(summarize(&outcome), outcome.status == Some(200));
    let requests = received_requests(node, A, "/v1/orders/6-partner")?;
    let xfcc = requests.first().map(|request| header(request, "x-forwarded-client-cert")).unwrap_or_default();
    let xff = requests.first().map(|request| header(request, "x-forwarded-for")).unwrap_or_default();
    checks
        .record(format!("XFCC {xfcc} from {xff}"), xfcc.contains("URI=spiffe://partner/billing") && xff == OUTSIDE_IP);

    let untrusted = node.untrusted_ca.issue_pem(Some("spiffe://partner/billing"), None).combined();
    let spoofed = node.partner_ca.issue_pem(Some(&node.identities.spiffe_id(X)), None).combined();
    for (label, identity) in [
        ("another CA", Some(&untrusted)),
        ("x's ID issued by the partner CA", Some(&spoofed)),
        ("no certificate", None),
    ] {
        let outcome = node.get_from_outside(A, identity.map(String::as_str), "/v1/orders/6-other")?;
        checks.record(format!("{label}: {}", summarize(&outcome)), outcome.connected && outcome.status.is_none());
    }

    let delivered = received_requests(node, A, "/v1/orders/6-other")?.len();
    checks.record(format!("{delivered} of these reached service-a"), delivered == 0);
    Ok(())
}

pub(super) const CLOSED_PORT: Scenario = Scenario {
    id: 7,
    title: "a port of service-a that policy does not expose",
    expected: "connection reset by the kernel",
    run: closed_port,
};

fn closed_port(node: &mut LabNode, checks: &mut Checks, _: &mut SharedState) -> anyhow::Result<()> {
    // The app listens on 8080 inside the guest. Nothing listens on 22.
    for port in [8080, 22] {
        let address = format!("{}:{port}", A.ip).parse()?;
        let outcome = node.net.run_script_from_outside(address, &[], Duration::from_secs(30))?;
        checks.record(format!("{port}: {}", outcome.end), !outcome.connected && outcome.end.contains("refused"));
    }
    Ok(())
}

fn summarize(outcome: &ClientOutcome) -> String {
    match (&outcome.status, &outcome.error) {
        (Some(status), _) => status.to_string(),
        (None, Some(error)) => error.clone(),
        (None, None) => "no response".into(),
    }
}

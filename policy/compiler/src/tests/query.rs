//! Queries by workload name, as used by `explain`.

use std::net::{IpAddr, Ipv4Addr};

use nova_engine::explain;
use nova_engine::input::*;
use nova_engine::method_guard::MethodError;
use nova_engine::query::*;

use crate::testing::{CASE_RULES, CASE_WORKLOADS, host, policy};

/// An address lookup that knows no workloads.
fn no_addresses(_: &str) -> Vec<IpAddr> {
    Vec::new()
}

fn evaluate(text: &str) -> Vec<(String, bool)> {
    let policy = policy(CASE_RULES, CASE_WORKLOADS, "node-1");
    let inputs = text.parse::<Query>().expect(text).inputs(&policy, &no_addresses).expect(text);
    let evaluate_input = |input: &Input| {
        let json = serde_json::to_string(input).unwrap();
        (json, explain::explain(&policy, input).decision.allow)
    };
    inputs.iter().map(evaluate_input).collect()
}

#[test]
fn rejects_invalid_queries() {
    let incomplete = ["", "x", "x ->", "-> y", "x -> y GET", "x -> y: GET /"];
    let bad_callers = ["x@ -> y", "@10.0.0.1 -> y", "x@somewhere -> y", "10.0.0.1@10.0.0.2 -> y", "x y -> z"];
    let bad_requests = ["x -> y GET /a#b", "x -> y a b c"];
    for bad in [&incomplete[..], &bad_callers, &bad_requests].concat() {
        let query = bad.parse::<Query>();
        assert!(query.is_err(), "{bad}: {query:?}");
    }

    let query = "x -> service-a TRACE /v1".parse::<Query>();
    assert!(matches!(query, Err(QueryError::Method(MethodError::Forbidden))), "{query:?}");

    let policy = policy(CASE_RULES, CASE_WORKLOADS, "node-1");
    let not_on_node = "unknown -> elsewhere:443".parse::<Query>().unwrap().inputs(&policy, &no_addresses);
    assert!(matches!(not_on_node, Err(QueryError::NotOnNode(_))), "{not_on_node:?}");

    let ambiguous = "10.64.1.1 -> service-a".parse::<Query>().unwrap().inputs(&policy, &no_addresses);
    assert!(matches!(&ambiguous, Err(QueryError::Port { known, .. }) if known.len() > 1), "{ambiguous:?}");
}

#[test]
fn suggests_similar_names() {
    let policy = policy(CASE_RULES, CASE_WORKLOADS, "node-1");
    let unknown = "servcie-a -> elsewhere:443".parse::<Query>().unwrap().inputs(&policy, &no_addresses);
    assert!(
        matches!(&unknown, Err(QueryError::Unknown { suggestion, .. }) if suggestion == "service-a"),
        "{unknown:?}"
    );

    for (query, hint) in [
        ("service-a -> api.strpie.com", "did you mean api.stripe.com?"),
        ("10.64.9.9 -> service-a:helth", "only health, https"),
        ("y -> service-a:https", "or did you mean x?"),
        ("service-a -> api.stripe.com:444", "no rule from workload service-a to api.stripe.com:444: add one"),
    ] {
        let inputs = query.parse::<Query>().expect(query).inputs(&policy, &no_addresses).expect(query);
        let explained = explain::explain(&policy, &inputs[0]).hint;
        assert!(explained.contains(hint), "{query}: {explained}");
    }

    let input = Input::egress_connect("servcie-a", &host("api.stripe.com"), 443);
    assert!(explain::explain(&policy, &input).hint.contains("did you mean service-a?"));
}

#[test]
fn evaluates_egress_and_ingress() {
    let both = evaluate("x -> service-a GET /v1/orders/42");
    assert_eq!(both.len(), 2, "{both:?}");
    assert!(both[0].0.contains(r#""direction":"egress""#) && both[0].0.contains(r#""dest_port":443"#), "{both:?}");
    assert!(both[1].0.contains(r#""port":"https""#), "{both:?}");
    assert!(both.iter().all(|(_, allow)| *allow), "{both:?}");
    assert!(evaluate("x -> service-a.t.nova:443 DELETE /v1/orders/42").iter().all(|(_, allow)| !allow));
    assert_eq!(evaluate("x -> service-a:https POST /v1/orders/1"), evaluate("x -> service-a:443 POST /v1/orders/1"));
}

#[test]
fn evaluates_only_local_end() {
    for (text, expected) in [
        ("service-a -> api.stripe.com", true),
        ("x -> api.stripe.com:443", false),
        ("x -> 10.20.0.7:5432 opaque", true),
        ("service-a -> db:postgres opaque", true),
        ("spiffe://partner/orders -> service-a:https GET /p", true),
        ("spiffe://other/orders -> service-a:https GET /p", false),
        ("10.64.9.9 -> service-a:health", true),
        ("10.99.9.9 -> service-a:health", false),
    ] {
        let actual = evaluate(text);
        assert_eq!(actual.iter().map(|(_, allow)| *allow).collect::<Vec<_>>(), [expected], "{text}: {actual:?}");
    }
}

#[test]
fn requires_caller_address_for_cidr_rules() {
    let rules = "rules:\n- {id: near, tenant: t, from: {workload: x, cidr: 10.0.0.0/30}, to: {workload: a, port: web}, http: {methods: [PUT]}}\n";
    let workloads = "trust_domain: n\nendpoints:\n\
            - {workload_id: x, tenant: t, pod_uid: px, workload_ip: 10.0.0.1, node: n1}\n\
            - {workload_id: a, tenant: t, pod_uid: pa, workload_ip: 10.0.0.2, node: n1, ports: [{name: web, port: 443, mode: mtls, protocol: http}]}\n";
    let policy = policy(rules, workloads, "n1");
    let callee = |text: &str, known: &[IpAddr]| -> Result<Vec<bool>, QueryError> {
        let inputs = text.parse::<Query>().expect(text).inputs(&policy, &|_| known.to_vec())?;
        Ok(inputs[1..].iter().map(|input| explain::explain(&policy, input).decision.allow).collect())
    };

    let near: IpAddr = Ipv4Addr::new(10, 0, 0, 1).into();
    let far: IpAddr = Ipv4Addr::new(10, 0, 1, 1).into();
    let unknown = callee("x -> a PUT /p", &[]).expect_err("the address of x is unknown").to_string();
    assert!(unknown.contains("x@ADDRESS"), "{unknown}");
    assert_eq!(callee("x -> a PUT /p", &[near]).unwrap(), [true]);
    assert_eq!(callee("x -> a PUT /p", &[far, near]).unwrap(), [false, true], "one input per address");
    assert_eq!(callee("x@10.0.0.3 -> a PUT /p", &[far]).unwrap(), [true]);
    assert_eq!(callee("x@10.0.1.3 -> a PUT /p", &[near]).unwrap(), [false]);
}

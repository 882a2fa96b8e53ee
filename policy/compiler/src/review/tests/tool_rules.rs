//! No change to a tool rule lets a wider rule take over without approval.

use nova_engine::input::{Input, McpMessage};
use nova_engine::reference;

use super::*;
use crate::compile::Compiled;
use crate::testing::{host, path};

const PAIR: &str = "tenant: t, from: {workload: y}, to: {external: api.stripe.com, port: 443}";

fn wide() -> Spec {
    with_rule(&format!("{{id: wide, {PAIR}}}"))
}

fn with_tools(spec: Spec) -> Spec {
    spec.with_rule(&format!(
        "{{id: tools, {PAIR}, http: {{paths: [/mcp]}}, mcp: {{tools: [read]}}, credential: stripe-live}}"
    ))
}

fn allowed_tools(review: &Review) -> Vec<&'static str> {
    let data = Compiled::new(&review.rules, &unchanged().table()).node_data("node");
    let head = Input::egress_request("t/y", &host("api.stripe.com"), 443, "POST", &path("/mcp"));

    let mut tools = vec!["read", "delete"];
    tools.retain(|tool| reference::decide(&data, &head.clone().with_mcp(&McpMessage::call(tool))).allow);
    tools
}

#[test]
fn held_tool_rule_already_displaces() {
    let mut gate = wide().approved();
    assert!(allowed_tools(&review(&mut gate, &with_tools(wide()))).is_empty());
    assert_eq!(allowed_tools(&approve(&mut gate, &with_tools(wide()), "")), ["read"]);
}

#[test]
fn displaced_rule_excuses_nothing() {
    let live = with_tools(wide());
    for next in [
        live.clone().edit("[read]", "[read, delete]"),
        live.clone().with_rule(&format!("{{id: new, {PAIR}, http: {{paths: [/messages]}}}}")),
    ] {
        let review = review(&mut live.approved(), &next);
        assert_eq!((review.held.len(), allowed_tools(&review)), (1, vec!["read"]));
    }
}

#[test]
fn lifting_tool_rule_needs_approval() {
    for next in [wide(), wide().edit("external: api.stripe.com", "external: '*'")] {
        let mut gate = with_tools(next.clone()).approved();

        let removed = review(&mut gate, &next);
        assert_eq!(kind_names(&removed), ["mcp_widened"]);
        assert!(allowed_tools(&removed).is_empty());
        assert_eq!(allowed_tools(&approve(&mut gate, &next, "reservation/t/tools")), ["read", "delete"]);
    }

    assert!(kinds(&with_tools(wide()), &unchanged()).is_empty());
}

#[test]
fn lost_credential_opens_nothing() {
    let broken = with_tools(wide()).edit("name: stripe-live", "name: renamed");
    for mut gate in [with_tools(wide()).approved(), Gate::new("new")] {
        let review = gate.review(&broken.lenient_proposal(), &broken.table(), Approvals::NotRequired);
        assert!(allowed_tools(&review).is_empty());

        let review = gate.review(&wide().proposal(), &broken.table(), Approvals::NotRequired);
        assert_eq!(allowed_tools(&review), ["read", "delete"]);
    }
}

//! Fuzzes the rule compiler and the workload table parser. A failure must produce a bounded, non-empty report, and
//! compiled rules must have distinct ranks.
#![no_main]

use std::collections::BTreeMap;

use libfuzzer_sys::fuzz_target;
use nova_policy::compile::{CompileOptions, SourceText, compile_texts};

const WORKLOADS: &str = include_str!("../../../policy/compiler/tests/data/decision-workloads.yaml");

fuzz_target!(|text: &str| {
    let options = CompileOptions { node: "node-1".to_owned(), lab: false };
    let load = |_: &str| Ok(include_bytes!("../../../policy/compiler/tests/data/partner-ca.pem").to_vec());
    let table = SourceText { file: "endpoints.yaml", text: WORKLOADS };
    match compile_texts(SourceText { file: "rules.yaml", text }, table, &options, &load) {
        Err(report) => assert!(!report.is_empty() && report.to_string().len() < 4 << 20),
        Ok(data) => {
            let mut ranks = BTreeMap::new();
            for rule in data.egress.values().flat_map(|egress| egress.exact.values().flatten()) {
                let id = ranks.entry(rule.rank).or_insert(&rule.id);
                assert_eq!(*id, &rule.id, "two rules share a rank");
            }
        }
    }
    let _ = nova_model::parse("endpoints.yaml", text);
});

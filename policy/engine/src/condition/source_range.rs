//! The `from.cidr` condition: an additional restriction on the caller's address.
//!
//! It is checked only on ingress, since a workload always connects from its own address.

use std::net::IpAddr;

use nova_audit::Direction;
use nova_model::yaml::{Map, Reader};
use serde_json::json;

use super::{Block, Check, Condition, ConditionScope, DestinationKind, Key, RuleEntry, UNMATCHED_ADDR};
use crate::input::Input;

const KEYS: [Key; 1] = [Key { name: "cidr", schema: || json!({"$ref": "#/$defs/cidr"}) }];

pub(super) struct SourceRange;

impl Condition for SourceRange {
    fn keys(&self) -> (Block, &'static [Key]) {
        (Block::From, &KEYS)
    }

    fn read(&self, reader: &mut Reader<'_>, map: &Map<'_>, rule: &mut RuleEntry) -> Option<()> {
        if let Some(node) = map.get("cidr") {
            rule.src = Some(reader.network(node)?);
        }
        Some(())
    }

    fn validate(&self, rule: &RuleEntry, to: DestinationKind) -> Option<(String, &'static str)> {
        let range = rule.src?;
        if to == DestinationKind::Workload {
            return None;
        }

        let message = format!("cidr {range} in from requires a workload port as the destination");
        Some((message, "remove it: a workload always connects from its own address"))
    }

    fn scope(&self) -> ConditionScope {
        ConditionScope::Pair
    }

    fn holds(&self, rule: &RuleEntry, input: &Input) -> bool {
        let Some(range) = rule.src else { return true };
        if input.direction() != Direction::Ingress {
            return true;
        }

        input.src_ip().and_then(|text| text.parse::<IpAddr>().ok()).is_some_and(|address| range.contains(&address))
    }

    fn checks(&self, rule: &RuleEntry, input: &Input) -> Vec<Check> {
        match rule.src {
            Some(range) if input.direction() == Direction::Ingress => {
                vec![Check::new("source_address", range.to_string(), input.src_ip(), self.holds(rule, input))]
            }
            _ => Vec::new(),
        }
    }

    fn satisfy(&self, rule: &RuleEntry, input: Input) -> Input {
        match rule.src {
            Some(range) => input.with_source(range.addr()),
            None => input,
        }
    }

    fn variations(&self, rule: &RuleEntry, matching: &Input) -> Vec<Input> {
        rule.src.map(|_| matching.clone().with_source(UNMATCHED_ADDR)).into_iter().collect()
    }
}

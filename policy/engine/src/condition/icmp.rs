//! The `icmp` condition: allowed message types and rate.

use nova_model::yaml::{Map, Reader};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{
    Block, Check, Condition, ConditionScope, DestinationKind, Key, RuleEntry, StringSet, join, parse_string_set,
    set_contains,
};
use crate::input::Input;

const MAX_TYPES: usize = 256;
const MAX_RATE: u64 = 1000;
const KEYS: [Key; 1] = [Key {
    name: "icmp",
    schema: || {
        let types = json!({"type": "array", "minItems": 1, "maxItems": MAX_TYPES, "items": {"enum": ["echo"]}});
        let rate = json!({"type": "integer", "minimum": 1, "maximum": MAX_RATE});
        json!({
            "type": "object", "additionalProperties": false,
            "properties": {"types": types, "rate_per_s": rate}, "required": ["types", "rate_per_s"],
        })
    },
}];

/// The ICMP permissions of a rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IcmpEntry {
    /// Allowed message types by name. Only `echo` is supported.
    pub types: StringSet,
    /// Maximum messages per second for each workload.
    pub rate_per_s: u32,
}

pub(super) struct Icmp;

impl Condition for Icmp {
    fn keys(&self) -> (Block, &'static [Key]) {
        (Block::Rule, &KEYS)
    }

    fn read(&self, reader: &mut Reader<'_>, map: &Map<'_>, rule: &mut RuleEntry) -> Option<()> {
        let Some(node) = map.get("icmp") else { return Some(()) };
        let map = reader.map(node, "icmp", &["types", "rate_per_s"])?;
        let types = reader.require(&map, "types", "[echo]")?;
        let validate_type = |text: &str| if text == "echo" { Ok(()) } else { Err("unsupported ICMP type") };
        let types =
            parse_string_set(reader, types, "types", MAX_TYPES, "only echo is supported: use [echo]", validate_type)?;
        let rate = reader.require(&map, "rate_per_s", "5")?;
        let rate_per_s = u32::try_from(reader.number(rate, "rate_per_s", 1..=MAX_RATE)?).ok()?;
        rule.icmp = Some(IcmpEntry { types, rate_per_s });
        Some(())
    }

    fn validate(&self, rule: &RuleEntry, to: DestinationKind) -> Option<(String, &'static str)> {
        let (message, remedy) = match (to, &rule.icmp) {
            (DestinationKind::Icmp, None) => {
                ("protocol icmp needs an icmp block", "add `icmp: { types: [echo], rate_per_s: 5 }`")
            }
            (DestinationKind::Icmp, Some(_)) if !rule.l4 => {
                ("HTTP conditions do not apply to ICMP", "remove http or grpc")
            }
            (DestinationKind::Icmp, Some(_)) | (_, None) => return None,
            (_, Some(_)) => {
                ("an icmp block needs `to: { cidr, protocol: icmp }`", "change the destination, or remove the block")
            }
        };
        Some((message.to_owned(), remedy))
    }

    fn scope(&self) -> ConditionScope {
        ConditionScope::Pair
    }

    fn holds(&self, rule: &RuleEntry, input: &Input) -> bool {
        let Some(allowed) = &rule.icmp else { return true };
        input.icmp().is_some_and(|kind| set_contains(&allowed.types, kind))
    }

    fn checks(&self, rule: &RuleEntry, input: &Input) -> Vec<Check> {
        let check = |allowed: &IcmpEntry| {
            Check::new("icmp", join(allowed.types.keys(), ", "), input.icmp(), self.holds(rule, input))
        };
        rule.icmp.as_ref().map(check).into_iter().collect()
    }
}

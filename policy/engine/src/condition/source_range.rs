//! `from.cidr`: where the caller must also come from. A workload calls from its own address, so only the callee's end asks.

use std::net::IpAddr;

use ipnet::IpNet;
use nova_model::yaml::{Map, Reader};
use serde_json::json;

use super::{About, Block, Callee, Condition, ELSEWHERE, Effect, Key, Member, RuleEntry, Test};
use crate::input::{Direction, Input};
use crate::risk::Kind;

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

    fn misplaced(&self, rule: &RuleEntry, to: Callee) -> Option<(String, &'static str)> {
        let range = rule.src.filter(|_| to != Callee::Workload)?;
        let message = format!("cidr {range} in from is a condition of the callee's port, and there is none");
        Some((message, "remove it: a workload calls from its own address"))
    }

    fn about(&self) -> About {
        About::Pair
    }

    fn holds(&self, rule: &RuleEntry, input: &Input) -> bool {
        let Some(range) = rule.src.filter(|_| input.direction() == Direction::Ingress) else { return true };
        input.src_ip().and_then(|text| text.parse::<IpAddr>().ok()).is_some_and(|address| range.contains(&address))
    }

    fn tests(&self, rule: &RuleEntry, input: &Input) -> Vec<Test> {
        let range = rule.src.filter(|_| input.direction() == Direction::Ingress);
        let test =
            |range: IpNet| Test::new("source_address", range.to_string(), input.src_ip(), self.holds(rule, input));
        range.map(test).into_iter().collect()
    }

    fn members(&self) -> &'static [Member] {
        &[Member { name: "src", effect: Effect::Narrows, risk: Kind::WiderRange }]
    }

    fn covers(&self, own: &str, other: &str) -> bool {
        let parse = |text: &str| serde_json::from_str::<IpNet>(text).ok();
        parse(own).zip(parse(other)).is_some_and(|(own, other)| own.contains(&other))
    }

    fn inside(&self, rule: &RuleEntry, input: Input) -> Input {
        match rule.src {
            Some(range) => input.with_source(range.addr()),
            None => input,
        }
    }

    fn outside(&self, rule: &RuleEntry, inside: &Input) -> Vec<Input> {
        rule.src.map(|_| inside.clone().with_source(ELSEWHERE)).into_iter().collect()
    }
}

//! `from.jwt`: what the caller's bearer token must say.

use std::collections::BTreeMap;
use std::sync::Arc;

use nova_model::yaml::{Map, Node, Reader, Value};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{About, Block, Condition, Effect, Key, Member, RuleEntry, Test, Words, has, joined};
use crate::input::{Input, Phase, Token};
use crate::risk::Kind;

/// Most claims of a rule, and most values of a claim.
const MAX_CLAIMS: usize = 16;
const MAX_VALUES: usize = 64;

const KEYS: [Key; 1] = [Key {
    name: "jwt",
    schema: || {
        let text = json!({"$ref": "#/$defs/text"});
        let values = json!({"type": "array", "minItems": 1, "maxItems": MAX_VALUES, "items": text});
        let claims = json!({
            "type": "object", "minProperties": 1, "maxProperties": MAX_CLAIMS,
            "additionalProperties": {"oneOf": [text, values]},
        });
        json!({
            "type": "object", "additionalProperties": false,
            "properties": {"issuer": text, "subject": text, "claims": claims},
            "required": ["issuer"], "anyOf": [{"required": ["subject"]}, {"required": ["claims"]}],
        })
    },
}];

/// What a token must say.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenEntry {
    /// Who issued it.
    pub issuer: String,
    /// Whom it speaks of; absent: anybody, and then there are claims.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub subject: String,
    /// Claim to the values of which the token must have one.
    pub claims: BTreeMap<String, Words>,
}

pub(super) struct BearerToken;

impl Condition for BearerToken {
    fn keys(&self) -> (Block, &'static [Key]) {
        (Block::From, &KEYS)
    }

    fn read(&self, reader: &mut Reader<'_>, map: &Map<'_>, rule: &mut RuleEntry) -> Option<()> {
        if let Some(node) = map.get("jwt") {
            rule.jwt = Some(token(reader, node)?);
        }
        Some(())
    }

    fn about(&self) -> About {
        About::Pair
    }

    /// A token comes with a request; a connection is let in to bring one.
    fn holds(&self, rule: &RuleEntry, input: &Input) -> bool {
        let wanted = rule.jwt.as_ref().filter(|_| input.phase() != Phase::Connect);
        wanted.is_none_or(|wanted| {
            input.token().is_some_and(|token| wanted.issued(token) && wanted.names(token) && wanted.claimed(token))
        })
    }

    fn tests(&self, rule: &RuleEntry, input: &Input) -> Vec<Test> {
        let Some(wanted) = rule.jwt.as_ref().filter(|_| input.phase() != Phase::Connect) else { return Vec::new() };
        let token = input.token();
        let ok = |test: fn(&TokenEntry, &Token) -> bool| token.is_some_and(|token| test(wanted, token));
        let issuer = token.map(|token| &*token.issuer);
        let mut tests = vec![Test::new("issuer", wanted.issuer.as_str(), issuer, ok(TokenEntry::issued))];
        if !wanted.subject.is_empty() {
            let subject = token.and_then(|token| token.subject.as_deref());
            tests.push(Test::new("subject", wanted.subject.as_str(), subject, ok(TokenEntry::names)));
        }
        if !wanted.claims.is_empty() {
            let all = wanted.claims.iter().map(|(name, values)| format!("{name}={}", joined(values.keys(), "|")));
            let got = token.map(|token| {
                joined(token.claims.iter().map(|(name, values)| format!("{name}={}", values.join("|"))), ", ")
            });
            tests.push(Test::new("claims", joined(all, ", "), got.as_deref(), ok(TokenEntry::claimed)));
        }
        tests
    }

    fn members(&self) -> &'static [Member] {
        &[Member { name: "jwt", effect: Effect::Narrows, risk: Kind::WiderPeer }]
    }

    fn inside(&self, rule: &RuleEntry, input: Input) -> Input {
        let Some(wanted) = &rule.jwt else { return input };
        let claim = |(name, values): (&String, &Words)| {
            (name.as_str().into(), values.keys().take(1).map(|value| value.as_str().into()).collect())
        };
        input.with_token(Arc::new(Token {
            issuer: wanted.issuer.as_str().into(),
            subject: Some(if wanted.subject.is_empty() { "sample" } else { &wanted.subject }.into()),
            claims: wanted.claims.iter().map(claim).collect(),
        }))
    }

    /// The same token of another issuer.
    fn outside(&self, _: &RuleEntry, inside: &Input) -> Vec<Input> {
        let forged = |token: &Token| Token { issuer: "https://no-rule-names-this.invalid".into(), ..token.clone() };
        inside.token().map(|token| inside.clone().with_token(Arc::new(forged(token)))).into_iter().collect()
    }
}

impl TokenEntry {
    fn issued(&self, token: &Token) -> bool {
        *token.issuer == *self.issuer
    }

    /// Whether the token speaks of whom the rule wants.
    fn names(&self, token: &Token) -> bool {
        self.subject.is_empty() || token.subject.as_deref() == Some(&self.subject)
    }

    /// Whether every claim the rule asks for has one of the values it wants.
    fn claimed(&self, token: &Token) -> bool {
        self.claims.iter().all(|(name, wanted)| token.claim(name).iter().any(|value| has(wanted, value)))
    }
}

fn token(reader: &mut Reader<'_>, node: &Node) -> Option<TokenEntry> {
    let map = reader.map(node, "jwt", &["issuer", "subject", "claims"])?;
    let issuer = reader
        .need(&map, "issuer", "https://issuer.example")
        .and_then(|node| reader.parsed(node, "issuer", "write the token's iss as it is", plain_text));
    let subject = match map.get("subject") {
        Some(node) => reader.parsed(node, "subject", "write the token's sub as it is", plain_text)?,
        None => String::new(),
    };
    let claims = match map.get("claims") {
        Some(node) => claims(reader, node)?,
        None => BTreeMap::new(),
    };
    if subject.is_empty() && claims.is_empty() {
        reader.fail(map.at, "an issuer alone lets everybody in whom it knows", "add a subject or claims");
        return None;
    }
    Some(TokenEntry { issuer: issuer?, subject, claims })
}

fn claims(reader: &mut Reader<'_>, node: &Node) -> Option<BTreeMap<String, Words>> {
    let map = reader.any_map(node, "claims")?;
    let mut all = BTreeMap::new();
    for (name, at, node) in map.iter() {
        let values: &[Node] = match &node.value {
            Value::List(_) => reader.list(node, "the claim", MAX_VALUES),
            _ => std::slice::from_ref(node),
        };
        let mut wanted = Words::new();
        for node in values {
            wanted.insert(reader.parsed(node, "the claim", "write its value as text", plain_text)?, true);
        }
        if plain_text(name).is_err() || wanted.is_empty() || all.len() == MAX_CLAIMS {
            let remedy = format!("write up to {MAX_CLAIMS} claims, `role: admin` or `role: [admin, ops]`");
            reader.fail(at, "a claim without values, without a plain name, or one too many", remedy);
            return None;
        }
        all.insert(name.to_owned(), wanted);
    }
    Some(all)
}

/// Printable ASCII without wildcards that nobody would expand.
fn plain_text(text: &str) -> Result<String, &'static str> {
    let good = (1..=256).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic());
    if text.contains('*') {
        return Err("'*' is not expanded here: only whole values are compared");
    }
    if good { Ok(text.to_owned()) } else { Err("1 to 256 printable ASCII characters without spaces") }
}

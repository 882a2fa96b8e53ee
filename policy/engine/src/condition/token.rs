//! The `from.jwt` condition: requirements on the caller's bearer token.

use std::collections::BTreeMap;
use std::sync::Arc;

use nova_audit::Phase;
use nova_model::yaml::{Map, Node, Reader, Value};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Block, Check, Condition, ConditionScope, Key, RuleEntry, StringSet, join, set_contains};
use crate::input::{Input, Token};

/// Maximum number of claims per rule, and of values per claim.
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

/// The issuer, subject and claims that a bearer token must have.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenEntry {
    /// Required `iss` claim.
    pub issuer: String,
    /// Required `sub` claim. If empty, any subject matches and `claims` must not be empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub subject: String,
    /// Accepted values by claim name. The token needs at least one for each claim.
    pub claims: BTreeMap<String, StringSet>,
}

pub(super) struct BearerToken;

impl Condition for BearerToken {
    fn keys(&self) -> (Block, &'static [Key]) {
        (Block::From, &KEYS)
    }

    fn read(&self, reader: &mut Reader<'_>, map: &Map<'_>, rule: &mut RuleEntry) -> Option<()> {
        if let Some(node) = map.get("jwt") {
            rule.jwt = Some(read_token(reader, node)?);
        }
        Some(())
    }

    fn scope(&self) -> ConditionScope {
        ConditionScope::Pair
    }

    /// Always holds in the connect phase, because the token only arrives with a request.
    fn holds(&self, rule: &RuleEntry, input: &Input) -> bool {
        if input.phase() == Phase::Connect {
            return true;
        }

        rule.jwt.as_ref().is_none_or(|required| {
            input.token().is_some_and(|token| {
                required.matches_issuer(token) && required.matches_subject(token) && required.matches_claims(token)
            })
        })
    }

    fn checks(&self, rule: &RuleEntry, input: &Input) -> Vec<Check> {
        let Some(required) = &rule.jwt else { return Vec::new() };
        if input.phase() == Phase::Connect {
            return Vec::new();
        }

        let token = input.token();
        let ok = |predicate: fn(&TokenEntry, &Token) -> bool| token.is_some_and(|token| predicate(required, token));

        let issuer = token.map(|token| &*token.issuer);
        let mut checks = vec![Check::new("issuer", required.issuer.as_str(), issuer, ok(TokenEntry::matches_issuer))];
        if !required.subject.is_empty() {
            let subject = token.and_then(|token| token.subject.as_deref());
            checks.push(Check::new("subject", required.subject.as_str(), subject, ok(TokenEntry::matches_subject)));
        }

        if !required.claims.is_empty() {
            let expected = required.claims.iter().map(|(name, values)| format!("{name}={}", join(values.keys(), "|")));
            let actual = token.map(|token| {
                join(token.claims.iter().map(|(name, values)| format!("{name}={}", values.join("|"))), ", ")
            });
            checks.push(Check::new("claims", join(expected, ", "), actual.as_deref(), ok(TokenEntry::matches_claims)));
        }

        checks
    }

    fn satisfy(&self, rule: &RuleEntry, input: Input) -> Input {
        let Some(required) = &rule.jwt else { return input };
        let claim = |(name, values): (&String, &StringSet)| {
            (name.as_str().into(), values.keys().take(1).map(|value| value.as_str().into()).collect())
        };
        input.with_token(Arc::new(Token {
            issuer: required.issuer.as_str().into(),
            subject: Some(if required.subject.is_empty() { "sample" } else { &required.subject }.into()),
            claims: required.claims.iter().map(claim).collect(),
        }))
    }

    /// Returns the same token from a different issuer.
    fn variations(&self, _: &RuleEntry, matching: &Input) -> Vec<Input> {
        let forged = |token: &Token| Token { issuer: "https://no-rule-names-this.invalid".into(), ..token.clone() };
        matching.token().map(|token| matching.clone().with_token(Arc::new(forged(token)))).into_iter().collect()
    }
}

impl TokenEntry {
    fn matches_issuer(&self, token: &Token) -> bool {
        *token.issuer == *self.issuer
    }

    fn matches_subject(&self, token: &Token) -> bool {
        self.subject.is_empty() || token.subject.as_deref() == Some(&self.subject)
    }

    /// Returns whether every required claim has at least one accepted value.
    fn matches_claims(&self, token: &Token) -> bool {
        self.claims.iter().all(|(name, required)| token.claim(name).iter().any(|value| set_contains(required, value)))
    }
}

fn read_token(reader: &mut Reader<'_>, node: &Node) -> Option<TokenEntry> {
    let map = reader.map(node, "jwt", &["issuer", "subject", "claims"])?;
    let issuer = reader.require(&map, "issuer", "https://issuer.example").and_then(|node| {
        reader.parse_with(node, "issuer", "use the exact value of the token's iss claim", parse_literal)
    });

    let subject = match map.get("subject") {
        Some(node) => {
            reader.parse_with(node, "subject", "use the exact value of the token's sub claim", parse_literal)?
        }
        None => String::new(),
    };

    let claims = match map.get("claims") {
        Some(node) => read_claims(reader, node)?,
        None => BTreeMap::new(),
    };

    if subject.is_empty() && claims.is_empty() {
        reader.fail(map.position, "an issuer alone would allow all of its subjects", "add a subject or claims");
        return None;
    }

    Some(TokenEntry { issuer: issuer?, subject, claims })
}

fn read_claims(reader: &mut Reader<'_>, node: &Node) -> Option<BTreeMap<String, StringSet>> {
    let map = reader.any_map(node, "claims")?;
    let mut claims = BTreeMap::new();
    for (name, position, node) in map.iter() {
        let values: &[Node] = match &node.value {
            Value::List(_) => reader.list(node, "the claim", MAX_VALUES),
            _ => std::slice::from_ref(node),
        };

        let mut required = StringSet::new();
        for node in values {
            required.insert(reader.parse_with(node, "the claim", "use a string value", parse_literal)?, true);
        }

        if parse_literal(name).is_err() || required.is_empty() || claims.len() == MAX_CLAIMS {
            let remedy = format!("list up to {MAX_CLAIMS} claims, such as `role: admin` or `role: [admin, ops]`");
            reader.fail(position, "claim has no values, has an invalid name or exceeds the limit", remedy);
            return None;
        }

        claims.insert(name.to_owned(), required);
    }

    Some(claims)
}

/// Accepts printable ASCII. Rejects `*`, which looks like a wildcard but would be compared literally.
fn parse_literal(text: &str) -> Result<String, &'static str> {
    let valid = (1..=256).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic());
    if text.contains('*') {
        return Err("'*' is not expanded here: only whole values are compared");
    }
    if valid { Ok(text.to_owned()) } else { Err("expected 1 to 256 printable ASCII characters without spaces") }
}

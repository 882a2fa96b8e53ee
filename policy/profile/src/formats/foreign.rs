//! Deserialization of third-party seccomp profiles. Only the fields that affect allowed syscalls are read.

use nova_bundle::canonical::Json as StrictJson;
use nova_daemon::report::Report;
use nova_model::yaml;
use nova_model::yaml::{Node, Value};
use serde::Deserialize;
use serde_json::Value as Json;

use crate::arch::Arch;
use crate::error::ProfileError;
use crate::seccomp::{Condition, Operator, SYSCALL_ARG_COUNT};

/// Docker's names for the supported architectures.
const DOCKER_ARCHES: [&str; 2] = ["amd64", "arm64"];
/// Default errno for rules without `errnoRet`.
const EPERM: u64 = 1;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ForeignSeccomp {
    pub(super) default_action: String,
    pub(super) default_errno_ret: Option<u64>,
    #[serde(default)]
    pub(super) architectures: Vec<String>,
    /// Only in Docker's default profile.
    #[serde(default)]
    pub(super) arch_map: Vec<ArchMapEntry>,
    #[serde(default)]
    pub(super) syscalls: Vec<ForeignRule>,
    /// Only in the Security Profiles Operator's format.
    #[serde(default)]
    pub(super) base_profile_name: String,
}

#[derive(Deserialize)]
pub(super) struct ArchMapEntry {
    pub(super) architecture: String,
}

#[derive(Deserialize)]
pub(super) struct ForeignRule {
    #[serde(default)]
    names: Vec<String>,
    /// Used by old Docker profiles instead of `names`.
    #[serde(default)]
    name: String,
    pub(super) action: String,
    #[serde(rename = "errnoRet")]
    errno_ret: Option<u64>,
    args: Option<Vec<ForeignCondition>>,
    includes: Option<RuleFilter>,
    excludes: Option<RuleFilter>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ForeignCondition {
    index: u8,
    value: Json,
    #[serde(default)]
    value_two: Json,
    op: Operator,
}

/// The `includes` or `excludes` filter of a rule in Docker's default profile.
#[derive(Deserialize, Default)]
struct RuleFilter {
    #[serde(default)]
    arches: Vec<String>,
    #[serde(default)]
    caps: Vec<String>,
}

#[derive(PartialEq, Eq)]
pub(super) enum Effect {
    Allow,
    Deny,
}

/// Classifies a seccomp action. Returns `None` for actions that neither allow nor deny.
pub(super) fn effect(action: &str) -> Option<Effect> {
    match action {
        "SCMP_ACT_ALLOW" => Some(Effect::Allow),
        "SCMP_ACT_ERRNO" | "SCMP_ACT_KILL" | "SCMP_ACT_KILL_THREAD" | "SCMP_ACT_KILL_PROCESS" | "SCMP_ACT_TRAP" => {
            Some(Effect::Deny)
        }
        _ => None,
    }
}

/// Returns the architecture's name in the OCI specification.
pub(super) fn oci_arch_name(arch: Arch) -> &'static str {
    match arch {
        Arch::X86_64 => "SCMP_ARCH_X86_64",
        Arch::Aarch64 => "SCMP_ARCH_AARCH64",
    }
}

impl ForeignRule {
    /// Returns whether the rule applies to a container without capabilities on the supported architectures.
    pub(super) fn is_applicable(&self) -> bool {
        let empty = RuleFilter::default();
        let includes = self.includes.as_ref().unwrap_or(&empty);
        let excludes = self.excludes.as_ref().unwrap_or(&empty);
        let is_supported = |arch: &String| DOCKER_ARCHES.contains(&arch.as_str());
        includes.caps.is_empty()
            && (includes.arches.is_empty() || includes.arches.iter().any(is_supported))
            && !excludes.arches.iter().any(is_supported)
    }

    /// Returns whether the rule has this action and errno.
    pub(super) fn has_action(&self, action: &str, errno: Option<u64>) -> bool {
        self.action == action && self.errno_ret.unwrap_or(EPERM) == errno.unwrap_or(EPERM)
    }

    pub(super) fn all_names(&self) -> Vec<String> {
        let single = Some(&self.name).filter(|name| !name.is_empty());
        self.names.iter().chain(single).cloned().collect()
    }

    /// Returns the rule's alternative condition sets. Runtimes AND the conditions, unless two share an argument, in
    /// which case they OR all of them.
    pub(super) fn alternatives(&self) -> Vec<Vec<Condition>> {
        let args: Vec<Condition> = self.args.iter().flatten().map(ForeignCondition::to_condition).collect();
        let is_repeated =
            |condition: &Condition| args.iter().filter(|other| other.index == condition.index).count() > 1;
        if args.iter().any(is_repeated) { args.into_iter().map(|arg| vec![arg]).collect() } else { vec![args] }
    }

    /// Returns whether both rules may match the same arguments.
    pub(super) fn may_overlap(&self, other: &Self) -> bool {
        let ours = self.alternatives();
        let theirs = other.alternatives();
        ours.iter().any(|left| theirs.iter().any(|right| conditions_may_overlap(left, right)))
    }
}

impl ForeignCondition {
    fn to_condition(&self) -> Condition {
        let value = parse_value(&self.value);
        let value_two = parse_value(&self.value_two);
        Condition { index: self.index, value, value_two, op: self.op }
    }
}

/// Conservative check: returns `false` only if one set requires a value that the other rejects.
fn conditions_may_overlap(left: &[Condition], right: &[Condition]) -> bool {
    let contradicts = |left: &Condition, right: &Condition| {
        left.index == right.index && right.op == Operator::Equal && !left.holds(&[right.value; SYSCALL_ARG_COUNT])
    };
    !left.iter().any(|left| right.iter().any(|right| contradicts(left, right) || contradicts(right, left)))
}

/// Parses a value. The Security Profiles Operator writes signed integers.
fn parse_value(value: &Json) -> u64 {
    value.as_u64().or_else(|| value.as_i64().map(i64::cast_unsigned)).unwrap_or_default()
}

/// Parses the seccomp section of a file, selecting the document by `metadata.name` if `name` is given.
pub(super) fn parse(file: &str, text: &str, name: Option<&str>) -> Result<ForeignSeccomp, ProfileError> {
    let mut documents: Vec<Json> = if text.trim_start().starts_with('{') {
        StrictJson::parse(text.as_bytes())?;
        vec![serde_json::from_str(text).map_err(|error| ProfileError::Structure(error.to_string()))?]
    } else {
        let mut report = Report::default();
        let documents = yaml::parse_all(file, text, &mut report);
        report.into_result()?;
        documents.iter().flatten().map(yaml_to_json).collect()
    };

    if documents.len() > 1 {
        documents.retain(|document| seccomp_part(document).get("defaultAction").is_some());
    }

    let mut chosen = documents.iter().filter(|document| name.is_none() || metadata_name(document) == name);
    let (Some(document), None) = (chosen.next(), chosen.next()) else {
        let names: Vec<&str> = documents.iter().filter_map(metadata_name).collect();
        let message = format!("expected one seccomp profile in {file}, which has {names:?}");
        return Err(ProfileError::Mismatch(format!("{message}: choose one with --name")));
    };

    let context = "in a seccomp profile of OCI, Docker or the Security Profiles Operator";
    let seccomp = ForeignSeccomp::deserialize(seccomp_part(document));
    seccomp.map_err(|error| ProfileError::Structure(format!("{error}, {context}")))
}

fn seccomp_part(document: &Json) -> &Json {
    ["/linux/seccomp", "/spec"].iter().find_map(|pointer| document.pointer(pointer)).unwrap_or(document)
}

fn metadata_name(document: &Json) -> Option<&str> {
    document.pointer("/metadata/name")?.as_str()
}

/// Converts YAML to JSON, resolving unquoted scalars to numbers, booleans or null.
fn yaml_to_json(node: &Node) -> Json {
    match &node.value {
        Value::List(items) => items.iter().map(yaml_to_json).collect(),
        Value::Map(members) => members.iter().map(|(name, _, node)| (name.clone(), yaml_to_json(node))).collect(),
        Value::Scalar { .. } if node.is_null() => Json::Null,
        Value::Scalar { text, plain: true } => {
            let value = serde_json::from_str(text).ok().filter(|value: &Json| value.is_number() || value.is_boolean());
            value.unwrap_or_else(|| text.as_str().into())
        }
        Value::Scalar { text, .. } => text.as_str().into(),
    }
}

//! Requires a rule to verify its destination as its Credentials say. With another CA or SPIFFE ID, the rule's author
//! could pose as the host.

use std::collections::BTreeMap;

use kube::ResourceExt;
use nova_kube_api::credential::Credential;
use nova_policy::rules::{Destination, Rule};
use nova_policy::spec::RuleSpec;
use nova_proto::ids::SpiffeId;

/// The verification that each Credential of a namespace requires, by name.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct RequiredServers(BTreeMap<String, Verification>);

#[derive(Clone, PartialEq)]
struct Verification {
    ca: Option<String>,
    spiffe_id: Option<String>,
}

impl RequiredServers {
    pub(super) fn new<'a>(credentials: impl Iterator<Item = &'a Credential>) -> Self {
        let mut servers = BTreeMap::new();
        for credential in credentials {
            let spec = &credential.spec;
            servers
                .insert(credential.name_any(), Verification { ca: spec.ca.clone(), spiffe_id: spec.spiffe_id.clone() });
        }

        Self(servers)
    }

    /// Checks a rule of a Policy. The error is a warning for its status.
    pub(crate) fn check(&self, rule: &RuleSpec) -> Result<(), String> {
        let names = rule.credential.iter().chain(rule.additional_credentials.iter().flatten());
        self.compare(names, rule.to.ca.as_deref(), rule.to.spiffe_id.as_deref())
    }

    /// Checks a rule in force, which the gate may have kept since before a Credential changed.
    pub(crate) fn permits(&self, rule: &Rule) -> bool {
        let Destination::External { ca, spiffe_id, .. } = &rule.to else { return true };
        self.compare(rule.credentials(), ca.as_deref(), spiffe_id.as_ref().map(SpiffeId::as_str)).is_ok()
    }

    fn compare<'a>(
        &self,
        names: impl Iterator<Item = &'a String>,
        ca: Option<&str>,
        spiffe_id: Option<&str>,
    ) -> Result<(), String> {
        for name in names {
            let Some(required) = self.0.get(name) else { continue };
            require_same(name, "ca", required.ca.as_deref(), ca)?;
            require_same(name, "spiffe_id", required.spiffe_id.as_deref(), spiffe_id)?;
        }

        Ok(())
    }
}

/// Checks that `key` has the same value in a rule's `to` as in the Credential `name`.
fn require_same(name: &str, key: &str, required: Option<&str>, written: Option<&str>) -> Result<(), String> {
    match required {
        _ if required == written => Ok(()),
        Some(value) => Err(format!("Credential {name} requires the {key} {value}; set to.{key} to it")),
        None => Err(format!("Credential {name} has no {key}; remove to.{key}, or ask an administrator to set it")),
    }
}

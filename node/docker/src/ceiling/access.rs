//! The grants and secrets that a server passes on.

use std::collections::{BTreeMap, BTreeSet};

use nova_local::secret::{configure_git, placeholder};
use nova_proto::local::{Destination, Grant, Scope, Secret, Workload};
use zeroize::Zeroizing;

use super::grants;
use crate::error::{ApiError, Result};

/// Grants, and the secrets for their hosts.
#[derive(Clone, Default)]
pub struct Access {
    /// The destinations. None is a workload in [`Scope::Own`].
    pub grants: Vec<Grant>,
    /// The secrets. Their `credential` is chosen for each workload.
    pub secrets: Vec<Secret>,
    /// The value of each secret, by variable.
    pub secret_values: BTreeMap<String, Zeroizing<String>>,
    /// See [`Workload::ignored_hosts`].
    pub ignored_hosts: BTreeSet<String>,
}

impl Access {
    /// Gives this access to a new workload, and returns the values of its secrets by credential name.
    pub fn apply(&self, workload: &mut Workload) -> BTreeMap<String, String> {
        workload.grants.extend_from_slice(&self.grants);
        workload.ignored_hosts.clone_from(&self.ignored_hosts);

        let mut values = BTreeMap::new();
        for secret in &self.secrets {
            let credential = format!("{}-{}", secret.placeholder_name(), workload.pod_uid);
            if let Some(value) = self.secret_values.get(&secret.variable) {
                values.insert(credential.clone(), String::clone(value));
            }

            workload.guest.env.insert(secret.variable.clone(), placeholder(secret));
            workload.secrets.push(Secret { credential, ..secret.clone() });
        }

        configure_git(workload);
        values
    }

    /// Returns the access with only these grants, which the caller must check.
    ///
    /// A secret stays for as long as a grant names its host, because it also keeps the app's own credentials from it.
    pub(crate) fn with_grants(&self, grants: Vec<Grant>) -> Self {
        let mut access = Self { grants, secrets: Vec::new(), ..self.clone() };
        for mut secret in self.secrets.iter().cloned() {
            secret.hosts.retain(|host| access.grants.iter().any(|grant| grant.to.is_host(host)));
            if !secret.hosts.is_empty() {
                access.secrets.push(secret);
            }
        }

        access
    }

    /// Fails unless every call that `requested` allows is also allowed by this access.
    pub(crate) fn check_grants(&self, requested: &[Grant], is_any_host_open: bool) -> Result<()> {
        grants::check(requested, &self.grants, is_any_host_open).map_err(ApiError::forbidden)?;

        // A wildcard carries no secret, so it does not cover a grant that would.
        let with_secret = self.to_secret_hosts(requested);
        grants::check(&with_secret, &self.to_secret_hosts(&self.grants), false).map_err(ApiError::forbidden)
    }

    pub(super) fn check(&self, workload: &Workload, is_any_host_open: bool) -> Result<()> {
        let mut external = workload.grants.clone();
        external.retain(|grant| !matches!(&grant.to, Destination::Workload(to) if to.scope == Scope::Own));
        self.check_grants(&external, is_any_host_open)?;

        let expected = self.with_grants(external).secrets;
        if !expected.iter().map(definition).eq(workload.secrets.iter().map(definition)) {
            return Err(ApiError::forbidden("the container's secrets are not those of `nova serve --secret`"));
        }
        Ok(())
    }

    /// Returns the grants that name the host of a secret.
    fn to_secret_hosts(&self, grants: &[Grant]) -> Vec<Grant> {
        let mut named = grants.to_vec();
        named.retain(|grant| self.secrets.iter().any(|secret| secret.is_for(&grant.to)));
        named
    }
}

/// Returns a secret without the fields that differ between workloads and between runs of the server.
fn definition(secret: &Secret) -> Secret {
    Secret { credential: String::new(), watched: None, ..secret.clone() }
}

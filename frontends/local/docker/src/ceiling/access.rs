//! The grants and secrets that a server passes on.

use std::collections::{BTreeMap, BTreeSet};

use nova_local::rules::flag;
use nova_local::secret::{configure_git, placeholder};
use nova_local_api::{Destination, Grant, Scope, Secret, WorkloadSpec};
use zeroize::Zeroizing;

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
    /// See [`WorkloadSpec::ignored_hosts`].
    pub ignored_hosts: BTreeSet<String>,
}

impl Access {
    /// Gives this access to a new workload, and returns the values of its secrets by credential name.
    pub(crate) fn apply(&self, workload: &mut WorkloadSpec) -> BTreeMap<String, String> {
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

    /// Returns the access of a workload that has declined it.
    pub(crate) fn none(&self) -> Self {
        Self { ignored_hosts: self.ignored_hosts.clone(), ..Self::default() }
    }

    /// Fails if `workload` has a grant or a secret that is not listed here, as after a restart with other flags.
    pub(super) fn check(&self, workload: &WorkloadSpec) -> Result<()> {
        for grant in &workload.grants {
            let is_link = matches!(&grant.to, Destination::Workload(to) if to.scope == Scope::Own);
            if !is_link && !self.grants.contains(grant) {
                return Err(ApiError::forbidden(format!("the grant {grant} needs `nova serve {}`", flag(grant))));
            }
        }

        let listed: Vec<_> = self.secrets.iter().map(definition).collect();
        if !workload.secrets.iter().all(|secret| listed.contains(&definition(secret))) {
            return Err(ApiError::forbidden("the container's secrets are not those of `nova serve --secret`"));
        }
        Ok(())
    }
}

/// Returns a secret without the fields that differ between workloads and between runs of the server.
fn definition(secret: &Secret) -> Secret {
    Secret { credential: String::new(), watched: None, ..secret.clone() }
}

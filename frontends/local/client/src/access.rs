//! Gives a workload the grants, presets and secrets that the user has asked for.

use nova_local::grant::{self, GrantError};
use nova_local::rules::{RuleError, check, plan};
use nova_local::secret::SecretError;
use nova_local::shares::SharedPaths;
use nova_local_api::{Destination, Grant, Scheme, Secret, WorkloadSpec};

use crate::grant::{AllowError, parse_allow};
use crate::note::Note;
use crate::preset::{Preset, PresetError};
use crate::secret::{self, SecretFlagError};

/// The access that the flags ask for, as the user wrote it.
#[derive(Clone, Default)]
pub struct AccessRequest {
    /// Grants.
    pub allow: Vec<String>,
    /// The names or paths of presets.
    pub preset: Vec<String>,
    /// Secrets, in the syntax of [`secret`].
    pub secret: Vec<String>,
    /// Results of [`parse_ignored_host`](crate::parse_ignored_host).
    pub ignore_denied: Vec<String>,
}

/// Secret values by credential name.
pub type SecretValues = Vec<(String, zeroize::Zeroizing<Vec<u8>>)>;

/// A grant, preset or secret that a workload cannot have.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    #[error("cannot use the preset {preset}: {cause}")]
    PresetSecret { preset: String, cause: Box<AccessError> },
    #[error("invalid --secret {variable}: the variable is already set; remove it from -e, or list its hosts together")]
    VariableInUse { variable: String },
    #[error("invalid --secret {variable}: it has the same placeholder as {other}; rename one")]
    SamePlaceholder { variable: String, other: String },
    #[error(
        "invalid --secret {variable}: no --allow names https://{host}, and a wildcard carries no secret; check the \
         spelling of both, or add --allow https://{host} to allow every request to it"
    )]
    NoGrant { variable: String, host: String },
    #[error(transparent)]
    Allow(#[from] AllowError),
    #[error(transparent)]
    Preset(#[from] PresetError),
    #[error(transparent)]
    Secret(#[from] SecretFlagError),
    #[error(transparent)]
    SecretFile(#[from] SecretError),
    #[error(transparent)]
    Grant(#[from] GrantError),
    #[error(transparent)]
    Rule(#[from] RuleError),
}

impl AccessRequest {
    /// Sets the grants, secrets and placeholder variables of a new workload, whose name and pod UID are set.
    pub fn configure(
        &self,
        workload: &mut WorkloadSpec,
        shared: &SharedPaths,
        on_note: &dyn Fn(Note<'_>),
    ) -> Result<SecretValues, AccessError> {
        for text in &self.allow {
            workload.grants.push(parse_allow("--allow", text)?);
        }

        // If a URL had a misspelled host, an implied grant would lift the restriction that it was meant to be.
        let implies_grants = !workload.grants.iter().any(is_external_url);

        let mut presets = Vec::new();
        for name in &self.preset {
            let preset = Preset::load(name, workload, shared)?;
            workload.grants.extend_from_slice(&preset.grants);
            workload.ignored_hosts.extend(preset.ignored_hosts.iter().cloned());
            presets.push(preset);
        }
        workload.ignored_hosts.extend(self.ignore_denied.iter().cloned());

        let mut values = SecretValues::new();
        for flag in &self.secret {
            let (secret, value) = secret::read(flag, &workload.pod_uid, shared)?;
            values.push((secret.credential.clone(), value));
            add_secret(workload, secret, implies_grants, on_note)?;
        }
        for preset in &presets {
            let added = add_preset_secrets(workload, preset, shared);
            values.extend(
                added.map_err(|cause| AccessError::PresetSecret {
                    preset: preset.name.clone(),
                    cause: Box::new(cause),
                })?,
            );
        }

        nova_local::secret::configure_git(workload);
        nova_local::secret::check_files(workload, &[])?;
        check(workload)?;
        Ok(values)
    }
}

fn is_external_url(grant: &Grant) -> bool {
    matches!(grant.scheme, Scheme::Http | Scheme::Https) && matches!(grant.to, Destination::Host(_))
}

/// Adds the secrets of `preset` that the user has not replaced. They imply no grants.
fn add_preset_secrets(
    workload: &mut WorkloadSpec,
    preset: &Preset,
    shared: &SharedPaths,
) -> Result<SecretValues, AccessError> {
    let missing: Vec<_> = preset.secrets.iter().filter(|flag| !secret::is_replaced(flag, &workload.secrets)).collect();

    let mut values = SecretValues::new();
    for flag in missing {
        let (secret, value) = secret::read(flag, &workload.pod_uid, shared)?;
        values.push((secret.credential.clone(), value));
        add_secret(workload, secret, false, &|_| {})?;
    }

    Ok(values)
}

fn add_secret(
    workload: &mut WorkloadSpec,
    secret: Secret,
    implies_grants: bool,
    on_note: &dyn Fn(Note<'_>),
) -> Result<(), AccessError> {
    let variable = &secret.variable;
    let previous = workload.guest.env.insert(variable.clone(), nova_local::secret::placeholder(&secret));
    if previous.is_some() {
        return Err(AccessError::VariableInUse { variable: variable.clone() });
    }

    if let Some(other) = workload.secrets.iter().find(|other| other.placeholder_name() == secret.placeholder_name()) {
        return Err(AccessError::SamePlaceholder { variable: variable.clone(), other: other.variable.clone() });
    }

    for host in &secret.hosts {
        if plan::https_ports(&workload.grants, host).is_empty() {
            // An implied grant would have neither the limits nor the addresses of a wildcard for the host's domain.
            let mut covering = workload.grants.iter().filter(|grant| grant.to.includes(host));
            let has_settings = covering.any(|grant| grant.intercepts() || !grant.addresses.is_empty());
            let may_imply = implies_grants && !has_settings;
            if !may_imply {
                return Err(AccessError::NoGrant { variable: variable.clone(), host: host.clone() });
            }

            on_note(Note::ImpliedGrant { host });
            workload.grants.push(grant::parse(&format!("https://{host}"))?);
        }
    }

    workload.secrets.push(secret);
    Ok(())
}

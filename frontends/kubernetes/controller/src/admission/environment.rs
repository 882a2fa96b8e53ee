//! Rejects literal secrets in the environment of a strict namespace's pods, with the node agent's heuristics.

use nova_model::classify_secret;
use serde::Deserialize;

use crate::rejection::{RejectReason, ValidationError};

/// The environment variables of a `v1.Pod`.
#[derive(Deserialize)]
pub(super) struct PodEnvironment {
    spec: PodSpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodSpec {
    containers: Vec<Container>,
    init_containers: Vec<Container>,
    ephemeral_containers: Vec<Container>,
}

#[derive(Deserialize)]
struct Container {
    name: String,
    #[serde(default)]
    env: Vec<Variable>,
}

#[derive(Deserialize)]
struct Variable {
    name: String,
    #[serde(default)]
    value: String,
}

impl PodEnvironment {
    /// Rejects the first variable that holds a secret. The error never includes the value.
    pub(super) fn validate(&self) -> Result<(), ValidationError> {
        validate_list("containers", &self.spec.containers)?;
        validate_list("initContainers", &self.spec.init_containers)?;
        validate_list("ephemeralContainers", &self.spec.ephemeral_containers)
    }
}

fn validate_list(list: &str, containers: &[Container]) -> Result<(), ValidationError> {
    for container in containers {
        for Variable { name, value } in &container.env {
            let Some(kind) = classify_secret(name, value) else { continue };
            let message = format!(
                "this namespace is strict; in spec.{list}[{}], env[{name}].value holds {kind}; replace it with a \
                 Credential, or move it to a ConfigMap if it is not a secret",
                container.name
            );
            return Err(ValidationError::new(RejectReason::SecretValue, message));
        }
    }

    Ok(())
}

//! The credentials of a pull.

use std::io;
use std::path::PathBuf;

use docker_credential::{CredentialRetrievalError, DockerCredential};
use nova_daemon::files::unless_missing;
use serde_json::Value;
use zeroize::Zeroizing;

use crate::transport::Authorization;

/// The key under which `docker login` stores credentials for Docker Hub.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";
/// The user name with which Azure Container Registry accepts an identity token as a password.
const IDENTITY_TOKEN_USER: &str = "00000000-0000-0000-0000-000000000000";

/// The credentials for a registry.
#[derive(Clone)]
pub(crate) enum Login {
    /// None.
    Anonymous,
    /// A user name, with a password or an access token.
    Password { user: String, password: Zeroizing<String> },
    /// An OAuth refresh token for the registry's token service.
    IdentityToken(Zeroizing<String>),
}

/// A failure to read the user's stored credentials.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoginError {
    #[error("failed to read Docker's config.json: {cause}")]
    Config { cause: io::Error },
    #[error("{helper} failed")]
    HelperFailed { helper: String },
    #[error("failed to run docker-credential-{helper}; add its directory to NOVA_PATH, since nova ignores PATH")]
    HelperMissing { helper: String },
    #[error("{}", .0.to_string().to_lowercase())]
    Retrieval(CredentialRetrievalError),
}

impl Login {
    /// Returns the credentials that the user has stored for `registry` with `docker login`, if any.
    pub(crate) fn load(registry: &str) -> Result<Self, LoginError> {
        from_docker_config(if registry == "docker.io" { DOCKER_HUB_KEY } else { registry })
    }

    pub(crate) fn to_authorization(&self) -> Authorization {
        match self.clone() {
            Self::Anonymous => Authorization::Anonymous,
            Self::Password { user, password } => Authorization::Basic { user, password },
            Self::IdentityToken(password) => Authorization::Basic { user: IDENTITY_TOKEN_USER.into(), password },
        }
    }
}

/// Reads Docker's `config.json`, or asks the credential helper that it names.
fn from_docker_config(key: &str) -> Result<Login, LoginError> {
    use CredentialRetrievalError::{HelperCommunicationError, HelperFailure, NoCredentialConfigured};

    let Some(config) = read_config().map_err(|cause| LoginError::Config { cause })? else {
        return Ok(Login::Anonymous);
    };

    match docker_credential::get_credential_from_reader(config.to_string().as_bytes(), key) {
        Ok(DockerCredential::UsernamePassword(user, password)) => {
            Ok(Login::Password { user, password: password.into() })
        }
        Ok(DockerCredential::IdentityToken(token)) => Ok(Login::IdentityToken(token.into())),
        Err(NoCredentialConfigured) => Ok(Login::Anonymous),
        Err(HelperFailure { stdout, .. }) if stdout.contains("credentials not found") => Ok(Login::Anonymous),
        // The helper's output may contain secrets.
        Err(HelperFailure { helper, .. }) => Err(LoginError::HelperFailed { helper }),
        Err(HelperCommunicationError) => {
            let helper = config["credHelpers"][key].as_str().or(config["credsStore"].as_str()).unwrap_or_default();
            Err(LoginError::HelperMissing { helper: helper.to_owned() })
        }
        Err(error) => Err(LoginError::Retrieval(error)),
    }
}

fn read_config() -> io::Result<Option<Value>> {
    let default_dir = std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".docker"));
    let Some(dir) = std::env::var_os("DOCKER_CONFIG").map(PathBuf::from).or(default_dir) else { return Ok(None) };
    let Some(json) = unless_missing(std::fs::read(dir.join("config.json")))? else { return Ok(None) };

    let mut config = serde_json::from_slice(&json)?;
    remove_empty_strings(&mut config);
    Ok(Some(config))
}

/// Docker treats `"auth": ""` as absent, and `docker_credential` does not.
fn remove_empty_strings(value: &mut Value) {
    if let Value::Object(fields) = value {
        fields.retain(|_, field| *field != "");
        fields.values_mut().for_each(remove_empty_strings);
    }
}

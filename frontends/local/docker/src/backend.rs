//! The operations that the `nova` command performs itself, rather than through the node.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;

use nova_images::store::Image;
use nova_local_api::Workload;
use serde::Deserialize;

use crate::ceiling::{Access, Limits};
use crate::error::ApiError;

/// Pulls, builds and checks of the host. The methods may block, and are called from several threads.
pub trait Backend: Send + Sync {
    /// Pulls an image from its registry, without naming it in the store.
    fn pull(&self, name: &str, login: RegistryLogin, report: &(dyn Fn(PullProgress) + Sync))
    -> Result<Image, ApiError>;

    /// Builds an image without naming it. `resolve` supplies each base image, and an error from `output` cancels.
    fn build(
        &self,
        job: BuildJob,
        resolve: &mut dyn FnMut(&str) -> anyhow::Result<Image>,
        output: &mut dyn Write,
    ) -> anyhow::Result<Image>;

    /// Fails if this host cannot run `workload`.
    fn check(&self, workload: &Workload) -> anyhow::Result<()>;

    /// Shows a message to the user who runs the server. It may quote a request.
    fn note(&self, message: &str);
}

/// The credentials for a pull.
pub enum RegistryLogin {
    /// None.
    Anonymous,
    /// Those of the user who runs the server.
    User,
    /// Those that the client has sent.
    Client(Credentials),
}

/// The contents of the `X-Registry-Auth` header. The server's threads wipe the memory that they free.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Credentials {
    /// The user for `password`.
    #[serde(alias = "Username")]
    pub username: Option<String>,
    /// A password or access token.
    #[serde(alias = "Password")]
    pub password: Option<String>,
    /// An OAuth refresh token.
    #[serde(rename = "identitytoken", alias = "IdentityToken")]
    pub identity_token: Option<String>,
    /// A bearer token for the registry.
    #[serde(rename = "registrytoken", alias = "RegistryToken")]
    pub registry_token: Option<String>,
}

/// A step of a pull.
pub struct PullProgress {
    /// The index of the layer that it concerns.
    pub layer: Option<usize>,
    /// A description, such as `Downloading`.
    pub status: String,
    /// The bytes of the layer that have been downloaded.
    pub bytes: Option<u64>,
}

/// A build, after the ceiling has been applied.
pub struct BuildJob {
    /// An untrusted tar archive, which may be compressed.
    pub context: File,
    /// The member of `context` to build, if not the default.
    pub dockerfile: Option<String>,
    /// Values for `ARG`.
    pub args: BTreeMap<String, String>,
    /// The stage to build, if not the last.
    pub target: Option<String>,
    /// Labels of the image.
    pub labels: BTreeMap<String, String>,
    /// Whether to repeat cached steps.
    pub no_cache: bool,
    /// Builds with the same scope share a cache.
    pub cache_scope: String,
    /// The access of `RUN` steps.
    pub access: Access,
    /// The limits of the builder.
    pub limits: Limits,
}

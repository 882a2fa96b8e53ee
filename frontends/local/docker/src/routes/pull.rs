//! `POST /images/create`.

use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::Response;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use bollard_stubs::models::{CreateImageInfo, ProgressDetail};
use nova_images::store::{Image, normalize};
use nova_registry::{Login, PullError, PullErrorKind, PullEvent, PullProgress, pull_from_registry};
use serde::Deserialize;

use super::progress::{self, Progress};
use super::system;
use crate::error::{ApiError, Result};
use crate::http::Request;
use crate::server::Server;
use crate::spec::non_empty;
use crate::state::{parse_reference, repository};

/// The contents of the `X-Registry-Auth` header. The server's threads wipe the memory that they free.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Credentials {
    /// The user for `password`.
    #[serde(alias = "Username")]
    username: Option<String>,
    /// A password or access token.
    #[serde(alias = "Password")]
    password: Option<String>,
    /// An OAuth refresh token.
    #[serde(rename = "identitytoken", alias = "IdentityToken")]
    identity_token: Option<String>,
    /// A bearer token for the registry.
    #[serde(rename = "registrytoken", alias = "RegistryToken")]
    registry_token: Option<String>,
}

/// Sends the events of a pull to its client.
struct PullReporter<'a> {
    server: &'a Server,
    progress: Option<&'a Progress<'a>>,
}

pub(super) fn create(server: Arc<Server>, request: Request) -> Result<Response> {
    if request.param("fromSrc").is_some() {
        return Err(ApiError::new(StatusCode::NOT_IMPLEMENTED, "nova does not implement imports: use a build"));
    }
    system::check_platform(&request)?;

    let image = request.required("fromImage")?;
    parse_reference(image)?;

    let name = full_name(image, request.param("tag"));
    let credentials = credentials(&request);

    progress::respond(move |progress| {
        let previous = server.find_image(&name)?.map(|image| image.id);
        let image = pull(&server, &name, credentials, Some(progress))?;

        // docker-java recognizes these phrases.
        let outcome = if previous == Some(image.id) { "Image is up to date" } else { "Downloaded newer image" };
        let status = Some(format!("Status: {outcome} for {name}"));
        Ok(progress.send(&CreateImageInfo { status, ..CreateImageInfo::default() })?)
    })
}

/// Pulls an image within the ceiling, and names it for this server.
pub(super) fn pull(
    server: &Server,
    name: &str,
    credentials: Option<Login>,
    progress: Option<&Progress<'_>>,
) -> Result<Image> {
    let ceiling = &server.ceiling;
    let name = normalize(name);
    if ceiling.images.contains(&name) {
        return server.image(&name);
    }

    let reference = parse_reference(&name)?;
    let registry = reference.registry();

    // Clients attach the user's credentials to whatever pull a Compose file asks for.
    let may_log_in = ceiling.logins.iter().any(|scope| scope.contains(&reference));
    let login = if may_log_in {
        credentials.unwrap_or(Login::DockerConfig)
    } else if ceiling.registries.iter().any(|scope| scope.contains(&reference)) {
        Login::Anonymous
    } else {
        let remedy = format!("pass --registry {registry} or --image {name} to `nova serve`");
        return Err(ApiError::forbidden(format!("cannot pull {name}: {remedy}")));
    };

    let pulled = pull_from_registry(&server.home, &name, &login, &PullReporter { server, progress });
    let image = match pulled.map_err(to_api_error) {
        Err(error) if !may_log_in => {
            let remedy =
                format!("`nova serve` needs --image for a local image, or --login {registry} for a private one");
            return Err(ApiError::new(error.status, format!("{error} ({remedy})")));
        }
        image => image?,
    };

    server.images.insert(&name, &image.id)?;
    Ok(image)
}

fn to_api_error(error: PullError) -> ApiError {
    match error.kind() {
        PullErrorKind::InvalidName => ApiError::invalid(error),
        // Clients recognize this phrase.
        PullErrorKind::NotFound | PullErrorKind::Denied => ApiError::not_found(format!("No such image: {error}")),
        PullErrorKind::Other => ApiError::internal(error),
    }
}

/// Returns `image` with its tag or digest replaced by `version`.
fn full_name(image: &str, version: Option<&str>) -> String {
    let Some(version) = version else { return normalize(image) };
    let separator = if version.contains(':') { '@' } else { ':' };
    format!("{}{separator}{version}", repository(image))
}

/// Like Docker, ignores a header that is empty or malformed.
fn credentials(request: &Request) -> Option<Login> {
    let header = request.headers.get("x-registry-auth")?.to_str().ok()?;
    let json = BASE64_URL_SAFE_NO_PAD.decode(header.trim_end_matches('=')).ok()?;
    let credentials: Credentials = serde_json::from_slice(&json).ok()?;

    if let Some(token) = non_empty(&credentials.registry_token) {
        return Some(Login::RegistryToken(token.into()));
    }
    if let Some(token) = non_empty(&credentials.identity_token) {
        return Some(Login::IdentityToken(token.into()));
    }

    let password = non_empty(&credentials.password)?;
    Some(Login::Password { user: credentials.username.unwrap_or_default(), password: password.into() })
}

impl PullReporter<'_> {
    fn send(&self, status: &str, layer: Option<usize>, bytes: Option<u64>) {
        let Some(progress) = self.progress else { return };
        let message = CreateImageInfo {
            id: layer.map(|index| format!("layer {}", index + 1)),
            status: Some(status.to_owned()),
            progress_detail: Some(ProgressDetail { current: bytes.map(u64::cast_signed), total: None }),
            error_detail: None,
        };

        // The pull continues without its client, which will probably retry.
        let _ = progress.send(&message);
    }
}

impl PullProgress for PullReporter<'_> {
    fn report(&self, event: PullEvent<'_>) {
        match event {
            PullEvent::Started { .. } => self.send("Pulling", None, None),
            PullEvent::Progress { layer, bytes } => self.send("Downloading", Some(layer), Some(bytes)),
            PullEvent::Verified { layer } => self.send("Download complete", Some(layer), None),
            PullEvent::Converting => self.send("Converting", None, None),
            // It may name the user's mirrors and credential helpers.
            PullEvent::Warning(text) => self.server.note(&format!("warning: {text}")),
        }
    }
}

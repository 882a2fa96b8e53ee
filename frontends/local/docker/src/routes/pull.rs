//! `POST /images/create`.

use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::Response;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use bollard_stubs::models::{CreateImageInfo, ProgressDetail};
use nova_images::store::{Image, normalize};

use super::progress::{self, Progress};
use super::system;
use crate::backend::{Credentials, PullProgress, RegistryLogin};
use crate::error::{ApiError, Result};
use crate::http::Request;
use crate::server::Server;
use crate::state::{parse_reference, repository};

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
    credentials: Option<Credentials>,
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
        credentials.map_or(RegistryLogin::User, RegistryLogin::Client)
    } else if ceiling.registries.iter().any(|scope| scope.contains(&reference)) {
        RegistryLogin::Anonymous
    } else {
        let remedy = format!("pass --registry {registry} or --image {name} to `nova serve`");
        return Err(ApiError::forbidden(format!("cannot pull {name}: {remedy}")));
    };

    let image = match server.backend.pull(&name, login, &|step| report(progress, step)) {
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

fn report(progress: Option<&Progress<'_>>, step: PullProgress) {
    let message = CreateImageInfo {
        id: step.layer.map(|index| format!("layer {}", index + 1)),
        status: Some(step.status),
        progress_detail: Some(ProgressDetail { current: step.bytes.map(u64::cast_signed), total: None }),
        error_detail: None,
    };

    // The pull continues without its client, which will probably retry.
    if let Some(progress) = progress {
        let _ = progress.send(&message);
    }
}

/// Returns `image` with its tag or digest replaced by `version`.
fn full_name(image: &str, version: Option<&str>) -> String {
    let Some(version) = version else { return normalize(image) };
    let separator = if version.contains(':') { '@' } else { ':' };
    format!("{}{separator}{version}", repository(image))
}

/// Like Docker, ignores a header that is empty or malformed.
fn credentials(request: &Request) -> Option<Credentials> {
    let header = request.headers.get("x-registry-auth")?.to_str().ok()?;
    let json = BASE64_URL_SAFE_NO_PAD.decode(header.trim_end_matches('=')).ok()?;
    let mut credentials: Credentials = serde_json::from_slice(&json).ok()?;

    let mut has_secret = false;
    for secret in [&mut credentials.password, &mut credentials.identity_token, &mut credentials.registry_token] {
        secret.take_if(|secret| secret.is_empty());
        has_secret |= secret.is_some();
    }
    has_secret.then_some(credentials)
}

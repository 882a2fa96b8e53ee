//! The endpoints.

mod archive;
mod attach;
mod build;
mod containers;
mod create;
mod exec;
mod images;
mod lifecycle;
mod logs;
mod networks;
mod progress;
mod pull;
mod system;
mod volumes;
mod wait;

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::http::{Method, StatusCode, Uri};
use axum::middleware::{Next, from_fn, map_request};
use axum::response::Response;
use axum::routing::{MethodFilter, on};
use futures_util::StreamExt;
use tokio::task::spawn_blocking;

use crate::error::{ApiError, Result};
use crate::http::Request;
use crate::server::Server;

const DELETE: MethodFilter = MethodFilter::DELETE;
const GET: MethodFilter = MethodFilter::GET;
const HEAD: MethodFilter = MethodFilter::HEAD;
const POST: MethodFilter = MethodFilter::POST;
const PUT: MethodFilter = MethodFilter::PUT;

/// A handler. It runs to completion on a blocking thread, even if its client disconnects.
type Handler = fn(Arc<Server>, Request) -> Result<Response>;

const ROUTES: &[(MethodFilter, &str, Handler)] = &[
    (GET, "/_ping", system::ping),
    (GET, "/version", system::version),
    (GET, "/info", system::info),
    (GET, "/events", system::events),
    (GET, "/containers/json", containers::list),
    (POST, "/containers/create", create::create),
    (GET, "/containers/{name}/json", containers::inspect),
    (POST, "/containers/{name}/rename", containers::rename),
    (POST, "/containers/{name}/start", lifecycle::start),
    (POST, "/containers/{name}/stop", lifecycle::stop),
    (POST, "/containers/{name}/restart", lifecycle::restart),
    (POST, "/containers/{name}/kill", lifecycle::kill),
    (DELETE, "/containers/{name}", lifecycle::remove),
    (POST, "/containers/{name}/wait", wait::wait),
    (GET, "/containers/{name}/logs", logs::logs),
    (POST, "/containers/{name}/attach", attach::attach),
    (POST, "/containers/{name}/resize", attach::resize),
    (HEAD, "/containers/{name}/archive", archive::stat),
    (GET, "/containers/{name}/archive", archive::download),
    (PUT, "/containers/{name}/archive", archive::upload),
    (POST, "/containers/{name}/exec", exec::create),
    (POST, "/exec/{name}/start", exec::start),
    (POST, "/exec/{name}/resize", exec::resize),
    (GET, "/exec/{name}/json", exec::inspect),
    (GET, "/images/json", images::list),
    (POST, "/images/create", pull::create),
    (GET, "/images/{*name}", inspect_image),
    (DELETE, "/images/{*name}", images::remove),
    (POST, "/build", build::build),
    (GET, "/networks", networks::list),
    (POST, "/networks/create", networks::create),
    (GET, "/networks/{name}", networks::inspect),
    (POST, "/networks/{name}/connect", networks::connect),
    (DELETE, "/networks/{name}", networks::remove),
    (GET, "/volumes", volumes::list),
    (POST, "/volumes/create", volumes::create),
    (GET, "/volumes/{name}", volumes::inspect),
    (DELETE, "/volumes/{name}", volumes::remove),
    (GET, "/plugins/{name}/json", inspect_plugin),
];

pub(crate) fn router(server: Arc<Server>) -> Router {
    let mut router = Router::new();
    for &(method, path, handler) in ROUTES {
        router = router.route(path, on(method, move |State(server), request| call(handler, server, request)));
    }
    let router = router.fallback(fallback).method_not_allowed_fallback(fallback).with_state(server);

    // A router's own layers run after it has chosen the route.
    Router::new().fallback_service(router).layer(map_request(strip_version)).layer(from_fn(log_request))
}

/// Logs no query, header, body or error message, since these can have build arguments, logins and variables.
async fn log_request(request: axum::extract::Request, next: Next) -> Response {
    let method = request.method().clone();
    let path = request.uri().path().to_owned();
    tracing::debug!(%method, path, "received a request");

    let response = next.run(request).await;
    tracing::debug!(%method, path, status = response.status().as_u16(), "responded");
    response
}

async fn call(handler: Handler, server: Arc<Server>, request: Request) -> Result<Response> {
    let task = spawn_blocking(move || {
        let result = handler(Arc::clone(&server), request);

        // Frameworks hide errors, and only the user who runs the server can raise the ceiling.
        if let Err(error) = &result
            && error.status == StatusCode::FORBIDDEN
        {
            server.note(&format!("refused a request: {error}"));
        }
        result
    });

    task.await.map_err(ApiError::internal)?
}

/// Removes a prefix such as `/v1.47`. All versions get the same responses.
async fn strip_version(mut request: axum::extract::Request) -> axum::extract::Request {
    let target = request.uri().path_and_query().map_or("", |target| target.as_str());
    if let Some(rest) = target.strip_prefix("/v1.")
        && let Ok(uri) = rest.trim_start_matches(|c: char| c.is_ascii_digit()).parse()
    {
        *request.uri_mut() = uri;
    }

    request
}

/// The name of an image has slashes, and the router allows a wildcard only at the end of a path.
fn inspect_image(server: Arc<Server>, request: Request) -> Result<Response> {
    match request.name.strip_suffix("/json") {
        Some(name) => images::inspect(&server, name),
        None => Err(not_implemented(&Method::GET, &format!("/images/{}", request.name))),
    }
}

/// `docker inspect` tries every kind of object, and reports a missing one only if none of them has another error.
fn inspect_plugin(_server: Arc<Server>, request: Request) -> Result<Response> {
    Err(ApiError::not_found(format!("plugin {} not found", request.name)))
}

async fn fallback(State(server): State<Arc<Server>>, method: Method, uri: Uri, body: Body) -> ApiError {
    // A client that is still sending would see a broken pipe instead of the error.
    let mut chunks = body.into_data_stream();
    while let Some(Ok(_)) = chunks.next().await {}

    // Some clients hide this error.
    let error = not_implemented(&method, uri.path());
    let note = format!("refused a request: {error}");
    spawn_blocking(move || server.note(&note));
    error
}

fn not_implemented(method: &Method, path: &str) -> ApiError {
    let remedy = match path.rsplit('/').next().unwrap_or_default() {
        "pause" | "unpause" => "stop and start the container instead",
        "disconnect" => "recreate the container without the network",
        "load" => "run `nova load`, and pass the image to `nova serve --image`",
        "session" | "grpc" => "set DOCKER_BUILDKIT=0 to build without BuildKit",
        "auth" => "pass the registry to `nova serve --login`",
        _ => "docs/reference/local/docker-api.md lists the supported endpoints",
    };
    ApiError::new(StatusCode::NOT_IMPLEMENTED, format!("nova does not implement {method} {path}: {remedy}"))
}

//! Pulls from registries that fail or lie, which a real one cannot be made to do, and the blob cache.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;

use nova_testkit::oci::{self, Image, Layer};
use nova_testkit::programs::try_run;
use nova_testkit::wait_until;
use serde_json::json;

use crate::images::{Cache, image_with};

/// A registry that serves the blobs of a layout in every repository.
struct ScriptedRegistry {
    host: String,
    layout: tempfile::TempDir,
    requests: Arc<Mutex<Vec<String>>>,
}

/// A request, and the correct response to it.
struct Exchange {
    request: String,
    /// The number of earlier requests with the same first line.
    attempt: usize,
    response: Vec<u8>,
}

impl ScriptedRegistry {
    fn start(mut respond: impl FnMut(Exchange) -> Vec<u8> + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let host = listener.local_addr().unwrap().to_string();
        let registry = Self { host, layout: tempfile::tempdir().unwrap(), requests: Arc::default() };

        let layout = registry.layout.path().to_owned();
        let requests = Arc::clone(&registry.requests);
        thread::spawn(move || {
            for mut client in listener.incoming().map(Result::unwrap) {
                let Some(request) = read_request(&client) else { continue };
                let attempt = count(&requests, request.lines().next().unwrap());
                requests.lock().unwrap().push(request.clone());

                let response = serve_blob(&layout, &request);
                let _ = client.write_all(&respond(Exchange { request, attempt, response }));
            }
        });

        registry
    }

    /// Adds an image, and returns the command that pulls it.
    fn add(&self, repository: &str, image: &Image) -> String {
        let manifest = image.write_blobs(self.layout.path());
        format!("pull {}/{repository}@{}", self.host, manifest["digest"].as_str().unwrap())
    }

    fn count(&self, text: &str) -> usize {
        count(&self.requests, text)
    }
}

impl Exchange {
    fn has(&self, text: &str) -> bool {
        self.request.contains(text)
    }

    fn without_last(&self, bytes: usize) -> Vec<u8> {
        self.response[..self.response.len() - bytes].to_vec()
    }
}

fn count(requests: &Mutex<Vec<String>>, text: &str) -> usize {
    requests.lock().unwrap().iter().filter(|request| request.contains(text)).count()
}

/// Returns the head and the body, or `None` for a TLS handshake.
fn read_request(client: &TcpStream) -> Option<String> {
    let mut reader = BufReader::new(client);
    reader.fill_buf().ok()?.first().filter(|byte| byte.is_ascii_uppercase())?;

    let mut request = String::new();
    while reader.read_line(&mut request).ok()? > 2 {}

    let length = header(&request, "content-length: ").map_or(0, |length| length.parse().unwrap());
    reader.take(length).read_to_string(&mut request).ok()?;
    Some(request)
}

fn header<'a>(request: &'a str, prefix: &str) -> Option<&'a str> {
    request.lines().find_map(|line| line.strip_prefix(prefix))
}

fn serve_blob(layout: &Path, request: &str) -> Vec<u8> {
    let digest = request.split(' ').nth(1).unwrap().rsplit('/').next().unwrap();
    let Ok(blob) = fs::read(oci::blob_path(layout, digest)) else { return reply("404 Not Found", b"") };
    let Some(range) = header(request, "range: bytes=") else { return reply("200 OK", &blob) };

    let start: usize = range.trim_end_matches('-').parse().unwrap();
    reply(&format!("206 Partial\r\ncontent-range: bytes {range}{}/*", blob.len() - 1), &blob[start..])
}

fn reply(head: &str, body: &[u8]) -> Vec<u8> {
    [format!("HTTP/1.0 {head}\r\ncontent-length: {}\r\n\r\n", body.len()).as_bytes(), body].concat()
}

fn first_layer(image: &Image) -> String {
    oci::digest(&image.layers[0])
}

fn cached_blob(cache: &Cache, digest: &str) -> PathBuf {
    cache.path(&format!("home/images/blobs/{}/data", &digest["sha256:".len()..]))
}

fn with_logins(cache: &Cache, args: &str, auths: serde_json::Value) -> Command {
    fs::write(cache.path("config.json"), json!({"auths": auths}).to_string()).unwrap();
    let mut command = cache.command(args);
    command.env("DOCKER_CONFIG", cache.path(""));
    command
}

#[test]
#[ignore = "needs root and nova tools"]
fn retries_and_resumes() {
    let image = image_with("contents");
    let layer = first_layer(&image);
    let registry = ScriptedRegistry::start(move |exchange| match exchange.attempt {
        0 if exchange.has("/manifests/") => Vec::new(),
        0 if exchange.has(&layer) => exchange.without_last(1000),
        1 if exchange.has(&layer) => reply("429 Too Many Requests\r\nretry-after: 86400", b""),
        _ => exchange.response,
    });

    let cache = Cache::new();
    let pull = registry.add("app", &image);
    cache.assert_error(&pull, "429 Too Many Requests; try again later");

    assert_eq!(cache.nova(&pull), image.id());
    assert_eq!(registry.count(&format!("range: bytes={}-", image.layers[0].len() - 1000)), 2);
}

#[test]
#[ignore = "needs root and nova tools"]
fn restarts_if_range_is_ignored() {
    let image = image_with("contents");
    let layer = image.layers[0].clone();
    let registry = ScriptedRegistry::start(move |exchange| match exchange.attempt {
        _ if !exchange.has(&oci::digest(&layer)) => exchange.response,
        0 => exchange.without_last(1000),
        _ => reply("200 OK", &layer),
    });

    assert_eq!(Cache::new().nova(&registry.add("app", &image)), image.id());
}

#[test]
#[ignore = "needs root and nova tools"]
fn renews_tokens_with_oauth() {
    let tokens = ScriptedRegistry::start(|exchange| match exchange.attempt {
        _ if !exchange.has("POST") || !exchange.has("refresh_token=identity&scope=x") => reply("401 Unauthorized", b""),
        0 => reply("503 Unavailable", b""),
        serial => reply("200 OK", json!({"access_token": serial.to_string()}).to_string().as_bytes()),
    });

    // Each token is valid once.
    let challenge = format!("401 Unauthorized\r\nwww-authenticate: Bearer scope=x,realm=\"http://{}/\"", tokens.host);
    let mut serial = 1;
    let registry = ScriptedRegistry::start(move |exchange| {
        let is_valid = exchange.has(&format!("Bearer {serial}"));
        serial += usize::from(is_valid);
        if is_valid || exchange.has("/v2/ ") { exchange.response } else { reply(&challenge, b"") }
    });

    let cache = Cache::new();
    let pull = registry.add("app", &image_with(""));
    let mut command = with_logins(&cache, &pull, json!({&registry.host: {"identitytoken": "identity"}}));
    try_run(command.env("NOVA_PULL_HOSTS", "127.0.0.1")).unwrap();
}

#[test]
#[ignore = "needs root and nova tools"]
fn mirror_gets_only_its_own_login() {
    let [mirror, registry] = [(); 2].map(|()| {
        ScriptedRegistry::start(|exchange| match exchange.has("authorization") {
            true => exchange.response,
            false => reply("401 Unauthorized\r\nwww-authenticate: Basic", b""),
        })
    });

    let cache = Cache::new();
    mirror.add("app", &image_with(""));
    let args = registry.add("app", &image_with(""));
    let setting = format!("{}={}", registry.host, mirror.host);
    let pull = |host: &str| {
        let mut command = with_logins(&cache, &args, json!({host: {"auth": "YTpi"}}));
        try_run(command.env("NOVA_REGISTRY_MIRRORS", &setting)).unwrap()
    };

    pull(&registry.host);
    assert!(mirror.count("/manifests/") > 0);
    assert_eq!(mirror.count("authorization"), 0);

    let before = registry.count("GET");
    pull(&mirror.host);
    assert_eq!(registry.count("GET"), before);
}

#[test]
#[ignore = "needs root and nova tools"]
fn shares_repairs_and_collects_layers() {
    let cache = Cache::new();
    let registry = ScriptedRegistry::start(|exchange| exchange.response);
    let [one, two, three] = ["1", "2", "3"].map(|name| image_with("base").layer(Layer::new().dir(name, 0o755)));
    let base = first_layer(&one);

    cache.nova(&registry.add("app", &one));
    cache.nova(&registry.add("other", &two));
    assert_eq!(registry.count(&format!("GET /v2/other/blobs/{base}")), 0);

    fs::write(cached_blob(&cache, &base), "corrupt").unwrap();
    cache.nova(&registry.add("app", &three));

    cache.nova(&format!("rmi {} {}", one.id(), three.id()));
    assert_eq!(fs::read(cached_blob(&cache, &base)).unwrap(), one.layers[0]);
    cache.nova(&format!("rmi {}", two.id()));
    assert_eq!(fs::read_dir(cache.path("home/images/blobs")).unwrap().count(), 0);
}

#[test]
#[ignore = "needs root and nova tools"]
fn collection_spares_running_pulls() {
    let image = image_with("contents");
    let layer = first_layer(&image);
    let (release, released) = mpsc::channel::<()>();
    let registry = ScriptedRegistry::start(move |exchange| {
        if exchange.has(&layer) {
            let _ = released.recv();
        }
        exchange.response
    });

    let cache = Cache::new();
    let pulls = [(); 2].map(|()| cache.command(&registry.add("app", &image)));
    let pulls = pulls.map(|mut command| thread::spawn(move || try_run(&mut command)));
    wait_until("the download starts", || registry.count(&first_layer(&image)) > 0);

    cache.nova("rmi --dangling");
    drop(release);
    for pull in pulls {
        pull.join().unwrap().unwrap();
    }
    assert_eq!(registry.count(&first_layer(&image)), 1);
}

#[test]
#[ignore = "needs root and nova tools"]
fn digests_do_not_unlock_cache() {
    let image = image_with("private");
    let missing = format!("/v2/thief/blobs/{}", first_layer(&image));

    // The hostile registry confirms that it has the layer.
    let [honest, hostile] = [missing.clone(), format!("GET {missing}")].map(|refused| {
        ScriptedRegistry::start(move |it| if it.has(&refused) { reply("404 Not Found", b"") } else { it.response })
    });

    let cache = Cache::new();
    cache.nova(&honest.add("private", &image));
    for registry in [honest, hostile] {
        cache.assert_error(&registry.add("thief", &image), "has no such image");
    }
}

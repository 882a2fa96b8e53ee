//! The images that `docs/platforms.md` lists as tested. Each row is an image that behaves like the official one, and
//! a smoke test that must pass under plain crun and under `nova run`. No row has proxy settings.

mod runtime;
mod stack;

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;

use nova_testkit::oci::{self, Image, Layer};
use nova_testkit::programs::{installed, try_run};
use nova_testkit::wait_for_within;
use serde_json::json;

use self::runtime::{Options, compare};
use crate::common::{Host, Output, TIMEOUT};

/// Scripts and sources of the images.
const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compat");

#[test]
#[ignore = "needs root and nova tools"]
fn busybox() {
    let Some(host) = Host::enter(&busybox) else { return };
    compare(&host, &oci::busybox(), Options { nova: "--allow api.example.com", ..Options::default() }, |runtime| {
        let script = "echo $$ $(id -un); su -s /bin/sh -c 'touch /tmp/a /dev/shm/a; id -u' nobody
                      wget -qO- http://api.example.com/; echo failing >&2; exit 7";
        let output = runtime.run(&["sh", "-ec", script]);
        assert_eq!((output.code, output.stdout.as_str()), (Some(7), "1 root\n65534\nok\n"), "{output:#?}");
        assert!(output.stderr.contains("failing\n"), "{output:#?}");
    });
}

#[test]
#[ignore = "variants: needs root, QEMU, crun, docker-registry and nginx"]
fn nginx() {
    let Some(host) = Host::enter(&nginx) else { return };
    let config = "user nobody nogroup; pid /tmp/nginx.pid; error_log /var/log/nginx/error.log notice; events {}
                  http { access_log /var/log/nginx/access.log; server { listen 80; listen [::]:80; root /srv; } }";
    let layer = Layer::new()
        .program("nginx")
        .file("etc/nginx/nginx.conf", 0o644, config)
        .file("srv/index.html", 0o644, "welcome")
        .dir("var/lib/nginx", 0o755)
        .symlink("var/log/nginx/access.log", "/dev/stdout")
        .symlink("var/log/nginx/error.log", "/dev/stderr");

    let image = oci::busybox().layer(layer).config("Cmd", ["nginx", "-g", "daemon off;"]);
    let image = image.config("StopSignal", "SIGQUIT").config("ExposedPorts", json!({"80/tcp": {}}));
    compare(&host, &image, Options { port: Some(80), ..Options::default() }, |runtime| {
        let response = exchange(runtime.start(), b"GET /?smoke HTTP/1.0\r\n\r\n", "welcome");
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        let processes = success(runtime.exec(&["ps"]));
        assert!(processes.lines().any(|line| line.contains("nobody") && line.contains("worker")), "{processes}");
        let logs = runtime.stop();
        assert!(logs.stderr.contains("(SIGQUIT) received"), "{logs:#?}");
        assert!(success(logs).contains("GET /?smoke"));
    });
}

#[test]
#[ignore = "variants: needs root, QEMU, crun, docker-registry and Redis"]
fn redis() {
    let Some(host) = Host::enter(&redis) else { return };
    let entrypoint = "#!/bin/sh -e\nfind . ! -user nobody -exec chown nobody {} +
                      exec /usr/bin/setpriv --reuid nobody --regid nogroup --clear-groups \"$@\"";
    let layer = Layer::new().program("redis-check-rdb").program("setpriv").file("entrypoint", 0o755, entrypoint);
    let image = oci::busybox()
        .layer(layer.symlink("usr/bin/redis-server", "redis-check-rdb").dir("data", 0o755))
        .config("Entrypoint", ["/entrypoint"])
        .config("Cmd", ["redis-server", "--protected-mode", "no"])
        .config("WorkingDir", "/data")
        .config("Volumes", json!({"/data": {}}));

    compare(&host, &image, Options { port: Some(6379), volume: Some("/data"), ..Options::default() }, |runtime| {
        exchange(runtime.start(), b"SET key kept\r\n", "+OK");
        assert!(success(runtime.stop()).contains("DB saved on disk"));
        exchange(runtime.start(), b"GET key\r\n", "kept");
        assert_eq!(success(runtime.exec(&["stat", "-c", "%U", "/data/dump.rdb"])), "nobody\n");
        success(runtime.stop());
    });
}

#[test]
#[ignore = "images: needs root, QEMU, crun, docker-registry and mmdebstrap"]
fn postgres() {
    const DATA: &str = "/var/lib/postgresql/data";
    let layers = debian_layers("postgresql");
    let Some(host) = Host::enter(&postgres) else { return };
    let image = debian(&host, &layers)
        .layer(Layer::new().copy(format!("{FILES}/postgres.sh"), "entrypoint"))
        .env(&format!("PGDATA={DATA}"))
        .config("Entrypoint", ["/entrypoint"])
        .config("Cmd", ["postgres"])
        .config("StopSignal", "SIGINT")
        .config("Volumes", json!({DATA: {}}));

    let options = Options { env: &["POSTGRES_PASSWORD=secret"], port: Some(5432), volume: Some(DATA), nova: "" };
    compare(&host, &image, options, |runtime| {
        for (statement, result) in [("create table t as select 42", "SELECT 1\n"), ("table t", "42\n")] {
            // Localhost needs no password, so a client of the published port must not appear to come from there.
            exchange(runtime.start(), b"\0\0\0\x17\0\x03\0\0user\0postgres\0\0", "SCRAM-SHA-256");
            assert_eq!(
                success(runtime.exec(&["psql", "-h", "127.0.0.1", "-U", "postgres", "-Atc", statement])),
                result
            );

            let logs = runtime.stop();
            assert!(logs.code == Some(0) && logs.stderr.contains("fast shutdown request"), "{logs:#?}");
        }
    });
}

#[test]
#[ignore = "images: needs root, QEMU, crun, docker-registry and mmdebstrap"]
fn python() {
    let layers = debian_layers("python3-pip");
    let Some(host) = Host::enter(&python) else { return };
    let image = debian(&host, &layers).env("PIP_BREAK_SYSTEM_PACKAGES=1");
    let script = "pip install -q hello; python3 -c 'import hello, multiprocessing; multiprocessing.Lock()'";
    assert_fetches(&host, &image, "--preset pypi", &["sh", "-ec", script], "pypi");
}

#[test]
#[ignore = "images: needs root, QEMU, crun, docker-registry and mmdebstrap"]
fn node() {
    let layers = debian_layers("npm");
    let Some(host) = Host::enter(&node) else { return };
    let image = debian(&host, &layers).config("WorkingDir", "/app");
    let script = "npm install --no-audit @scope/hello >&2; node -e 'require(\"@scope/hello\")'";
    assert_fetches(&host, &image, "--preset npm", &["sh", "-ec", script], "npm");
}

#[test]
#[ignore = "images: needs root, QEMU, crun, docker-registry, mmdebstrap and git"]
fn git() {
    let layers = debian_layers("git");
    let Some(host) = Host::enter(&git) else { return };
    let script = "git clone -q https://github.com/acme/hello.git; cat hello/greeting";
    assert_fetches(&host, &debian(&host, &layers), "--preset github-read", &["sh", "-ec", script], "git");
}

#[test]
#[ignore = "images: needs root, QEMU, crun, docker-registry and mmdebstrap"]
fn apt() {
    let layers = debian_layers("");
    let Some(host) = Host::enter(&apt) else { return };
    let sources = "deb [trusted=yes] http://deb.debian.org/debian bookworm main\n";
    let image = debian(&host, &layers).layer(Layer::new().file("etc/apt/sources.list", 0o644, sources));
    let script = "apt-get update >&2; apt-get install -y hello >&2; hello";
    assert_fetches(&host, &image, "--preset apt", &["sh", "-ec", script], "apt");
}

#[test]
#[ignore = "images: needs root, QEMU, crun, docker-registry, mmdebstrap and a JDK"]
fn java() {
    let layers = debian_layers("default-jre-headless");
    let Some(host) = Host::enter(&java) else { return };
    let build = "javac --release 17 -d . \"$0/Fetch.java\"
                 keytool -importcert -noprompt -file \"$1\" -keystore cacerts -storetype JKS -storepass changeit";
    let mut sh = Command::new("sh");
    try_run(sh.args(["-ec", build, FILES]).arg(host.internet_dir().join("ca.pem")).current_dir(host.dir())).unwrap();
    let app = Layer::new().copy(host.dir().join("Fetch.class"), "app/Fetch.class");
    let image = debian(&host, &layers).layer(app.copy(host.dir().join("cacerts"), "etc/ssl/certs/java/cacerts"));
    let image = image.config("WorkingDir", "/app").config("User", "nobody").config("Cmd", ["java", "Fetch"]);
    assert_fetches(&host, &image, "--allow 'GET https://api.example.com/greeting'", &[], "greeting");
}

#[test]
#[ignore = "images: needs root, QEMU, crun, docker-registry and Go"]
fn go_scratch() {
    let Some(host) = Host::enter(&go_scratch) else { return };
    let mut go = Command::new(installed("go"));
    go.args(["build", "-o", "fetch", &format!("{FILES}/fetch.go")]).env("CGO_ENABLED", "0");
    try_run(go.current_dir(host.dir())).unwrap();
    let image = Image::new().layer(trust(&host).copy(host.dir().join("fetch"), "fetch"));
    let image = image.config("Entrypoint", ["/fetch"]).config("User", "65532:65532");
    assert_fetches(&host, &image, "--allow 'GET https://api.example.com/greeting'", &[], "greeting");
}

/// Publishes a package with `publish.sh`, and asserts that the container fetches it and prints its greeting.
fn assert_fetches(host: &Host, image: &Image, grants: &'static str, command: &[&str], kind: &str) {
    let mut publish = Command::new("sh");
    try_run(publish.args([&format!("{FILES}/publish.sh"), kind]).current_dir(host.internet_dir().join("www"))).unwrap();
    compare(host, image, Options { nova: grants, ..Options::default() }, |runtime| {
        assert_eq!(success(runtime.run(command)), "hello\n");
    });
}

#[track_caller]
fn success(output: Output) -> String {
    assert_eq!(output.code, Some(0), "{}{}", output.stdout, output.stderr);
    output.stdout
}

/// Repeats a request until the server is up and its response contains `expected`. Returns the response.
#[track_caller]
fn exchange(address: SocketAddr, request: &[u8], expected: &str) -> String {
    let attempt = || {
        let mut stream = TcpStream::connect(address).ok()?;
        let mut response = String::new();
        let mut buffer = [0; 4096];
        stream.set_read_timeout(Some(TIMEOUT)).and_then(|()| stream.write_all(request)).ok()?;

        while !response.contains(expected) {
            let length = stream.read(&mut buffer).ok().filter(|length| *length > 0)?;
            response += &String::from_utf8_lossy(&buffer[..length]);
        }

        Some(response)
    };
    wait_for_within(TIMEOUT, &format!("{address} answers {expected:?}"), attempt)
}

/// Returns a layer in which the simulated internet's CA stands for the public ones.
fn trust(host: &Host) -> Layer {
    Layer::new().copy(host.internet_dir().join("ca.pem"), "etc/ssl/certs/ca-certificates.crt")
}

fn debian(host: &Host, layers: &[PathBuf]) -> Image {
    layers.iter().fold(Image::new(), |image, path| image.layer(fs::read(path).unwrap())).layer(trust(host))
}

/// Returns the base layer and, if a package is named, a layer with it. They are built on first use, which needs the
/// real network, and kept in xtask's cache.
fn debian_layers(package: &str) -> Vec<PathBuf> {
    let script = Path::new(FILES).join("layer.sh");
    let cache =
        std::env::var_os("XDG_CACHE_HOME").map_or_else(|| std::env::home_dir().unwrap().join(".cache"), PathBuf::from);
    let dir = cache.join(format!("nova-runtime/layers-{}", &oci::digest(&fs::read(&script).unwrap())[7..19]));
    fs::create_dir_all(&dir).unwrap();
    let lock = File::open(&dir).unwrap();
    lock.lock().unwrap();

    let build = |name: &str, args: &[&str]| {
        let path = dir.join(name).with_extension("tar");
        if !path.exists() {
            let mut command = Command::new("nice");
            command.args(["unshare", "--mount", "--pid", "--fork", "--mount-proc", "sh"]).arg(&script);
            try_run(command.arg(dir.join("partial")).args(args)).unwrap();
            fs::rename(dir.join("partial"), &path).unwrap();
        }

        path
    };

    let base = build("base", &[]);
    let added = (!package.is_empty()).then(|| build(package, &[base.to_str().unwrap(), package]));
    [base].into_iter().chain(added).collect()
}

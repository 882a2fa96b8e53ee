//! Pulls from a real registry, Debian's `docker-registry`.

use std::fs;
use std::io::{BufRead, BufReader, Write, copy};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;

use nova_testkit::namespaces::ip;
use nova_testkit::oci::{self, Image};
use nova_testkit::programs::{KillOnDrop, installed, try_run, write_script};
use nova_testkit::wait_until;
use serde_json::{Value, json};

use crate::common::{Host, UPSTREAM};
use crate::images::image_with;

const PORT: u16 = 5000;
const CREDENTIALS: &str = "alice:hunter2";
const HTPASSWD: &str = "alice:$2b$04$YKYFFZNGuhmfezOL8CldOOd/vd..yjkeg4SKvJatl6o5ba7mgmhwy\n";

/// A registry in a test's namespaces.
pub(crate) struct Registry {
    address: String,
    dir: PathBuf,
    _process: KillOnDrop,
}

impl Registry {
    /// Starts a registry on loopback, with plain HTTP.
    pub(crate) fn start(host: &Host) -> Self {
        Self::start_with(host, Command::new(installed("docker-registry")), "127.0.0.1", json!({}))
    }

    /// Like [`Self::start`], and requires [`CREDENTIALS`].
    pub(crate) fn start_private(host: &Host) -> Self {
        let auth = json!({"auth": {"htpasswd": {"realm": "test", "path": "htpasswd"}}});
        Self::start_with(host, Command::new(installed("docker-registry")), "127.0.0.1", auth)
    }

    fn start_with(host: &Host, mut command: Command, ip: &str, mut config: Value) -> Self {
        let dir = host.dir().join("registry");
        let address = format!("{ip}:{PORT}");
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("htpasswd"), HTPASSWD).unwrap();
        config["version"] = "0.1".into();
        config["storage"] = json!({"filesystem": {"rootdirectory": dir}});
        config["http"]["addr"] = address.as_str().into();
        fs::write(dir.join("config.yml"), config.to_string()).unwrap();
        command.args(["serve", "config.yml"]).current_dir(&dir).stdout(Stdio::null()).stderr(Stdio::null());
        let process = KillOnDrop(command.spawn().unwrap());
        wait_until("the registry listens", || TcpStream::connect(&address).is_ok());
        Self { address, dir, _process: process }
    }

    /// Pushes an image, and returns its full name.
    pub(crate) fn push(&self, image: &Image, name: &str) -> String {
        self.push_layout(&image.write(&self.dir.join("layout")), name, "--preserve-digests")
    }

    fn push_layout(&self, layout: &str, name: &str, option: &str) -> String {
        let name = format!("{}/{name}", self.address);
        let mut skopeo = Command::new(installed("skopeo"));
        skopeo.args(["copy", "--all", "--dest-tls-verify=false", "--dest-creds", CREDENTIALS, option, layout]);
        try_run(skopeo.arg(format!("docker://{name}"))).unwrap();
        name
    }

    fn blob(&self, digest: &str) -> PathBuf {
        self.dir.join(format!("docker/registry/v2/blobs/sha256/{}/{}/data", &digest[7..9], &digest[7..]))
    }
}

#[test]
#[ignore = "needs root and nova tools"]
fn uses_docker_credentials() {
    let Some(host) = Host::enter(&uses_docker_credentials) else { return };
    let registry = Registry::start_private(&host);
    let pull = format!("pull {}", registry.push(&image_with("private"), "team/app"));
    let configure = |config: Value| {
        fs::create_dir_all("/mnt/user/.docker").unwrap();
        fs::write("/mnt/user/.docker/config.json", config.to_string()).unwrap();
    };
    assert!(host.error(&pull).contains("run `docker login 127.0.0.1:5000`"));

    configure(json!({"credsStore": "test", "auths": {"127.0.0.1:5000": {"auth": ""}}}));
    assert!(host.error(&pull).contains("docker-credential-test; add its directory to NOVA_PATH"));

    let helper = Path::new("/mnt/tools/docker-credential-test");
    write_script(helper, "#!/bin/sh\ncat; echo hunter2; exit 1");
    let error = host.error(&pull);
    assert!(error.contains("docker-credential-test failed") && !error.contains("hunter2"), "{error}");

    write_script(
        helper,
        "#!/bin/sh\ngrep -qx 127.0.0.1:5000 && echo '{\"Username\":\"alice\",\"Secret\":\"hunter2\"}'",
    );
    assert_eq!(host.nova(&pull).trim(), image_with("private").id());

    configure(json!({"auths": {"127.0.0.1:5000": {"auth": "YWxpY2U6aHVudGVyMg=="}}}));
    host.nova(&pull);
    assert!(host.error(&format!("{pull}:missing")).contains("has no such image"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn resolves_tags_digests_and_platforms() {
    let Some(host) = Host::enter(&resolves_tags_digests_and_platforms) else { return };
    let registry = Registry::start(&host);
    let layout = host.dir().join("index");
    let push_index = |name, platforms: &[(&str, &str)]| {
        let entry = |&(architecture, variant): &(&str, &str)| {
            let mut entry = image_with(format!("{architecture}{variant}")).write_blobs(&layout);
            entry["platform"] = json!({"os": "linux", "architecture": architecture, "variant": variant});
            entry
        };

        let index = json!({"schemaVersion": 2, "manifests": platforms.iter().map(entry).collect::<Vec<_>>()});
        let index = oci::write_blob(&layout, "application/vnd.oci.image.index.v1+json", index.to_string().as_bytes());
        let name =
            registry.push_layout(&oci::write_index(&layout, std::slice::from_ref(&index)), name, "--preserve-digests");
        (name, index["digest"].as_str().unwrap().to_owned())
    };
    let (name, digest) = push_index("app", &[("s390x", ""), (oci::ARCH, "v9"), (oci::ARCH, "")]);
    assert_eq!(host.nova(&format!("pull {name}")).trim(), image_with(oci::ARCH).id());
    let (foreign, _) = push_index("foreign", &[("s390x", ""), ("riscv64", "")]);
    assert!(host.error(&format!("pull {foreign}")).contains("is for linux/s390x, linux/riscv64, but this host"));

    // Docker's manifest format, with gzip layers.
    registry.push_layout(&image_with("newer").write(&layout), "app", "--format=v2s2");
    assert_ne!(host.nova(&format!("pull {name}")).trim(), image_with(oci::ARCH).id());
    assert_eq!(host.nova(&format!("pull {name}@{digest}")).trim(), image_with(oci::ARCH).id());
    assert!(host.error(&format!("run --pull never {name}:other")).contains("not in the cache"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn rejects_tampered_registry() {
    let Some(host) = Host::enter(&rejects_tampered_registry) else { return };
    let registry = Registry::start(&host);
    let image = image_with("trusted");
    let other = image_with("altered");
    let name = registry.push(&image, "app");
    registry.push(&other, "app:other");

    let digests = |image: &Image| {
        let manifest = image.write_blobs(host.dir())["digest"].as_str().unwrap().to_owned();
        [manifest, image.id(), oci::digest(&image.layers[0])]
    };

    let pull = format!("pull {name}@{}", digests(&image)[0]);
    for (digest, replacement) in digests(&image).iter().zip(digests(&other)) {
        let original = fs::read(registry.blob(digest)).unwrap();
        fs::copy(registry.blob(&replacement), registry.blob(digest)).unwrap();
        let error = host.error(&pull);
        assert!(error.contains("digest"), "{error}");
        assert_eq!(host.json("images --json"), json!([]));
        fs::write(registry.blob(digest), original).unwrap();
    }

    assert_eq!(host.nova(&pull).trim(), image.id());
}

#[test]
#[ignore = "needs root and nova tools"]
fn verifies_tls_and_uses_proxy() {
    let Some(host) = Host::enter(&verifies_tls_and_uses_proxy) else { return };
    let file = |name| host.internet_dir().join(name);
    let tls = json!({"http": {"tls": {"certificate": file("cert.pem"), "key": file("key.pem")}}});
    let registry = Registry::start_with(&host, host.internet(installed("docker-registry")), &UPSTREAM.to_string(), tls);
    registry.push(&image_with(""), "app");
    let pull = || host.command("pull files.example.com:5000/app");

    let other_ca = rcgen::generate_simple_self_signed(["other".to_owned()]).unwrap().cert.pem();
    fs::write(file("other.pem"), other_ca).unwrap();
    let untrusted = host.output(pull().env("SSL_CERT_FILE", file("other.pem")));
    assert!(untrusted.code == Some(1) && untrusted.stderr.contains("certificate"), "{untrusted:?}");
    // Only loopback registries may use plain HTTP.
    assert!(host.error("pull files.example.com:80/app").contains("failed to reach"));
    assert_eq!(host.requests(), [Value::Null; 0]);

    let (proxy, requests) = start_proxy();
    let direct = host.output(pull().env("HTTPS_PROXY", &proxy).env("NO_PROXY", "*.example.com"));
    assert!(direct.code == Some(0) && requests.try_recv().is_err(), "{direct:?}");

    host.output(host.command("pull redis").env("HTTPS_PROXY", &proxy));
    assert_eq!(requests.try_recv().unwrap(), "CONNECT registry-1.docker.io:443 HTTP/1.1");

    let proxied = host.output(pull().env("HTTPS_PROXY", proxy));
    assert_eq!(proxied.code, Some(0), "{proxied:?}");
    assert_eq!(requests.try_recv().unwrap(), "CONNECT files.example.com:5000 HTTP/1.1");
}

/// Starts a CONNECT proxy that leads to the registry. Returns its URL and the request lines.
fn start_proxy() -> (String, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (sender, requests) = mpsc::channel();
    let url = format!("http://{}", listener.local_addr().unwrap());

    thread::spawn(move || {
        for mut client in listener.incoming().map(Result::unwrap) {
            let head: Vec<_> =
                BufReader::new(&client).lines().map(Result::unwrap).take_while(|it| !it.is_empty()).collect();
            sender.send(head[0].clone()).unwrap();
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();

            let upstream = TcpStream::connect((UPSTREAM, PORT)).unwrap();
            for (from, to) in [(&client, &upstream), (&upstream, &client)] {
                let mut from = from.try_clone().unwrap();
                let mut to = to.try_clone().unwrap();
                thread::spawn(move || copy(&mut from, &mut to));
            }
        }
    });

    (url, requests)
}

/// Starts a plain HTTP server that maps the head of each request to its response.
fn serve(address: &str, respond: impl Fn(&str) -> String + Send + 'static) {
    let listener = TcpListener::bind(address).unwrap();
    thread::spawn(move || {
        for client in listener.incoming().map(Result::unwrap) {
            // The first attempt uses TLS.
            let mut reader = BufReader::new(&client);
            if reader.fill_buf().unwrap().starts_with(b"G") {
                let head: Vec<_> = reader.lines().map(Result::unwrap).take_while(|it| !it.is_empty()).collect();
                let _ = write!(&client, "HTTP/1.0 {}", respond(&head.join("\n")));
            }
        }
    });
}

fn challenge(realm: &str) -> String {
    format!("401 Unauthorized\r\nwww-authenticate: Bearer realm=\"{realm}\",service=test\r\n\r\n")
}

fn redirect(url: &str) -> String {
    format!("307 Temporary Redirect\r\nlocation: {url}\r\n\r\n")
}

#[test]
#[ignore = "needs root and nova tools"]
fn follows_token_service_and_redirects() {
    let Some(host) = Host::enter(&follows_token_service_and_redirects) else { return };
    let storage = Registry::start(&host);
    storage.push(&image_with(""), "app");

    serve("127.0.0.1:5001", |head| match head.split(' ').nth(1).unwrap() {
        path if head.contains("Bearer granted") => redirect(&format!("http://127.0.0.1:5002{path}")),
        _ => challenge("http://localhost:5002/token"),
    });
    serve("127.0.0.1:5002", |head| match head.split(' ').nth(1).unwrap() {
        _ if head.contains("authorization") => "400 Bad Request\r\n\r\n".to_owned(),
        "/token?scope=repository%3Aapp%3Apull&service=test" => "200 OK\r\n\r\n{\"token\":\"granted\"}".to_owned(),
        path => redirect(&format!("http://127.0.0.1:{PORT}{path}")),
    });

    // A workload could be listening on the registry's port.
    assert!(host.error("pull localhost:5001/app").contains("NOVA_PULL_HOSTS=localhost"));

    let pulled = host.output(host.command("pull localhost:5001/app").env("NOVA_PULL_HOSTS", "localhost,127.0.0.1"));
    assert_eq!(pulled.stdout.trim(), image_with("").id(), "{pulled:?}");
}

#[test]
#[ignore = "needs root and nova tools"]
fn checks_realms_and_redirects() {
    let Some(host) = Host::enter(&checks_realms_and_redirects) else { return };
    serve("127.0.0.1:5001", |head| match head.split(' ').nth(1).unwrap() {
        "/v2/" => "200 OK\r\n\r\n".to_owned(),
        "/v2/realm/manifests/latest" => challenge("http://169.254.169.254/"),
        "/v2/both/manifests/latest" => challenge("http://127.0.0.1:5001/token"),
        _ => redirect("http://169.254.169.254/"),
    });

    for name in ["realm", "redirect", "both"] {
        let error = host.error(&format!("pull 127.0.0.1:5001/{name}"));
        assert!(error.contains("NOVA_PULL_HOSTS=169.254.169.254"), "{error}");
    }

    ip("route add local 169.254.169.254 dev lo");
    serve("169.254.169.254:80", |_| "200 OK\r\n\r\n".to_owned());
    let exempt = host.output(host.command("pull 127.0.0.1:5001/realm").env("NOVA_PULL_HOSTS", "169.254.169.254"));
    assert!(exempt.stderr.contains("sent no token"), "{exempt:?}");
}

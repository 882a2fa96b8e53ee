//! Package managers and command-line tools running through the proxy.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use nova_testkit::programs::{ProcessOutput, installed, run};

use super::fixture::{Fixture, PLAIN_URL, TLS_URL};

fn run_and_assert_fetch(fixture: &Fixture, command: &mut Command, path: &str, user_agent: &str) -> ProcessOutput {
    let output = run(fixture.node.dir.path(), command);
    assert!(output.success, "{output:#?}\n{:#?}", fixture.requests());
    assert!(fixture.has_received(path, user_agent), "{:#?}", fixture.requests());
    output
}

#[test]
#[ignore = "interop: needs curl"]
fn curl_works_in_every_proxy_mode() {
    let curl = installed("curl");
    let fixture = Fixture::start(Vec::new());
    let http = format!("http://{}", fixture.proxy);
    let socks = format!("socks5h://{}", fixture.proxy);
    let ca = fixture.file_path("web.pem");

    let get = |args: &[&str], url: &str| {
        let mut command = Command::new(&curl);
        command.args(["-sS", "--max-time", "60", "-w", "%{http_code} %{http_connect} %{errormsg}", "-o"]);
        command.arg(fixture.file_path("got")).args(args).arg(url);
        run(fixture.node.dir.path(), &mut command).stdout
    };

    let plain = format!("{PLAIN_URL}/files/hello");
    let secure = format!("{TLS_URL}/files/hello");
    for (args, url, expected) in [
        (&["-x", &http][..], &plain, "200 000"),
        // Plain HTTP through a tunnel, as HTTP/1.1 and HTTP/2, then HTTP/1.0 to the proxy.
        (&["-x", &http, "-p"], &plain, "200 200"),
        // The host supports only HTTP/1.1, so this request is allowed but fails upstream.
        (&["-x", &http, "-p", "--http2-prior-knowledge"], &plain, "502 200"),
        (&["-x", &http, "--proxy1.0", &fixture.proxy], &secure, "200 200"),
        (&["-x", &http, "--cacert", &ca], &secure, "200 200"),
        (&["-x", &http, "-U", "user:hunter2", "--cacert", &ca], &secure, "200 200"),
        (&["-x", &socks], &plain, "200 000"),
        (&["-x", &socks, "--cacert", &ca], &secure, "200 000"),
        (&["-x", &http, "-X", "POST", "-d", "hello", "-H", "Expect: 100-continue"], &plain, "200 000"),
    ] {
        let args = [args, &["--cacert", &ca]].concat();
        let output = get(&args, url);
        assert!(output.starts_with(expected), "{args:?} {url}: {output}");
    }

    // Denials of a request, a tunnel and a SOCKS5 destination.
    assert!(get(&["-x", &http], &format!("{PLAIN_URL}/secret")).starts_with("403 000"));
    assert!(get(&["-x", &http], "https://evil.test/").starts_with("000 403"));
    assert!(get(&["-x", &socks], "https://evil.test/").contains("000 000"));

    fixture.node.expect_records(3, &[("direction", "egress"), ("verdict", "deny")]);
    let log = format!("{:?}", fixture.node.audit_records());
    assert!(!log.contains("hunter2") && !log.contains("dXNlcjpodW50ZXIy"), "{log}");
}

#[test]
#[ignore = "interop: needs Python"]
fn pip_downloads_wheel() {
    let python = installed("python3");
    let dir = tempfile::tempdir().unwrap();
    let wheel = dir.path().join("nova_thing-1.0-py3-none-any.whl");
    let build_script = "import sys, zipfile\nwith zipfile.ZipFile(sys.argv[1], 'w') as wheel:\n    \
        wheel.writestr('nova_thing-1.0.dist-info/METADATA', 'Metadata-Version: 2.1\\nName: nova-thing\\nVersion: 1.0\\n')\n    \
        wheel.writestr('nova_thing-1.0.dist-info/WHEEL', 'Wheel-Version: 1.0\\nRoot-Is-Purelib: true\\nTag: py3-none-any\\n')\n    \
        wheel.writestr('nova_thing-1.0.dist-info/RECORD', '')\n";

    let built = run(dir.path(), Command::new(&python).args(["-c", build_script]).arg(&wheel));
    assert!(built.success, "{built:#?}");

    let page = b"<a href=\"/files/nova_thing-1.0-py3-none-any.whl\">nova_thing-1.0-py3-none-any.whl</a>".to_vec();
    let fixture = Fixture::start(vec![
        ("/files/simple/nova-thing/", page),
        ("/files/nova_thing-1.0-py3-none-any.whl", fs::read(&wheel).unwrap()),
    ]);

    let mut pip = Command::new(&python);
    pip.args(["-m", "pip", "--isolated", "--no-cache-dir", "--disable-pip-version-check", "download", "--no-deps"]);
    pip.args(["--index-url", &format!("{PLAIN_URL}/files/simple"), "--trusted-host", "plain.test", "--retries", "0"]);
    pip.args(["--proxy", &format!("http://{}", fixture.proxy), "-d", &fixture.file_path("out"), "nova-thing"]);
    run_and_assert_fetch(&fixture, &mut pip, "/files/nova_thing-1.0", "pip/");
    assert!(PathBuf::from(fixture.file_path("out")).join("nova_thing-1.0-py3-none-any.whl").is_file());
}

#[test]
#[ignore = "interop: needs npm"]
fn npm_views_package() {
    let npm = installed("npm");
    let package = format!(
        r#"{{"name":"nova-thing","dist-tags":{{"latest":"1.0.0"}},"versions":{{"1.0.0":{{"name":"nova-thing","version":"1.0.0","dist":{{"tarball":"{PLAIN_URL}/files/x.tgz"}}}}}}}}"#
    );
    let fixture = Fixture::start(vec![("/files/nova-thing", package.into_bytes())]);
    let mut command = Command::new(npm);
    command.args(["view", "nova-thing", "version", "--registry", &format!("{PLAIN_URL}/files/")]);
    command.args(["--proxy", &format!("http://{}", fixture.proxy), "--fetch-retries", "0", "--no-update-notifier"]);
    command.args(["--cache", &fixture.file_path("npm"), "--userconfig", &fixture.file_path("npmrc")]);
    let output = run_and_assert_fetch(&fixture, &mut command, "/files/nova-thing", "npm/");
    assert_eq!(output.stdout.trim(), "1.0.0", "{output:#?}");
}

#[test]
#[ignore = "interop: needs npm"]
fn npm_scoped_package_needs_encoded_slash() {
    let program = installed("npm");
    let dir = tempfile::tempdir().unwrap();
    let package = dir.path().join("package");
    let app = dir.path().join("app");
    for dir in [&package, &app] {
        fs::create_dir(dir).unwrap();
    }

    fs::write(package.join("package.json"), r#"{"name": "@nova/thing", "version": "1.0.0"}"#).unwrap();
    fs::write(package.join("index.js"), "module.exports = 'hello'").unwrap();

    let npm = |command: &mut Command| {
        command.args(["--no-update-notifier", "--fetch-retries", "0", "--no-audit", "--no-fund", "--cache"]);
        command.arg(dir.path().join("cache")).arg("--userconfig").arg(dir.path().join("npmrc"));
        run(dir.path(), command)
    };

    let packed = npm(Command::new(&program).arg("pack").current_dir(&package));
    assert!(packed.success, "{packed:#?}");

    let tarball = fs::read(package.join("nova-thing-1.0.0.tgz")).unwrap();
    let metadata = format!(
        r#"{{"name":"@nova/thing","dist-tags":{{"latest":"1.0.0"}},"versions":{{"1.0.0":{{"name":"@nova/thing","version":"1.0.0","dist":{{"tarball":"{PLAIN_URL}/npm/@nova/thing/-/thing-1.0.0.tgz"}}}}}}}}"#
    );
    let fixture = Fixture::start(vec![
        ("/npm/@nova%2Fthing", metadata.into_bytes()),
        ("/npm/@nova/thing/-/thing-1.0.0.tgz", tarball),
    ]);

    let install = |registry: &str| {
        let mut command = Command::new(&program);
        command.args(["install", "@nova/thing", "--registry", registry, "--proxy"]);
        npm(command.arg(format!("http://{}", fixture.proxy)).current_dir(&app))
    };

    // The rule for `/files/**` does not accept an encoded slash.
    let denied = install(&format!("{PLAIN_URL}/files/"));
    assert!(!denied.success && denied.stderr.contains("E403"), "{denied:#?}");
    assert!(fixture.requests().is_empty(), "{:#?}", fixture.requests());

    let output = install(&format!("{PLAIN_URL}/npm/"));
    let is_installed = output.success && app.join("node_modules/@nova/thing/index.js").is_file();
    assert!(is_installed, "{output:#?}\n{:#?}", fixture.requests());
    assert!(fixture.has_received("/npm/@nova%2Fthing", "npm/"), "{:#?}", fixture.requests());
    fixture.node.expect_record(&[("path", "/npm/@nova%2Fthing"), ("verdict", "allow"), ("rule", "scoped")]);
}

#[test]
#[ignore = "interop: needs git"]
fn git_lists_remote_branches() {
    let git = installed("git");
    let commit = "0123456789abcdef0123456789abcdef01234567";
    let refs = format!("{commit}\trefs/heads/main\n").into_bytes();
    let head = b"ref: refs/heads/main\n".to_vec();
    let fixture = Fixture::start(vec![("/files/r.git/info/refs", refs), ("/files/r.git/HEAD", head)]);

    for host in [PLAIN_URL, TLS_URL] {
        let mut command = Command::new(&git);
        command.env("GIT_CONFIG_NOSYSTEM", "1").env("HOME", fixture.node.dir.path());
        command.env("GIT_SSL_CAINFO", fixture.file_path("web.pem"));
        command.args(["-c", &format!("http.proxy=http://{}", fixture.proxy)]);
        command.args(["-c", &format!("http.sslCAInfo={}", fixture.file_path("web.pem"))]);
        command.args(["ls-remote", &format!("{host}/files/r.git"), "main"]);
        let output = run_and_assert_fetch(&fixture, &mut command, "/files/r.git/info/refs", "git/");
        assert!(output.stdout.contains(commit), "{output:#?}");
    }
}

#[test]
#[ignore = "interop: needs cargo"]
fn cargo_reads_sparse_index() {
    let cargo = std::env::var_os("CARGO").map_or_else(|| installed("cargo"), PathBuf::from);
    let index_entry = r#"{"name":"nova-thing","vers":"1.0.0","deps":[],"cksum":"0000000000000000000000000000000000000000000000000000000000000000","features":{},"yanked":false}"#;
    let fixture = Fixture::start(vec![
        ("/files/index/config.json", format!(r#"{{"dl":"{PLAIN_URL}/files/crates"}}"#).into_bytes()),
        ("/files/index/no/va/nova-thing", index_entry.as_bytes().to_vec()),
    ]);

    let package = PathBuf::from(fixture.file_path("package"));
    fs::create_dir_all(package.join("src")).unwrap();
    fs::write(package.join("src/lib.rs"), "").unwrap();
    let manifest = "[package]\nname = \"p\"\nversion = \"0.1.0\"\nedition = \"2021\"\n[dependencies]\nnova-thing = { version = \"1\", registry = \"test\" }\n[workspace]\n";
    fs::write(package.join("Cargo.toml"), manifest).unwrap();
    let mut command = Command::new(cargo);
    command.arg("generate-lockfile").current_dir(&package).env("CARGO_HOME", fixture.file_path("cargo"));
    command.env("CARGO_HTTP_PROXY", format!("http://{}", fixture.proxy)).env("CARGO_NET_RETRY", "0");
    command.env("CARGO_REGISTRIES_TEST_INDEX", format!("sparse+{PLAIN_URL}/files/index/"));
    run_and_assert_fetch(&fixture, &mut command, "/files/index/no/va/nova-thing", "cargo/");
    assert!(fs::read_to_string(package.join("Cargo.lock")).unwrap().contains("nova-thing"));
}

#[test]
#[ignore = "interop: needs apt"]
fn apt_updates_package_lists() {
    let apt = installed("apt-get");
    let packages = b"Package: nova-thing\nVersion: 1.0\nArchitecture: all\nMaintainer: n\nFilename: ./x.deb\nSize: 1\nSHA256: 0000000000000000000000000000000000000000000000000000000000000000\nDescription: d\n\n".to_vec();
    let fixture =
        Fixture::start(vec![("/files/debian/./Packages", packages.clone()), ("/files/debian/Packages", packages)]);
    let sources = fixture.file_path("sources.list");
    fs::write(&sources, format!("deb [trusted=yes] {PLAIN_URL}/files/debian/ /\n")).unwrap();
    let state = PathBuf::from(fixture.file_path("apt"));
    fs::create_dir_all(state.join("lists/partial")).unwrap();
    fs::create_dir_all(state.join("cache/archives/partial")).unwrap();

    let mut command = Command::new(apt);
    for option in [
        format!("Acquire::http::Proxy=http://{}", fixture.proxy),
        format!("Dir::Etc::sourcelist={sources}"),
        "Dir::Etc::sourceparts=-".to_owned(),
        format!("Dir::State::lists={}", state.join("lists").display()),
        format!("Dir::Cache={}", state.join("cache").display()),
        "APT::Sandbox::User=root".to_owned(),
        "Acquire::Retries=0".to_owned(),
        "Acquire::Languages=none".to_owned(),
        "APT::Get::List-Cleanup=0".to_owned(),
    ] {
        command.arg("-o").arg(option);
    }

    command.arg("update");
    let output = run_and_assert_fetch(&fixture, &mut command, "/files/debian/", "Debian APT");
    assert!(!output.stderr.contains("E: "), "{output:#?}");
    assert!(output.stdout.contains("Get:"), "{output:#?}");
}

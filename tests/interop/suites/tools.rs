//! Package managers and command-line tools running through the proxy.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use libtest_mimic::Trial;
use nova_testkit::programs::{ProcessOutput, installed, run};

use super::egress::{self, PLAIN, SECURE};
use crate::fixture::{Fixture, host};
use crate::origin::Origin;
use crate::routes::TlsMode;
use crate::task::Target;
use crate::trial::trials;

pub(crate) fn trials() -> Vec<Trial> {
    trials![
        pip_downloads_wheel,
        npm_views_package,
        npm_scoped_package_needs_encoded_slash,
        git_lists_remote_branches,
        cargo_reads_sparse_index,
        apt_updates_package_lists
    ]
}

fn pip_downloads_wheel() {
    let (fixture, origin) = egress::start();
    let Target { base, proxy, .. } = fixture.proxied(PLAIN);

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
    origin.add_file("/files/simple/nova-thing/", page);
    origin.add_file("/files/nova_thing-1.0-py3-none-any.whl", fs::read(&wheel).unwrap());

    let mut pip = Command::new(&python);
    pip.args(["-m", "pip", "--isolated", "--no-cache-dir", "--disable-pip-version-check", "download", "--no-deps"]);
    pip.args([
        "--index-url",
        &format!("{base}/files/simple"),
        "--trusted-host",
        &host(TlsMode::None),
        "--retries",
        "0",
    ]);
    pip.args(["--proxy", &proxy, "-d", &fixture.file("out"), "nova-thing"]);
    run_and_assert_fetch(&fixture, &origin, &mut pip, "/files/nova_thing-1.0", "pip/");
    assert!(PathBuf::from(fixture.file("out")).join("nova_thing-1.0-py3-none-any.whl").is_file());
}

fn npm_views_package() {
    let (fixture, origin) = egress::start();
    let Target { base, proxy, .. } = fixture.proxied(PLAIN);

    let npm = installed("npm");
    let package = format!(
        r#"{{"name":"nova-thing","dist-tags":{{"latest":"1.0.0"}},"versions":{{"1.0.0":{{"name":"nova-thing","version":"1.0.0","dist":{{"tarball":"{base}/files/x.tgz"}}}}}}}}"#
    );
    origin.add_file("/files/nova-thing", package);

    let mut command = Command::new(npm);
    command.args(["view", "nova-thing", "version", "--registry", &format!("{base}/files/")]);
    command.args(["--proxy", &proxy, "--fetch-retries", "0", "--no-update-notifier"]);
    command.args(["--cache", &fixture.file("npm"), "--userconfig", &fixture.file("npmrc")]);
    let output = run_and_assert_fetch(&fixture, &origin, &mut command, "/files/nova-thing", "npm/");
    assert_eq!(output.stdout.trim(), "1.0.0", "{output:#?}");
}

fn npm_scoped_package_needs_encoded_slash() {
    let (fixture, origin) = egress::start();
    let Target { base, proxy, .. } = fixture.proxied(PLAIN);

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
        r#"{{"name":"@nova/thing","dist-tags":{{"latest":"1.0.0"}},"versions":{{"1.0.0":{{"name":"@nova/thing","version":"1.0.0","dist":{{"tarball":"{base}/npm/@nova/thing/-/thing-1.0.0.tgz"}}}}}}}}"#
    );
    origin.add_file("/npm/@nova%2Fthing", metadata);
    origin.add_file("/npm/@nova/thing/-/thing-1.0.0.tgz", tarball);

    let install = |registry: &str| {
        let mut command = Command::new(&program);
        command.args(["install", "@nova/thing", "--registry", registry, "--proxy"]);
        npm(command.arg(&proxy).current_dir(&app))
    };

    // The rule for `/files/**` does not accept an encoded slash.
    let denied = install(&format!("{base}/files/"));
    assert!(!denied.success && denied.stderr.contains("E403"), "{denied:#?}");
    assert!(origin.heads().is_empty(), "{:#?}", origin.heads());

    let output = install(&format!("{base}/npm/"));
    let is_installed = output.success && app.join("node_modules/@nova/thing/index.js").is_file();
    assert!(is_installed, "{output:#?}\n{:#?}", origin.heads());
    origin.assert_received("/npm/@nova%2Fthing", "npm/");
    fixture.node.expect_record(&[("path", "/npm/@nova%2Fthing"), ("verdict", "allow"), ("rule", "scoped")]);
}

fn git_lists_remote_branches() {
    let (fixture, origin) = egress::start();
    let Target { base, proxy, .. } = fixture.proxied(PLAIN);

    let git = installed("git");
    let commit = "0123456789abcdef0123456789abcdef01234567";
    let refs = format!("{commit}\trefs/heads/main\n").into_bytes();
    let head = b"ref: refs/heads/main\n".to_vec();
    origin.add_file("/files/r.git/info/refs", refs);
    origin.add_file("/files/r.git/HEAD", head);

    for host in [base, fixture.proxied(SECURE).base] {
        let mut command = Command::new(&git);
        command.env("GIT_CONFIG_NOSYSTEM", "1").env("HOME", fixture.dir());
        command.env("GIT_SSL_CAINFO", fixture.file("web.pem"));
        command.args(["-c", &format!("http.proxy={proxy}")]);
        command.args(["-c", &format!("http.sslCAInfo={}", fixture.file("web.pem"))]);
        command.args(["ls-remote", &format!("{host}/files/r.git"), "main"]);
        let output = run_and_assert_fetch(&fixture, &origin, &mut command, "/files/r.git/info/refs", "git/");
        assert!(output.stdout.contains(commit), "{output:#?}");
    }
}

fn cargo_reads_sparse_index() {
    let (fixture, origin) = egress::start();
    let Target { base, proxy, .. } = fixture.proxied(PLAIN);

    let cargo = std::env::var_os("CARGO").map_or_else(|| installed("cargo"), PathBuf::from);
    let index_entry = r#"{"name":"nova-thing","vers":"1.0.0","deps":[],"cksum":"0000000000000000000000000000000000000000000000000000000000000000","features":{},"yanked":false}"#;
    origin.add_file("/files/index/config.json", format!(r#"{{"dl":"{base}/files/crates"}}"#));
    origin.add_file("/files/index/no/va/nova-thing", index_entry);

    let package = PathBuf::from(fixture.file("package"));
    fs::create_dir_all(package.join("src")).unwrap();
    fs::write(package.join("src/lib.rs"), "").unwrap();
    let manifest = "[package]\nname = \"p\"\nversion = \"0.1.0\"\nedition = \"2021\"\n[dependencies]\nnova-thing = { version = \"1\", registry = \"test\" }\n[workspace]\n";
    fs::write(package.join("Cargo.toml"), manifest).unwrap();
    let mut command = Command::new(cargo);
    command.arg("generate-lockfile").current_dir(&package).env("CARGO_HOME", fixture.file("cargo"));
    command.env("CARGO_HTTP_PROXY", &proxy).env("CARGO_NET_RETRY", "0");
    command.env("CARGO_REGISTRIES_TEST_INDEX", format!("sparse+{base}/files/index/"));
    run_and_assert_fetch(&fixture, &origin, &mut command, "/files/index/no/va/nova-thing", "cargo/");
    assert!(fs::read_to_string(package.join("Cargo.lock")).unwrap().contains("nova-thing"));
}

fn apt_updates_package_lists() {
    let (fixture, origin) = egress::start();
    let Target { base, proxy, .. } = fixture.proxied(PLAIN);

    let apt = installed("apt-get");
    let packages = b"Package: nova-thing\nVersion: 1.0\nArchitecture: all\nMaintainer: n\nFilename: ./x.deb\nSize: 1\nSHA256: 0000000000000000000000000000000000000000000000000000000000000000\nDescription: d\n\n".to_vec();
    origin.add_file("/files/debian/./Packages", packages.clone());
    origin.add_file("/files/debian/Packages", packages);

    let sources = fixture.file("sources.list");
    fs::write(&sources, format!("deb [trusted=yes] {base}/files/debian/ /\n")).unwrap();
    let state = PathBuf::from(fixture.file("apt"));
    fs::create_dir_all(state.join("lists/partial")).unwrap();
    fs::create_dir_all(state.join("cache/archives/partial")).unwrap();

    let mut command = Command::new(apt);
    for option in [
        format!("Acquire::http::Proxy={proxy}"),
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
    let output = run_and_assert_fetch(&fixture, &origin, &mut command, "/files/debian/", "Debian APT");
    assert!(!output.stderr.contains("E: "), "{output:#?}");
    assert!(output.stdout.contains("Get:"), "{output:#?}");
}

fn run_and_assert_fetch(
    fixture: &Fixture,
    origin: &Origin,
    command: &mut Command,
    path: &str,
    user_agent: &str,
) -> ProcessOutput {
    let output = run(fixture.dir(), command);
    assert!(output.success, "{output:#?}\n{:#?}", origin.heads());
    origin.assert_received(path, user_agent);
    output
}

//! Secrets over time, as an ordinary user: saved placeholders, several per host, watched files and Git.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use nova_testkit::oci::{Layer, busybox};
use nova_testkit::programs::try_run;
use nova_testkit::wait_until;
use serde_json::Value;

use crate::common::Host;
use crate::grants::{RUN, curl, denied, image};
use crate::images::Cache;

const USE_TOKEN: &str = "-H 'x-api-key: nova_credential_token' https://api.example.com/";

/// Returns the key that the server receives for the placeholder of `TOKEN`, or `Null` if the call is denied.
fn received_token(host: &Host) -> Value {
    if curl(host, USE_TOKEN) { host.requests().pop().unwrap()["headers"]["x-api-key"].take() } else { Value::Null }
}

#[test]
#[ignore = "needs root and nova tools"]
fn placeholder_selects_own_value() {
    let Some(host) = Host::enter(&placeholder_selects_own_value).map(Host::rootless) else { return };
    let image = image(&host);

    for name in ["other", "app"] {
        let run = format!("{RUN} -d --name {name} --secret TOKEN@api.example.com {image} sleep 9999");
        assert_eq!(host.output(host.command(&run).env("TOKEN", format!("value-of-{name}"))).code, Some(0));
        assert_eq!(host.nova(&format!("exec {name} -- sh -c 'echo $TOKEN'")), "nova_credential_token\n");
    }

    assert_eq!(received_token(&host), "value-of-app");
}

#[test]
#[ignore = "needs root and nova tools"]
fn host_takes_several_secrets() {
    let Some(host) = Host::enter(&host_takes_several_secrets).map(Host::rootless) else { return };
    let flags = "--secret A@api.example.com,other.example.com --secret B@api.example.com,header=x-app,parameter=app";
    let mut run = host.command(&format!("{RUN} -d --name app {flags} {} sleep 9999", image(&host)));
    assert_eq!(host.output(run.env("A", "first-value").env("B", "second/value")).code, Some(0));

    let both = "-H 'x-api-key: nova_credential_a' -H 'x-app: nova_credential_b'";
    assert!(curl(&host, &format!("{both} https://api.example.com/v1?app=nova_credential_b")));

    let request = host.requests().pop().unwrap();
    assert_eq!(request["headers"]["x-api-key"], "first-value");
    assert_eq!(request["headers"]["x-app"], "second/value");
    assert_eq!(request["path"], "/v1?app=second%2Fvalue");

    let record = host.json("observe --json --tail 1");
    assert_eq!(record["credential_injected"], true);
    assert!(record["additional_credentials"][0].as_str().unwrap().starts_with("b-"));

    // Each secret keeps its own hosts and headers, and its own protections.
    denied(&host, &format!("{both} https://other.example.com/"));
    denied(&host, "-H 'x-api-key: nova_credential_b' https://api.example.com/");
    denied(&host, "-H 'x-app: nova_credential_a' https://api.example.com/");
    denied(&host, "-H 'x-app: foreign' https://api.example.com/");
    assert_eq!(host.requests().len(), 1);

    fs::write(host.internet_dir().join("www/echo"), "second/value").unwrap();
    assert!(!curl(&host, "https://api.example.com/echo"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn follows_secret_file() {
    let Some(host) = Host::enter(&follows_secret_file).map(Host::rootless) else { return };
    let token = host.dir().join("token");
    fs::write(&token, "first-value\n").unwrap();
    host.nova(&format!("{RUN} -d --name app --secret TOKEN@api.example.com,file=token {} sleep 9999", image(&host)));
    assert_eq!(received_token(&host), "first-value");

    fs::write(&token, "second-value").unwrap();
    wait_until("the new value is sent", || received_token(&host) == "second-value");

    let has_logged = |text: &str| fs::read_to_string(host.nova_home().join("node/node.log")).unwrap().contains(text);
    fs::write(&token, "two\nlines").unwrap();
    wait_until("the invalid value is reported", || has_logged("must be one line"));
    assert_eq!(received_token(&host), "second-value");

    fs::write("/mnt/user/private", "private-value").unwrap();
    fs::remove_file(&token).unwrap();
    symlink("../private", &token).unwrap();
    wait_until("the symlink is refused", || has_logged("leads out of") && received_token(&host).is_null());

    fs::write(host.dir().join("next"), "third-value").unwrap();
    fs::rename(host.dir().join("next"), &token).unwrap();
    wait_until("the file is back", || received_token(&host) == "third-value");

    assert!(host.requests().iter().all(|request| request["headers"]["x-api-key"] != "private-value"));
    assert!(!has_logged("-value"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn refuses_secret_in_writable_share() {
    let Some(host) = Host::enter(&refuses_secret_in_writable_share).map(Host::rootless) else { return };
    let image = image(&host);
    let secret = "--secret TOKEN@api.example.com,file=token";
    let share = "-v .:/src";
    fs::write(host.dir().join("token"), "first-value").unwrap();

    assert!(host.error(&format!("{RUN} {secret} {share} {image} true")).contains("writable share"));

    for [first, second] in [[secret, share], [share, secret]] {
        host.nova(&format!("{RUN} --name first {first} {image} true"));
        assert!(host.error(&format!("{RUN} {second} {image} true")).contains("writable share"));
        host.nova("rm first");
    }
}

#[test]
#[ignore = "needs root and nova tools"]
fn git_clone_uses_secret() {
    let Some(host) = Host::enter(&git_clone_uses_secret).map(Host::rootless) else { return };
    let remote = host.internet_dir().join("www/acme/private.git");
    try_run(Command::new("git").args(["init", "--bare"]).arg(remote)).unwrap();

    let git = Layer::new().program("/usr/bin/git").program("/usr/lib/git-core/git-remote-https");
    let image = busybox().layer(git).write(&host.dir().join("git"));
    let flags = "--rm --preset github-read --secret TOKEN@github.com";
    let run = format!("{RUN} {flags} {image} git clone https://github.com/acme/private.git /tmp/clone");

    let output = host.output(host.command(&run).env("TOKEN", "s3cr3t-value"));
    assert_eq!(output.code, Some(0), "{output:?}");

    let request = host.requests().pop().unwrap();
    assert_eq!(request["headers"]["authorization"], "Basic eC1hY2Nlc3MtdG9rZW46czNjcjN0LXZhbHVl");
}

#[test]
#[ignore = "needs root and nova tools"]
fn checkout_cannot_retarget_secret() {
    let Some(host) = Host::enter(&checkout_cannot_retarget_secret).map(Host::rootless) else { return };
    host.script("echo first-value > first; echo second-value > second; echo private-value > .env; ln -s first key");
    host.script("ln -s work/key ~/own");
    host.nova(&format!("{RUN} -d --name app --secret TOKEN@api.example.com,file=../own {} sleep 9999", image(&host)));
    assert_eq!(received_token(&host), "first-value");

    host.script("ln -sf .env key");
    wait_until("the secret is withdrawn", || received_token(&host).is_null());

    // The user's own link may change.
    host.script("ln -sf work/second ~/own");
    wait_until("the new value is sent", || received_token(&host) == "second-value");
}

#[test]
fn refuses_value_in_settings() {
    const VALUE: &str = "sk-0123456789";
    let cache = Cache::new();

    for args in [format!("-e COPY=<{VALUE}> app"), format!("app echo {VALUE}")] {
        let mut run = cache.command(&format!("run --secret KEY@api.example.com {args}"));
        let error = try_run(run.env("KEY", VALUE)).unwrap_err().replace("\n  ", " ");

        assert!(error.contains("the value of the secret KEY") && !error.contains(VALUE), "{error}");
    }
}

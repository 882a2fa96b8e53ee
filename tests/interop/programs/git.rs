//! git over HTTP: clone, fetch and push against Apache with `git-http-backend`.

use std::fs;
use std::path::Path;
use std::process::Command;

use nova_testkit::programs::{run, try_run};
use serde_json::Value;

use super::server_env::ServerEnv;
use super::web::apache_with;
use crate::task::{Task, to_result};

/// Environment that makes commits reproducible.
const GIT_ENV: [(&str, &str); 8] = [
    ("GIT_AUTHOR_NAME", "test"),
    ("GIT_AUTHOR_EMAIL", "test@a.test"),
    ("GIT_AUTHOR_DATE", "1700000000 +0000"),
    ("GIT_COMMITTER_NAME", "test"),
    ("GIT_COMMITTER_EMAIL", "test@a.test"),
    ("GIT_COMMITTER_DATE", "1700000000 +0000"),
    ("GIT_CONFIG_GLOBAL", "/dev/null"),
    ("GIT_TERMINAL_PROMPT", "0"),
];

pub(crate) fn server(env: &ServerEnv) -> Command {
    let repositories = env.path().join("repositories");
    let work = env.path().join("work");
    let bare = repositories.join("a.git");
    fs::create_dir_all(work.join("many")).unwrap();
    fs::write(work.join("large"), pseudo_random_bytes(3_000_000)).unwrap();

    for number in 0..300 {
        fs::write(work.join(format!("many/{number}")), format!("file {number}\n")).unwrap();
    }

    let text = |path: &Path| path.display().to_string();
    for args in [
        &["init", "--quiet", "--initial-branch=main", &text(&work)][..],
        &["-C", &text(&work), "add", "."],
        &["-C", &text(&work), "commit", "--quiet", "-m", "all"],
        &["clone", "--quiet", "--bare", &text(&work), &text(&bare)],
        &["-C", &text(&bare), "config", "http.receivepack", "true"],
    ] {
        try_run(Command::new("git").args(args).envs(GIT_ENV)).unwrap_or_else(|error| panic!("git {args:?}: {error}"));
    }

    fs::create_dir(env.path().join("root")).unwrap();
    let directives = "ScriptAlias /git/ /usr/lib/git-core/git-http-backend/
SetEnv GIT_PROJECT_ROOT @DIR/repositories
SetEnv GIT_HTTP_EXPORT_ALL 1";
    apache_with(env, &["cgi", "env"], directives)
}

pub(crate) fn client(task: &Task<'_>, dir: &Path) -> Vec<Value> {
    let dir = tempfile::tempdir_in(dir).unwrap();
    let clone = dir.path().join("clone").display().to_string();
    let url = format!("{}/git/a.git", task.target.base);

    // Use a unique branch for each run, so that pushes never conflict.
    let branch =
        format!("HEAD:refs/heads/{}", dir.path().file_name().unwrap_or_default().to_string_lossy().replace('.', ""));
    let git = |args: &[&str]| {
        let mut command = Command::new("git");
        for (name, value) in git_config(task) {
            command.arg("-c").arg(format!("{name}={value}"));
        }
        command.args(args).envs(GIT_ENV).env("GIT_SSL_CAINFO", &task.target.ca);
        command
    };

    let mut results = Vec::new();
    for (name, args) in [
        ("ls-remote", &["ls-remote", &url, "refs/heads/main"][..]),
        ("clone", &["clone", "--quiet", &url, &clone]),
        ("fsck", &["-C", &clone, "fsck", "--strict", "--no-progress"]),
        ("head", &["-C", &clone, "rev-parse", "HEAD"]),
    ] {
        results.push(to_result(name, &run(dir.path(), &mut git(args))));
    }

    // Larger than `http.postBuffer`, so the push is chunked. If the clone failed, the following commands report it.
    let _ = fs::write(dir.path().join("clone/more"), pseudo_random_bytes(2_500_000));
    for (name, args) in [
        ("add", &["-C", &clone, "add", "."][..]),
        ("commit", &["-C", &clone, "commit", "--quiet", "-m", "more"]),
        ("push", &["-C", &clone, "push", "--quiet", "origin", &branch]),
        ("fetch", &["-C", &clone, "fetch", "--quiet", "--depth=1", "origin", "main"]),
        ("missing repository", &["ls-remote", &format!("{url}x")]),
    ] {
        results.push(to_result(name, &run(dir.path(), &mut git(args))));
    }

    results
}

fn git_config(task: &Task<'_>) -> Vec<(&'static str, String)> {
    let target = task.target;
    let (name, port) = task.target.host_and_port();

    let version = if task.http2 { "HTTP/2" } else { "HTTP/1.1" };
    let mut entries = vec![("http.version", version.to_owned())];
    if !target.connect.is_empty() {
        entries.push(("http.curloptResolve", format!("{name}:{port}:{}", target.connect)));
    }

    let optional = [("http.proxy", &target.proxy), ("http.sslCert", &target.cert), ("http.sslKey", &target.key)];
    entries
        .extend(optional.into_iter().filter(|(_, value)| !value.is_empty()).map(|(name, value)| (name, value.clone())));
    entries
}

/// Returns deterministic, incompressible bytes.
fn pseudo_random_bytes(size: usize) -> Vec<u8> {
    let next = |state: &u32| Some(state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223));
    std::iter::successors(Some(1_u32), next).map(|state| state.to_be_bytes()[0]).take(size).collect()
}

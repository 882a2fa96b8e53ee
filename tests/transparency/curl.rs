//! curl, and what it tells in the form of the other clients.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use aws_lc_rs::digest::{SHA256, digest};
use nova_testkit::programs::run;
use serde_json::{Value, json};

use crate::calls::Call;
use crate::task::Task;

/// One process for all that comes one after the other, and one for each burst.
pub(crate) fn calls(task: &Task<'_>, folder: &Path) -> Vec<Value> {
    let dir = tempfile::tempdir_in(folder).expect("a folder");
    // curl 7.88 cannot use a connection again on which it began with HTTP/2.
    let begins_with_http2 = task.http2 && task.target.base.starts_with("http:");
    task.calls
        .chunk_by(|a, b| a.times == 1 && b.times == 1 && !begins_with_http2)
        .flat_map(|calls| transfers(task, dir.path(), calls))
        .collect()
}

fn transfers(task: &Task<'_>, dir: &Path, calls: &[Call]) -> Vec<Value> {
    let all: Vec<&Call> = calls.iter().flat_map(|call| std::iter::repeat_n(call, call.times)).collect();
    let at_once = calls[0].times > 1;
    let mut config = String::new();
    for (number, call) in all.iter().enumerate() {
        if number > 0 {
            config.push_str("next\n");
        }
        for (name, value) in options(task, call, dir, number) {
            // In quotes `\` stands for itself only if doubled.
            let value = value.replace('\\', "\\\\").replace('"', "\\\"");
            let _ =
                if value.is_empty() { writeln!(config, "{name}") } else { writeln!(config, "{name} = \"{value}\"") };
        }
    }
    let file = dir.join("config");
    fs::write(&file, config).expect("written");
    let mut command = Command::new("curl");
    command.arg("-q");
    if at_once {
        command.args(["--parallel", "--parallel-immediate", "--parallel-max", "300"]);
    }
    let ended = run(dir, command.arg("--config").arg(file));
    let told: Vec<Value> = ended.out.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    let find = |number: usize| {
        told.iter().find(|told| told["filename_effective"] == *path(dir, "body", number).display().to_string())
    };
    all.iter().enumerate().map(|(number, call)| seen(call, find(number), dir, number, &ended.err)).collect()
}

fn path(dir: &Path, kind: &str, number: usize) -> PathBuf {
    dir.join(format!("{kind}-{number}"))
}

fn options(task: &Task<'_>, call: &Call, dir: &Path, number: usize) -> Vec<(&'static str, String)> {
    let target = task.target;
    let word = |name| (name, String::new());
    let version = match (task.http2, target.base.starts_with("https:")) {
        (true, true) => "http2",
        (true, false) => "http2-prior-knowledge",
        (false, _) => "http1.1",
    };
    let mut all = vec![
        word("silent"),
        word("show-error"),
        word("path-as-is"),
        word("globoff"),
        word("suppress-connect-headers"),
        word(version),
    ];
    all.push(("max-time", "100".to_owned()));
    all.push(("write-out", "%{json}\\n".to_owned()));
    let files = [("output", "body"), ("dump-header", "head")].map(|(name, kind)| (name, path(dir, kind, number)));
    for (name, file) in files {
        // Of the last round.
        let _ = fs::remove_file(&file);
        all.push((name, file.display().to_string()));
    }
    if !target.connect.is_empty() {
        all.push(("connect-to", format!("::{}:", target.connect)));
    }
    let given = [("proxy", &target.proxy), ("cacert", &target.ca), ("cert", &target.cert), ("key", &target.key)];
    all.extend(given.into_iter().filter(|(_, value)| !value.is_empty()).map(|(name, value)| (name, value.clone())));
    if target.tunnel {
        all.push(word("proxytunnel"));
    }
    match call.method {
        "HEAD" => all.push(word("head")),
        method => all.push(("request", method.to_owned())),
    }
    all.extend(call.fields.iter().map(|(name, value)| ("header", format!("{name}: {value}"))));
    if !call.body.is_empty() {
        all.push(("data-binary", format!("@{}", call.body)));
        if !call.sized && !task.http2 {
            all.push(("header", "Transfer-Encoding: chunked".to_owned()));
        }
    }
    all.push(("url", format!("{}{}", target.base, call.target)));
    all
}

fn seen(call: &Call, told: Option<&Value>, dir: &Path, number: usize, said: &str) -> Value {
    let Some(told) = told else {
        return json!({"call": call.name, "error": format!("curl said nothing of it: {said}")});
    };
    let read = |kind: &str| fs::read(path(dir, kind, number)).unwrap_or_default();
    // Of HEAD curl writes the head where a body would go.
    let body = if call.method == "HEAD" { Vec::new() } else { read("body") };
    let heads: String = read("head").iter().map(|byte| char::from(*byte)).collect();
    let mut blocks: Vec<&str> = heads.split("\r\n\r\n").filter(|block| !block.trim().is_empty()).collect();
    let trailers = blocks.pop_if(|block| !block.starts_with("HTTP/")).unwrap_or_default();
    let head = blocks.pop().unwrap_or_default();
    let early: Vec<u16> = blocks.iter().filter_map(|block| block.split(' ').nth(1)?.trim().parse().ok()).collect();
    let (status_line, fields) = head.split_once("\r\n").unwrap_or((head, ""));
    let fields = list(fields);
    let is_json =
        fields.iter().any(|(name, value)| name.eq_ignore_ascii_case("content-type") && *value == "application/json");
    let failed = told["exitcode"] != 0;
    json!({
        "call": call.name,
        "version": if told["http_version"] == "2" { 2 } else { 1 },
        "status": told["http_code"],
        "reason": status_line.splitn(3, ' ').nth(2).unwrap_or_default(),
        "early": early,
        "fields": fields,
        "trailers": list(trailers),
        "length": body.len(),
        "sum": hex::encode(digest(&SHA256, &body)),
        "text": is_json.then(|| String::from_utf8_lossy(&body)),
        "exit": told["exitcode"],
        "error": failed.then(|| told["errormsg"].clone()),
    })
}

fn list(lines: &str) -> Vec<(&str, &str)> {
    lines.lines().filter_map(|line| line.split_once(':')).map(|(name, value)| (name, value.trim())).collect()
}

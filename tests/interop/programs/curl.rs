//! Runs curl and converts its output to the result format of the other clients.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use nova_testkit::programs::installed;
use serde_json::{Value, json};

use crate::task::{RequestSpec, Task, checksum};

/// Runs one curl process for each run of sequential requests, and one for each burst.
pub(crate) fn run_requests(task: &Task<'_>, dir: &Path) -> Vec<Value> {
    let dir = tempfile::tempdir_in(dir).unwrap();
    // curl 7.88 cannot reuse a prior-knowledge HTTP/2 connection.
    let prior_knowledge = task.http2 && task.target.base.starts_with("http:");
    task.calls
        .chunk_by(|a, b| a.times == 1 && b.times == 1 && !prior_knowledge)
        .flat_map(|batch| run_batch(task, dir.path(), batch))
        .collect()
}

fn run_batch(task: &Task<'_>, dir: &Path, batch: &[RequestSpec]) -> Vec<Value> {
    let requests: Vec<&RequestSpec> =
        batch.iter().flat_map(|request| std::iter::repeat_n(request, request.times)).collect();
    let parallel = batch[0].times > 1;

    let mut config = String::new();
    for (index, request) in requests.iter().enumerate() {
        if index > 0 {
            config.push_str("next\n");
        }
        for (name, value) in curl_options(task, request, dir, index) {
            // Backslashes must be escaped inside quotes.
            let value = value.replace('\\', "\\\\").replace('"', "\\\"");
            let _ =
                if value.is_empty() { writeln!(config, "{name}") } else { writeln!(config, "{name} = \"{value}\"") };
        }
    }

    let file = dir.join("config");
    fs::write(&file, config).unwrap();
    let mut command = Command::new(installed("curl"));
    command.arg("-q");

    if parallel {
        command.args(["--parallel", "--parallel-max", "300"]);
        if !batch[0].multiplex {
            command.arg("--parallel-immediate");
        }
    }

    let output = task.target.run(dir, command.arg("--config").arg(file));
    let reports: Vec<Value> = output.stdout.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    let result_of = |(index, request): (usize, &RequestSpec)| {
        let body_file = output_path(dir, "body", index).display().to_string();
        let report = reports.iter().find(|report| report["filename_effective"] == body_file);
        to_result(request, report, dir, index, &output.stderr)
    };
    requests.into_iter().enumerate().map(result_of).collect()
}

fn output_path(dir: &Path, kind: &str, index: usize) -> PathBuf {
    dir.join(format!("{kind}-{index}"))
}

fn curl_options(task: &Task<'_>, request: &RequestSpec, dir: &Path, index: usize) -> Vec<(&'static str, String)> {
    let target = task.target;
    let flag = |name| (name, String::new());

    let version = match (task.http2, target.base.starts_with("https:")) {
        (true, true) => "http2",
        (true, false) => "http2-prior-knowledge",
        (false, _) => "http1.1",
    };

    let flags = ["silent", "show-error", "path-as-is", "globoff", "suppress-connect-headers", version];
    let mut options = flags.map(flag).to_vec();
    options.push(("max-time", "100".to_owned()));
    options.push(("write-out", "%{json}\\n".to_owned()));

    let files = [("output", "body"), ("dump-header", "head")].map(|(name, kind)| (name, output_path(dir, kind, index)));
    for (name, file) in files {
        // Remove output from the previous run.
        let _ = fs::remove_file(&file);
        options.push((name, file.display().to_string()));
    }

    if !target.connect.is_empty() {
        options.push(("connect-to", format!("::{}:", target.connect)));
    }

    let optional = [("proxy", &target.proxy), ("cacert", &target.ca), ("cert", &target.cert), ("key", &target.key)];
    options
        .extend(optional.into_iter().filter(|(_, value)| !value.is_empty()).map(|(name, value)| (name, value.clone())));

    if target.tunnel {
        options.push(flag("proxytunnel"));
    }

    match request.method {
        "HEAD" => options.push(flag("head")),
        method => options.push(("request", method.to_owned())),
    }

    options.extend(request.fields.iter().map(|(name, value)| ("header", format!("{name}: {value}"))));
    if !request.body.is_empty() {
        options.push(("data-binary", format!("@{}", request.body)));
        // With HTTP/2, this only makes curl omit `Content-Length`.
        if !request.sized {
            options.push(("header", "Transfer-Encoding: chunked".to_owned()));
        }
    }

    match request.expect {
        Some(true) => {
            options.push(("header", "Expect: 100-continue".to_owned()));
            options.push(("expect100-timeout", "20".to_owned()));
        }
        Some(false) => options.push(("header", "Expect:".to_owned())),
        None => {}
    }

    options.push(("url", format!("{}{}", target.base, request.target)));
    options
}

fn to_result(request: &RequestSpec, report: Option<&Value>, dir: &Path, index: usize, stderr: &str) -> Value {
    let Some(report) = report else {
        return json!({"call": request.name, "error": format!("curl reported no result: {stderr}")});
    };

    let read = |kind: &str| fs::read(output_path(dir, kind, index)).unwrap_or_default();
    // For HEAD, curl writes the response head to the body file.
    let body = if request.method == "HEAD" { Vec::new() } else { read("body") };
    let heads: String = read("head").iter().map(|byte| char::from(*byte)).collect();
    let mut blocks: Vec<&str> = heads.split("\r\n\r\n").filter(|block| !block.trim().is_empty()).collect();
    let trailers = blocks.pop_if(|block| !block.starts_with("HTTP/")).unwrap_or_default();
    let head = blocks.pop().unwrap_or_default();
    let early: Vec<u16> = blocks.iter().filter_map(|block| block.split(' ').nth(1)?.trim().parse().ok()).collect();
    let (status_line, fields) = head.split_once("\r\n").unwrap_or((head, ""));
    let fields = parse_headers(fields);
    let is_json =
        fields.iter().any(|(name, value)| name.eq_ignore_ascii_case("content-type") && value.ends_with("json"));
    let failed = report["exitcode"] != 0;

    json!({
        "call": request.name,
        "version": if report["http_version"] == "2" { json!(2) } else { json!(1.1) },
        "status": report["http_code"],
        "reason": status_line.splitn(3, ' ').nth(2).unwrap_or_default(),
        "early": early,
        "fields": fields,
        "trailers": parse_headers(trailers),
        "length": body.len(),
        "sum": checksum(&body),
        "text": is_json.then(|| String::from_utf8_lossy(&body)),
        "exit": report["exitcode"],
        "error": failed.then(|| report["errormsg"].clone()),
    })
}

fn parse_headers(lines: &str) -> Vec<(&str, &str)> {
    lines.lines().filter_map(|line| line.split_once(':')).map(|(name, value)| (name, value.trim())).collect()
}

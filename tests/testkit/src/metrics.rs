//! A client for the metrics server of either supervisor.

use std::collections::BTreeSet;
use std::io::{self, Write};

use crate::{HttpResponse, dial, read_response, wait_until, workspace_root};

/// Requests `path` from the server at `address`, with `from` as the source address.
pub fn get_from(from: &str, address: &str, path: &str) -> io::Result<HttpResponse> {
    let mut stream = dial(from, address)?;
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n").as_bytes())?;
    read_response(&mut stream)
}

/// Requests `path`, waiting for the server to start if necessary.
pub fn get(address: &str, path: &str) -> HttpResponse {
    crate::wait_for("the metrics server responds", || get_from("127.0.0.1", address, path).ok())
}

/// Returns the value of `series`, which is a metric name with its labels.
pub fn value(address: &str, series: &str) -> Option<f64> {
    get(address, "/metrics").text().lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
}

/// Waits until `/metrics` contains each of `lines`.
pub fn wait_for(address: &str, lines: &[&str]) {
    for line in lines {
        wait_until(line, || get(address, "/metrics").text().lines().any(|actual| actual == *line));
    }
}

/// Asserts that the tables under `heading` in the metrics reference list exactly the names, types and labels in
/// `exported`.
pub fn assert_documented(heading: &str, exported: &str) {
    let reference = std::fs::read_to_string(workspace_root().join("docs/reference/metrics.md"));
    let reference = reference.unwrap().replace('`', "");
    let section = reference.split("\n## ").find(|section| section.lines().next() == Some(heading)).unwrap();
    let rows = section.lines().filter(|line| line.starts_with("| nova_"));
    let documented: BTreeSet<String> =
        rows.map(|row| row.split('|').skip(1).take(3).map(str::trim).collect::<Vec<_>>().join(" ")).collect();

    let describe = |family: &str| {
        let mut lines = family.lines();
        let name_and_type = lines.next().unwrap();
        let sample = lines.next().unwrap();
        let pairs = sample.split(['{', ',']).filter_map(|pair| pair.split_once('='));
        let labels: Vec<_> = pairs.map(|(label, _)| label).filter(|label| *label != "le").collect();
        format!("{name_and_type} {}", labels.join(", "))
    };
    assert_eq!(documented, exported.split("# TYPE ").skip(1).map(describe).collect());
}

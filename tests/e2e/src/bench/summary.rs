//! The performance targets, and the plots that summarize a run.

use serde::Serialize;

use super::case::{NOVA, NOVA_RELAYED};
use super::ingress::{HAPROXY, REGO_UNIQUE, WASM_UNIQUE};
use super::plot::{self, Panel};
use super::table::Metric::{
    self, ConnectionKb, CpuPercent, CpuUs, P50Ms, P99Ms, Ratio, ReloadedRssMib, RssMib, TotalUs,
};
use super::table::{Format, Table};

/// A line of the summary: label, case, row, metric, and the target followed by any looser limit.
type Goal = (&'static str, &'static str, &'static str, Metric, &'static [f64]);

const GOALS: [Goal; 17] = [
    ("mTLS keep-alive request / HAProxy", "keep-alive", NOVA, Ratio, &[0.95, 1.15]),
    ("unary gRPC call / HAProxy", "grpc", NOVA, Ratio, &[0.95, 1.15]),
    ("new mTLS connection / HAProxy", "new-connection", NOVA, Ratio, &[0.33]),
    ("egress request, plain / Envoy", "plain", NOVA, Ratio, &[0.35]),
    ("egress request, TLS / Envoy", "tls", NOVA, Ratio, &[0.35]),
    ("egress request, credential / Envoy", "credential", NOVA, Ratio, &[0.35]),
    ("egress request, intercepted / Envoy", "intercepted", NOVA, Ratio, &[0.35]),
    ("new tunnel / Envoy", "new-tunnel", NOVA, Ratio, &[0.6]),
    ("bulk download / Envoy", "download", NOVA, Ratio, &[0.6]),
    ("bulk upload / Envoy", "upload", NOVA, Ratio, &[0.6]),
    ("bulk download, framed / Envoy", "download", NOVA_RELAYED, Ratio, &[0.8]),
    ("idle mTLS connection, kB", "idle-mtls", NOVA, ConnectionKb, &[30.0]),
    ("uncached regorus decision / cached request", "unique-path", REGO_UNIQUE, Ratio, &[0.5]),
    ("uncached opa-wasm decision / cached request", "unique-path", WASM_UNIQUE, Ratio, &[0.5]),
    ("1,000 idle endpoints, % of a core", "idle-endpoints", NOVA, CpuPercent, &[2.0]),
    ("1,000 idle endpoints, MiB after 3 reloads", "idle-endpoints", NOVA, ReloadedRssMib, &[100.0]),
    ("app to app with both relays, CPU us", "app-to-app", NOVA_RELAYED, TotalUs, &[]),
];

/// A measured value and its target.
#[derive(Serialize)]
pub(super) struct Outcome {
    label: &'static str,
    measured: f64,
    target: Option<f64>,
    /// The highest acceptable value, if it differs from the target.
    limit: Option<f64>,
    result: &'static str,
}

/// Compares the results of a case with its targets.
pub(super) fn outcomes(case: &str, table: &Table) -> Vec<Outcome> {
    let outcome = |&(label, _, row, metric, bounds): &Goal| {
        let row = table.row(row, (case == "idle-endpoints").then_some(1000))?;
        // (unique - cached) / cached is the ratio minus one.
        let measured = row.median(metric)? - if case == "unique-path" { 1.0 } else { 0.0 };

        let target = bounds.first().copied();
        let limit = bounds.get(1).copied();
        let result = match (target, limit) {
            _ if row.errors() > 0.0 => "errors",
            (None, _) => "",
            (Some(target), _) if measured <= target => "met",
            (_, Some(limit)) if measured <= limit => "in limit",
            _ => "missed",
        };
        Some(Outcome { label, measured, target, limit, result })
    };
    GOALS.iter().filter(|goal| goal.1 == case).filter_map(outcome).collect()
}

pub(super) fn render(outcomes: &[Outcome], format: Format) -> String {
    let bound = |bound: Option<f64>| bound.map(|bound| bound.to_string()).unwrap_or_default();
    let rows = outcomes.iter().map(|&Outcome { label, measured, target, limit, result }| {
        let decimals = if measured < 10.0 { 2 } else { 1 };
        vec![label.to_owned(), format!("{measured:.decimals$}"), bound(target), bound(limit), result.to_owned()]
    });
    format.render(vec!["", "measured", "target", "limit", "result"], rows)
}

/// Plots the CPU ratios against other proxies.
pub(super) fn comparison_plot(outcomes: &[Outcome]) -> anyhow::Result<String> {
    let groups = [" / HAProxy", " / Envoy"].map(|peer| {
        let outcomes = outcomes.iter().filter(|outcome| outcome.label.ends_with(peer));
        outcomes.map(|outcome| (outcome.label, outcome.measured)).collect()
    });
    plot::ratios("nova's CPU time / the peer's (lower is better)", &groups)
}

/// Plots a case against its parameter, if it has one.
pub(super) fn case_plot(case: &str, table: &Table) -> Option<anyhow::Result<String>> {
    let line = |name: &str, metric| {
        let rows = table.rows.iter().filter(|row| row.name == name);
        rows.filter_map(|row| row.parameter.zip(row.median(metric))).collect()
    };

    let panel = |title, names: &[&'static str], metric| Panel {
        title,
        lines: names.iter().map(|name| (*name, line(name, metric))).collect(),
    };

    let cpu = "CPU per request, µs";
    let p99 = "99th percentile latency, ms";
    let proxies = &[NOVA, HAPROXY];
    let (axis, panels) = match case {
        "latency" => {
            ("requests per second", vec![panel("Median latency, ms", proxies, P50Ms), panel(p99, proxies, P99Ms)])
        }
        "connections" => ("busy connections", vec![panel(cpu, proxies, CpuUs), panel(p99, proxies, P99Ms)]),
        "rules" => ("rules for one caller and port", vec![panel(cpu, &["cached", "unique"], CpuUs)]),
        "idle-endpoints" => {
            let lines = vec![("at start", line(NOVA, RssMib)), ("after 3 reloads", line(NOVA, ReloadedRssMib))];
            ("idle endpoints", vec![panel("CPU, % of a core", &[NOVA], CpuPercent), Panel { title: "RSS, MiB", lines }])
        }
        _ => return None,
    };
    Some(plot::lines(axis, &panels))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judge(case: &str, row: &'static str, values: &[(Metric, f64)]) -> Outcome {
        let mut table = Table::default();
        table.record(row, (case == "idle-endpoints").then_some(1000), values);
        outcomes(case, &table).remove(0)
    }

    #[test]
    fn judges_against_target_and_limit() {
        for (ratio, expected) in [(0.95, "met"), (1.1, "in limit"), (1.2, "missed")] {
            assert_eq!(judge("grpc", NOVA, &[(Ratio, ratio)]).result, expected);
        }
        assert_eq!(judge("grpc", NOVA, &[(Ratio, 0.1), (Metric::Errors, 1.0)]).result, "errors");
    }

    #[test]
    fn uncached_cost_excludes_the_request() {
        assert_eq!(judge("unique-path", WASM_UNIQUE, &[(Ratio, 1.25)]).measured, 0.25);
    }

    #[test]
    fn every_goal_has_a_case() {
        for (_, id, ..) in GOALS {
            assert!(crate::bench::SUITES.iter().flat_map(|suite| suite.cases).any(|case| case.id == id), "{id}");
        }
    }

    #[test]
    fn summary_fits_80_columns() {
        let text = render(&GOALS.map(|(_, case, row, metric, _)| judge(case, row, &[(metric, 1.1)])), Format::Terminal);
        assert!(text.lines().all(|line| line.len() <= 80), "{text}");
    }
}

//! The headline ratios of a run, and its plots.

use serde::Serialize;

use super::case::{NOVA, NOVA_RELAYED};
use super::ingress::{HAPROXY, REGO_UNIQUE, WASM_UNIQUE};
use super::plot::{self, Panel};
use super::table::Metric::{
    self, CpuPercent, CpuUs, GrowthRatio, P50Ms, P99Ms, P99Ratio, Ratio, ReloadedRssMib, RssMib,
};
use super::table::{Format, Spread, Table};

/// The source of a line of the summary.
struct Headline {
    label: &'static str,
    case: &'static str,
    row: &'static str,
    parameter: Option<u32>,
    metric: Metric,
}

const HEADLINES: [Headline; 21] = [
    Headline::new("request, repeated path / HAProxy", "keep-alive", NOVA),
    Headline::new("request, framed / HAProxy", "keep-alive", NOVA_RELAYED),
    Headline::new("unary gRPC call / HAProxy", "grpc", NOVA),
    Headline::new("new mTLS connection / HAProxy", "new-connection", NOVA),
    Headline::new("idle mTLS connection / HAProxy (memory)", "idle-mtls", NOVA),
    Headline::new("request with one client / HAProxy (p99)", "connections", NOVA).at(1, P99Ratio),
    Headline::new("request with 1,000 clients / HAProxy", "connections", NOVA).at(1000, Ratio),
    Headline::new("request with 1,000 clients / HAProxy (p99)", "connections", NOVA).at(1000, P99Ratio),
    Headline::new("egress request, plain / Envoy", "plain", NOVA),
    Headline::new("egress request, TLS / Envoy", "tls", NOVA),
    Headline::new("egress request, credential / Envoy", "credential", NOVA),
    Headline::new("egress request, intercepted / Envoy", "intercepted", NOVA),
    Headline::new("new tunnel / Envoy", "new-tunnel", NOVA),
    Headline::new("bulk download / Envoy", "download", NOVA),
    Headline::new("bulk upload / Envoy", "upload", NOVA),
    Headline::new("bulk download, framed / Envoy", "download", NOVA_RELAYED),
    Headline::new("bulk upload, framed / Envoy", "upload", NOVA_RELAYED),
    Headline::new("idle proxy connection / Envoy (memory)", "idle-proxy", NOVA),
    Headline::new("new path / repeated path", "unique-path", REGO_UNIQUE),
    Headline::new("new path / repeated path, with opa-wasm", "unique-path", WASM_UNIQUE),
    Headline::new("new path under 100 rules / under one", "rules", "unique").at(100, GrowthRatio),
];

/// A line of the summary.
#[derive(Serialize)]
pub(super) struct Outcome {
    label: &'static str,
    ratio: Spread,
    /// The number of failed operations.
    errors: f64,
}

impl Headline {
    const fn new(label: &'static str, case: &'static str, row: &'static str) -> Self {
        Self { label, case, row, parameter: None, metric: Ratio }
    }

    const fn at(self, parameter: u32, metric: Metric) -> Self {
        Self { parameter: Some(parameter), metric, ..self }
    }

    fn outcome(&self, table: &Table) -> Option<Outcome> {
        let row = table.row(self.row, self.parameter)?;
        Some(Outcome { label: self.label, ratio: row.spread(self.metric)?, errors: row.errors() })
    }
}

impl Outcome {
    fn cells(&self) -> Vec<String> {
        // Failed operations are cheap, so they would flatter the ratio.
        let result = if self.errors > 0.0 { format!("{} errors", self.errors) } else { self.ratio.to_string() };
        vec![self.label.to_owned(), result]
    }
}

/// Returns the lines of the summary that come from a case.
pub(super) fn outcomes(case: &str, table: &Table) -> Vec<Outcome> {
    let headlines = HEADLINES.iter().filter(|headline| headline.case == case);
    headlines.filter_map(|headline| headline.outcome(table)).collect()
}

pub(super) fn render(outcomes: &[Outcome], format: Format) -> String {
    format.render(vec!["CPU time, unless noted; lower is better", "ratio [range]"], outcomes.iter().map(Outcome::cells))
}

/// Plots the CPU ratios against other proxies.
pub(super) fn comparison_plot(outcomes: &[Outcome]) -> anyhow::Result<String> {
    let groups = [" / HAProxy", " / Envoy"].map(|peer| {
        let outcomes = outcomes.iter().filter(|outcome| outcome.label.ends_with(peer));
        outcomes.map(|outcome| (outcome.label, outcome.ratio.median)).collect()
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

    fn measured(headline: &Headline, values: &[(Metric, f64)]) -> Outcome {
        let mut table = Table::default();
        table.record(headline.row, headline.parameter, values);
        headline.outcome(&table).unwrap()
    }

    #[test]
    fn errors_replace_the_ratio() {
        let outcome = measured(&HEADLINES[0], &[(Ratio, 0.1), (Metric::Errors, 2.0)]);
        assert_eq!(outcome.cells()[1], "2 errors");
    }

    #[test]
    fn every_headline_has_a_case() {
        for Headline { case: id, .. } in HEADLINES {
            assert!(crate::bench::SUITES.iter().flat_map(|suite| suite.cases).any(|case| case.id == id), "{id}");
        }
    }

    #[test]
    fn summary_fits_80_columns() {
        let outcomes = HEADLINES.map(|headline| measured(&headline, &[(headline.metric, 10.1)]));
        let text = render(&outcomes, Format::Terminal);
        assert!(text.lines().all(|line| line.len() <= 80), "{text}");
    }
}

//! The headline ratios of a run, and its plots.

use serde::Serialize;

use self::Target::{AtLeast, AtMost};
use super::apps::GRPC_ROW;
use super::case::{ENVOY, GHOSTUNNEL, HAPROXY, NGINX, NOVA, NOVA_NO_RELAY, NOVA_UNFRAMED, TWO_ENVOYS, TWO_HAPROXIES};
use super::containers::{OVER_BUDGET, WITHIN_BUDGET};
use super::egress::{WITH_CREDENTIAL, WITHOUT_CREDENTIAL};
use super::ingress::{CERTIFICATE, NEW_ID, REPEATED, TOKEN, UNCACHED};
use super::scale::PROXIES;
use super::scale::neighbour::{DOWNLOAD, TINY_DOWNLOAD, TINY_UPLOAD};
use super::table::Metric::{
    self, ConnectionKb, CpuPercent, CpuUs, Dials, GrowthRatio, P50Ms, P99Ms, PerSecond, ProxyUs, Ratio, ReloadedRssMib,
    RssMib,
};
use super::table::{Format, Spread, Table};
use crate::plot::{self, Panel};

/// The source of a line of the summary.
struct Headline {
    label: &'static str,
    case: &'static str,
    row: &'static str,
    parameter: Option<u32>,
    metric: Metric,
    /// The row to divide by, unless the metric is a ratio already.
    baseline: Option<&'static str>,
    target: Option<Target>,
    /// Whether it is in the README's plot.
    is_plotted: bool,
}

/// The bound that the median of a ratio should meet.
#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
enum Target {
    AtMost(f64),
    AtLeast(f64),
}

const HEADLINES: &[Headline] = &[
    Headline::new("app to app, HTTP / 2 HAProxies", "app-http", TWO_HAPROXIES).plotted(),
    Headline::new("app to app, HTTP / 2 Envoys", "app-http", TWO_ENVOYS).plotted(),
    Headline::new("app to app, HTTP, full load / 2 HAProxies", "app-http-full", TWO_HAPROXIES).plotted(),
    Headline::new("app to app, HTTP, full load / 2 Envoys", "app-http-full", TWO_ENVOYS).plotted(),
    Headline::new("app to app, gRPC / 2 HAProxies", "app-grpc", TWO_HAPROXIES).plotted(),
    Headline::new("app to app, gRPC / 2 Envoys", "app-grpc", TWO_ENVOYS).plotted(),
    Headline::new("app to app, new connection / 2 HAProxies", "app-connection", TWO_HAPROXIES).plotted(),
    Headline::new("app to app, new connection / 2 Envoys", "app-connection", TWO_ENVOYS).plotted(),
    Headline::new("app to app, TCP / 2 HAProxies", "app-tcp", TWO_HAPROXIES).plotted(),
    Headline::new("app to app, TCP / 2 Envoys", "app-tcp", TWO_ENVOYS).plotted(),
    Headline::new("app to app, 1 MiB / 2 HAProxies", "app-megabyte", TWO_HAPROXIES).plotted(),
    Headline::new("app to app, 1 MiB / 2 Envoys", "app-megabyte", TWO_ENVOYS).plotted(),
    Headline::new("HTTP, supervisors only / 2 HAProxies", "app-http", TWO_HAPROXIES).metric(ProxyUs),
    Headline::new("HTTP, unframed / 2 HAProxies", "app-http", TWO_HAPROXIES).row(NOVA_UNFRAMED),
    Headline::new("the same, supervisors only", "app-http", TWO_HAPROXIES).row(NOVA_UNFRAMED).metric(ProxyUs),
    Headline::column("HTTP after 30 s (new connections)", "app-idle", Dials).target(AtMost(0.0)),
    Headline::column("gRPC after 30 s (new connections)", "app-idle", Dials).row(GRPC_ROW).target(AtMost(0.0)),
    Headline::column("gRPC after 1.5 s / after 0.5 s (latency)", "app-pause", Ratio).target(AtMost(1.15)),
    Headline::new("ingress, HTTP / HAProxy", "keep-alive", HAPROXY).plotted(),
    Headline::new("ingress, HTTP / nginx", "keep-alive", NGINX),
    Headline::new("ingress, HTTP / Envoy", "keep-alive", ENVOY).plotted(),
    Headline::new("ingress, HTTP, no relay / HAProxy", "keep-alive", HAPROXY).row(NOVA_NO_RELAY),
    Headline::new("ingress, gRPC / HAProxy", "grpc", HAPROXY),
    Headline::new("ingress, gRPC, supervisor only / HAProxy", "grpc", HAPROXY).metric(ProxyUs),
    Headline::new("ingress, gRPC, no relay / HAProxy", "grpc", HAPROXY).row(NOVA_NO_RELAY),
    Headline::new("ingress, new connection / HAProxy", "new-connection", HAPROXY),
    Headline::new("ingress, TCP / HAProxy", "tcp", HAPROXY),
    Headline::new("ingress, TCP / Ghostunnel", "tcp", GHOSTUNNEL),
    Headline::new("ingress, 1,000 clients / HAProxy (p99)", "connections", HAPROXY).at(1000).metric(P99Ms),
    Headline::new("ingress, half capacity / HAProxy (p99)", "latency", HAPROXY).at(50).metric(P99Ms),
    Headline::new("idle mTLS connection / HAProxy (memory)", "idle-mtls", HAPROXY)
        .row(NOVA_NO_RELAY)
        .metric(ConnectionKb),
    Headline::new("bearer token / certificate", "token", CERTIFICATE).row(TOKEN).target(AtMost(1.25)),
    Headline::new("path with a new ID / repeated path", "unique-path", REPEATED).row(NEW_ID).target(AtMost(1.1)),
    Headline::new("uncached decision / repeated path", "unique-path", REPEATED).row(UNCACHED),
    Headline::column("uncached decision, 100 rules / 1 rule", "rules", GrowthRatio).row(UNCACHED).at(100),
    Headline::new("egress, plain / Envoy", "plain", ENVOY),
    Headline::new("egress, credential / Envoy", "credential", ENVOY).plotted(),
    Headline::new("egress, intercepted / Envoy", "intercepted", ENVOY),
    Headline::new("egress, new tunnel / Envoy", "new-tunnel", ENVOY),
    Headline::new("egress, download / Envoy", "download", ENVOY).plotted(),
    Headline::new("egress, upload / Envoy", "upload", ENVOY),
    Headline::new("event, credential / none (supervisor)", "events", WITHOUT_CREDENTIAL)
        .row(WITH_CREDENTIAL)
        .metric(ProxyUs)
        .target(AtMost(1.5)),
    Headline::new("idle proxy connection / Envoy (memory)", "idle-proxy", ENVOY).metric(ConnectionKb),
    Headline::new("containers, HTTP / 2 HAProxies", "pair-http", TWO_HAPROXIES).at(32),
    Headline::new("containers, new connection / 2 HAProxies", "pair-connection", TWO_HAPROXIES).at(1),
    Headline::new("containers, TCP / 2 HAProxies", "pair-tcp", TWO_HAPROXIES).at(32),
    Headline::new("containers, 1 MiB / 2 HAProxies", "pair-megabyte", TWO_HAPROXIES).at(1),
    Headline::column("call during a burst / the burst (time)", "burst", Ratio).target(AtMost(0.4)),
    Headline::neighbour("beside tiny chunks down / a download (p50)", TINY_DOWNLOAD),
    Headline::neighbour("beside tiny chunks up / a download (p50)", TINY_UPLOAD),
    Headline::new("over the audit budget / within it (rate)", "audit-budget", WITHIN_BUDGET)
        .row(OVER_BUDGET)
        .at(1)
        .metric(PerSecond)
        .target(AtLeast(0.9)),
];

/// A line of the summary.
#[derive(Serialize)]
pub(super) struct Outcome {
    label: &'static str,
    ratio: Spread,
    target: Option<Target>,
    /// The number of failed operations, in both rows.
    errors: f64,
    /// The index of its headline.
    #[serde(skip)]
    pub(super) position: usize,
}

impl Headline {
    /// Compares the CPU time of nova, relays included, with that of the row `baseline`.
    const fn new(label: &'static str, case: &'static str, baseline: &'static str) -> Self {
        Self { baseline: Some(baseline), ..Self::column(label, case, CpuUs) }
    }

    /// Compares the latency of a call beside the traffic of `row` with that beside a download.
    const fn neighbour(label: &'static str, row: &'static str) -> Self {
        Self::new(label, "neighbour", DOWNLOAD).row(row).metric(P50Ms).target(AtMost(2.0))
    }

    /// Shows a ratio that the case has recorded.
    const fn column(label: &'static str, case: &'static str, metric: Metric) -> Self {
        Self { label, case, row: NOVA, parameter: None, metric, baseline: None, target: None, is_plotted: false }
    }

    const fn row(self, row: &'static str) -> Self {
        Self { row, ..self }
    }

    const fn at(self, parameter: u32) -> Self {
        Self { parameter: Some(parameter), ..self }
    }

    const fn metric(self, metric: Metric) -> Self {
        Self { metric, ..self }
    }

    const fn target(self, target: Target) -> Self {
        Self { target: Some(target), ..self }
    }

    const fn plotted(self) -> Self {
        Self { is_plotted: true, ..self }
    }

    fn outcome(&self, table: &Table, position: usize) -> Option<Outcome> {
        let row = table.row(self.row, self.parameter)?;
        let mut errors = row.errors();

        let ratio = match self.baseline {
            Some(baseline) => {
                errors += table.row(baseline, self.parameter)?.errors();
                Spread::new(&table.ratios(self.row, self.parameter, baseline, self.metric)?)
            }
            None => row.spread(self.metric)?,
        };

        Some(Outcome { label: self.label, ratio, target: self.target, errors, position })
    }
}

impl Outcome {
    fn cells(&self) -> Vec<String> {
        let result = if self.is_valid() { self.ratio.to_string() } else { format!("{} errors", self.errors) };
        let mut cells = vec![self.label.to_owned(), result];

        let (target, is_met) = match self.target {
            Some(AtMost(bound)) => (format!("<= {bound:.2}"), self.ratio.median <= bound),
            Some(AtLeast(bound)) => (format!(">= {bound:.2}"), self.ratio.median >= bound),
            None => return cells,
        };

        let verdict = if is_met && self.is_valid() { "yes" } else { "no" };
        cells.extend([target, verdict.to_owned()]);
        cells
    }

    /// Failed operations distort the ratio.
    fn is_valid(&self) -> bool {
        self.errors == 0.0
    }
}

/// Returns the lines of the summary that come from a case.
pub(super) fn outcomes(case: &str, table: &Table) -> Vec<Outcome> {
    let headlines = HEADLINES.iter().enumerate().filter(|(_, headline)| headline.case == case);
    headlines.filter_map(|(position, headline)| headline.outcome(table, position)).collect()
}

pub(super) fn render(outcomes: &[Outcome], format: Format) -> String {
    format.render(vec!["CPU time, unless noted", "ratio [range]", "target", "met"], outcomes.iter().map(Outcome::cells))
}

/// Plots the main CPU ratios against other proxies.
pub(super) fn comparison_plot(outcomes: &[Outcome]) -> anyhow::Result<String> {
    let plotted = outcomes.iter().filter(|outcome| HEADLINES[outcome.position].is_plotted && outcome.is_valid());
    let bars: Vec<_> = plotted.map(|outcome| (outcome.label, outcome.ratio.median)).collect();
    plot::ratios("CPU time with relays / the peer's, install build", &bars)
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
    let proxies = &PROXIES;
    let (axis, panels) = match case {
        "latency" => {
            ("% of the proxy's capacity", vec![panel("Median latency, ms", proxies, P50Ms), panel(p99, proxies, P99Ms)])
        }
        "connections" => ("busy connections (log scale)", vec![panel(cpu, proxies, CpuUs), panel(p99, proxies, P99Ms)]),
        "rules" => ("rules for one caller and port (log scale)", vec![panel(cpu, &[REPEATED, UNCACHED], CpuUs)]),
        "idle-endpoints" => {
            let lines = vec![("at start", line(NOVA, RssMib)), ("after 3 reloads", line(NOVA, ReloadedRssMib))];
            (
                "idle endpoints (log scale)",
                vec![panel("CPU, % of a core", &[NOVA], CpuPercent), Panel { title: "RSS, MiB", lines }],
            )
        }
        _ => return None,
    };
    Some(plot::lines(axis, &panels))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measured(headline: &Headline, ratio: f64) -> Table {
        let mut table = Table::default();
        table.record(headline.row, headline.parameter, &[(headline.metric, ratio)]);
        if let Some(baseline) = headline.baseline {
            table.record(baseline, headline.parameter, &[(headline.metric, 1.0)]);
        }
        table
    }

    fn outcome(headline: &Headline, ratio: f64) -> Outcome {
        headline.outcome(&measured(headline, ratio), 0).unwrap()
    }

    #[test]
    fn errors_replace_the_ratio() {
        let headline = Headline::new("", "", NGINX).target(AtMost(1.0));
        for row in [NOVA, NGINX] {
            let mut table = measured(&headline, 0.1);
            table.record(row, None, &[(Metric::Errors, 2.0)]);
            assert_eq!(headline.outcome(&table, 0).unwrap().cells(), ["", "2 errors", "<= 1.00", "no"]);
        }
    }

    #[test]
    fn judges_targets_in_both_directions() {
        for (target, verdict) in
            [(AtMost(0.6), "yes"), (AtMost(0.4), "no"), (AtLeast(0.4), "yes"), (AtLeast(0.6), "no")]
        {
            let headline = Headline::new("", "", NGINX).target(target);
            assert_eq!(outcome(&headline, 0.5).cells()[3], verdict);
        }
    }

    #[test]
    fn every_headline_has_a_case() {
        for Headline { case: id, .. } in HEADLINES {
            assert!(crate::bench::SUITES.iter().flat_map(|suite| suite.cases).any(|case| case.id == *id), "{id}");
        }
    }

    #[test]
    fn summary_fits_80_columns() {
        let outcomes: Vec<_> = HEADLINES.iter().map(|headline| outcome(headline, 10.1)).collect();
        let text = render(&outcomes, Format::Terminal);
        assert!(text.lines().all(|line| line.len() <= 80), "{text}");
    }
}

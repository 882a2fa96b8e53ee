//! Workloads that spend their audit budget.

use nova_local::audit_budget::VARIABLE;
use nova_testkit::wait_until;

use crate::common::Host;
use crate::grants::{RUN, curl, image};

#[test]
#[ignore = "needs root and nova tools"]
fn ps_shows_spent_budget() {
    let Some(host) = Host::enter(&ps_shows_spent_budget).map(Host::rootless) else { return };
    let image = image(&host);

    let refused = host.output(host.command("node start").env(VARIABLE, "1k"));
    assert!(refused.code != Some(0) && refused.stderr.contains(VARIABLE), "{refused:?}");

    let diagnosed = host.output(host.command("doctor").env(VARIABLE, "1k"));
    assert!(diagnosed.code == Some(1) && diagnosed.stdout.contains(VARIABLE), "{diagnosed:?}");

    let run = format!("{RUN} -d --name app --dedicated --stop-timeout 0 --preset pypi {image} sleep 9999");
    let started = host.output(host.command(&run).env(VARIABLE, "1m"));
    assert_eq!(started.code, Some(0), "{started:?}");
    assert_eq!(host.workload("app")["audit_budget"]["is_summarized"], false);

    // curl expands the range.
    let url = format!("https://pypi.org/simple/{}", "a".repeat(150));
    for _ in 0..8 {
        assert!(curl(&host, &format!("-o /dev/null {url}?[100-299]")));
    }
    wait_until("calls are summarized", || host.nova("ps").contains("log summarized"));

    let is_summary = |line: &str| line.contains("GET pypi.org/simple/") && line.contains(" x");
    wait_until("the summary is listed", || host.nova("observe app").lines().any(is_summary));

    // Once the reserve is used up, each of these waits for longer than curl does.
    let url_suffix = "b".repeat(4000);
    curl(&host, &format!("-o /dev/null --fail-early --max-time 2 {url}{url_suffix}[100-199]"));
    assert!(host.nova("ps").contains("throttled"));

    for command in ["node start", &format!("{RUN} --rm {image} true")] {
        let changed = host.output(host.command(command).env(VARIABLE, "2g"));
        assert!(changed.stderr.contains(&format!("{VARIABLE} has changed")), "{changed:?}");
    }
}

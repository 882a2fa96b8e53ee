//! `nova observe`, `why` and `allow`, for a user who can only view one namespace.

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{Cluster, NODES, wait_until};
use nova_e2e::lab::artifacts::Artifacts;
use serde_json::Value;

use super::agent::Site;

const CALL: &str = "wget -q -O - http://server";

pub(super) fn explain_and_allow(cluster: &Cluster) -> anyhow::Result<()> {
    let program = Artifacts::from_env()?.binary("nova");
    Site::run(cluster, "cli", "shared", |site| {
        site.pod("unlisted", NODES[1], "shared", &format!("{CALL}; sleep 1000"))?;
        cluster.kubectl("create rolebinding viewer -n cli --clusterrole=view --serviceaccount=cli:default")?;
        let viewer = format!("KUBECONFIG={}", cluster.kubeconfig("cli", "default", None)?);
        let run = |user: &str, args: &str| cluster.on("control", &format!("{user} '{}' {args}", program.display()));
        let denial: Value = wait_until("the denial is reported", || {
            Ok(serde_json::from_str(run(&viewer, "observe --cluster --json")?.lines().next().context("no record")?)?)
        })?;
        let id = denial["short_id"].as_str().context("no ID")?;
        let explanation = run(&viewer, &format!("why --cluster {id}"))?;
        ensure!(explanation.contains("unlisted") && explanation.contains("nova allow"), "{explanation}");

        let digest = format!("sha256:{}", "0".repeat(64));
        let error =
            run(&viewer, &format!("profile propose -n cli {digest}")).err().context("a profile was proposed")?;
        ensure!(error.to_string().contains("pods/exec"), "{error}");

        for args in ["observe --all-namespaces", "observe --namespace=default", "observe --audit-logs"] {
            let error = run(&viewer, args).err().with_context(|| format!("`{args}` ignores RBAC"))?;
            ensure!(error.to_string().contains("Forbidden"), "{error}");
        }

        cluster.apply(run(&viewer, &format!("allow --cluster {id}"))?)?;
        wait_until("the printed Policy allows the call", || cluster.exec("cli", "unlisted", CALL))?;

        wait_until("an administrator sees the allowed call", || {
            let records = run("", "observe --namespace=cli --audit-logs --json")?;
            ensure!(records.contains(r#""verdict":"allow""#), "{records}");
            Ok(())
        })
    })
}

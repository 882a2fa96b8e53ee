//! Derives the daemons' inputs from the workload records, and waits until they are in force.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, slice};

use anyhow::{Context, anyhow};
use nix::sys::signal::Signal;
use nova_bundle::SigningKey;
use nova_engine::data::NodeData;
use nova_local::admin::{self, Instance};
use nova_local::config::{self, KEY_ID, NODE_ID};
use nova_local::home::{Home, StateLock, create_supervisor_dir, write_private};
use nova_local::{pki, records, rules, trash};
use nova_policy::compile::{CompileOptions, SourceText, compile_texts};
use nova_policy::controller::{BundleId, Ledger, NodeId, Signer, StoredBundle, StoredBundles};
use nova_policy::publish::EngineKind;
use nova_proto::admin::supervisor::{PolicyView, Request};
use nova_proto::local::Workload;

use crate::output::now_ms;
use crate::rules::SecretValues;

const BUNDLE_LEDGER: &str = "node/bundle.json";
const BUNDLE_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// Validated inputs for the daemons.
pub(crate) struct Compiled {
    rules: String,
    placements: String,
    data: NodeData,
}

/// Compiles the rules and placements of `workloads` without publishing them.
pub(crate) fn compile(workloads: &[Workload]) -> anyhow::Result<Compiled> {
    let rules = rules::render(workloads);
    let placements = config::placements(workloads)?;
    let data = compile_texts(
        SourceText { file: "rules.yaml", text: &rules },
        SourceText { file: "placements.yaml", text: &placements },
        &CompileOptions { node: NODE_ID.to_owned(), lab: false },
        &|name| {
            let forward = workloads.iter().flat_map(|it| &it.forwards).find(|forward| forward.name == name);
            Ok(forward.ok_or(std::io::ErrorKind::NotFound)?.ca_pem.clone().into_bytes())
        },
    );
    // The locations are in generated files, so they would not help.
    let data = data.map_err(|report| {
        let problems = report.problems.iter().map(|problem| format!("{}: {}", problem.message, problem.remedy));
        anyhow!(problems.collect::<Vec<_>>().join("\n"))
    })?;
    Ok(Compiled { rules, placements, data })
}

/// Brings the node in line with the workload records, renewing whatever is due. When this returns, every running
/// supervisor enforces the new rules.
pub(crate) fn apply(home: &Home, lock: &StateLock) -> anyhow::Result<()> {
    let workloads = records::list(home)?;
    let Compiled { rules, placements, data } = compile(&workloads)?;
    let mut has_changed = write_identities(home, &workloads)?;
    has_changed |= write_private(&home.join("node/policy/hosts"), config::hosts(&workloads).as_bytes())?;
    write_private(&home.join("node/rules.yaml"), rules.as_bytes())?;
    let (revision, is_new) = write_bundle(home, lock, &data)?;

    // Rules and identities come first, so that a new guest never runs without them.
    let status = admin::status(home).ok();
    if let Some(status) = status.as_ref().filter(|_| has_changed || is_new) {
        let instances = admin::live_instances(home, status);
        instances.iter().for_each(|(_, pid)| admin::signal(*pid, Signal::SIGHUP));
        instances.iter().try_for_each(|(instance, _)| wait_for_revision(instance, &revision))?;
    }
    if write_private(&home.join("node/placements.yaml"), placements.as_bytes())?
        && let Some(status) = status
    {
        admin::signal(status.pid, Signal::SIGHUP);
    }
    Ok(())
}

/// Stores the values of a workload's secrets where only its supervisor reads them.
pub(crate) fn store_secrets(home: &Home, workload: &Workload, values: &SecretValues) -> anyhow::Result<()> {
    let dir = secrets_dir(home, workload).join("credentials");
    create_supervisor_dir(&dir)?;
    values.iter().try_for_each(|(credential, value)| write_private(&dir.join(credential), value).map(drop))
}

/// Deletes the SVID and the secrets of a workload whose guest is gone.
pub(crate) fn remove_secrets(home: &Home, workload: &Workload) -> anyhow::Result<()> {
    let dir = secrets_dir(home, workload);
    if workload.is_dedicated {
        return trash::remove_tree(&dir);
    }
    let svid = pki::svid_files(&workload.name).map(|name| dir.join("svids").join(name));
    let credentials = config::pod(workload).credentials.into_iter().map(|name| dir.join("credentials").join(name));
    credentials.chain(svid).try_for_each(|path| trash::remove_tree(&path))
}

fn secrets_dir(home: &Home, workload: &Workload) -> PathBuf {
    config::secrets_dir(home, workload.is_dedicated.then_some(&workload.name))
}

fn write_identities(home: &Home, workloads: &[Workload]) -> anyhow::Result<bool> {
    let dirs = workloads.iter().map(|workload| secrets_dir(home, workload)).chain([config::secrets_dir(home, None)]);
    let mut has_changed = false;
    for dir in BTreeSet::from_iter(dirs) {
        ["svids", "credentials"].iter().try_for_each(|name| create_supervisor_dir(&dir.join(name)))?;
        has_changed |= pki::install_roots(home, &dir.join("svids"))?;
    }
    for workload in workloads {
        has_changed |= pki::renew_svid(home, &secrets_dir(home, workload).join("svids"), &workload.name)?;
    }
    Ok(has_changed)
}

/// Signs a bundle if the data changed or the current one is due for renewal. Returns the current revision, and
/// whether it is new.
fn write_bundle(home: &Home, lock: &StateLock, data: &NodeData) -> anyhow::Result<(String, bool)> {
    let path = home.join("node/policy/bundle.tar.gz");
    let id = BundleId::from(NODE_ID.parse::<NodeId>()?);
    let stored = StoredBundles::from([(id.clone(), StoredBundle::new(&fs::read(&path).unwrap_or_default()))]);
    let key = &SigningKey::from_file(&home.join("node/key.pem"))?;
    let signer = Signer { key, key_id: KEY_ID, lifetime: BUNDLE_LIFETIME.as_secs(), engine: EngineKind::Rego };
    let mut ledger: Ledger = home.read_json(BUNDLE_LEDGER).unwrap_or_default();
    let Some((_, bundle)) = ledger.sign_due(slice::from_ref(&id), |_| data.clone(), &stored, &signer, now_ms()).pop()
    else {
        return Ok((format!("{NODE_ID}@{}", stored[&id].serial), false));
    };
    let bundle = bundle?;
    home.write_json(lock, BUNDLE_LEDGER, &ledger)?;
    write_private(&path, &bundle)?;
    Ok((format!("{NODE_ID}@{}", StoredBundle::new(&bundle).serial), true))
}

fn wait_for_revision(instance: &Instance, revision: &str) -> anyhow::Result<()> {
    let is_active = || match instance.query::<PolicyView>(&Request::Policy) {
        Some(policy) => policy.revision.as_deref() == Some(revision),
        // A supervisor that has exited loads the current bundle before it serves again.
        None => !instance.is_listening(),
    };
    admin::poll(admin::RESPONSE_TIMEOUT, || Ok(is_active().then_some(())))?
        .context("the supervisor did not activate the new rules: run `nova doctor`")
}

//! Configures the node's syscall supervisor, and gives it the signed profiles of the NodeConfig.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nova_agent::Agent;
use nova_agent::cli::RunOptions;
use nova_daemon::config::file::SandboxSection;
use nova_kube_api::node_config::NodeConfigSpec;
use nova_supervisor_config::PartialConfig;
use nova_syscall_config::file::ConfigFile;

use crate::context::{Context, Options};
use crate::paths::{self, SUPERVISOR_UID};
use crate::{events, files};

/// The daemon has its own user, so that it cannot read keys. It shares the supervisors' group to reach the guest root.
const UID: u32 = SUPERVISOR_UID + 1;
/// The files that it can only read.
const INPUTS: &str = "/run/nova/syscall-inputs";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Writes the configuration, and makes the embedded agent run the daemon.
pub(crate) fn prepare(options: &Options, agent: &mut RunOptions) -> anyhow::Result<()> {
    let run = Path::new(paths::RUN).join(paths::SYSCALLS);
    let state = paths::instance_state(paths::SYSCALLS);
    files::create_dir(&run, 0o700, Some(UID))?;
    files::create_state_dir(&state, UID)?;
    files::create_dir(Path::new(paths::RECORDINGS), 0o700, Some(UID))?;
    files::create_dir(&Path::new(INPUTS).join("profiles"), 0o755, None)?;

    let config = toml::to_string(&config_file(options, &run, &state))?;
    let path = Path::new(paths::CONFIG).join("syscalls.toml");
    files::write(&path, config.as_bytes(), 0o644, None)?;

    agent.syscalls = Some(path.clone());
    agent.syscalls_optional = true;
    agent.supervisors.syscall_supervisor = Some(path);
    Ok(())
}

fn config_file(options: &Options, run: &Path, state: &Path) -> ConfigFile {
    let mut config = ConfigFile { sandbox: sandbox_section(&options.extra_config), ..ConfigFile::default() };
    config.node.id = Some(options.node.clone());
    config.node.uid = Some(UID);
    config.node.gid = Some(SUPERVISOR_UID);

    config.endpoints.file = Some(Path::new(INPUTS).join("endpoints.yaml"));
    config.guests.root = Some(paths::GUESTS.into());
    config.guests.vsock = Some(options.kata);

    config.profiles.dir = Some(Path::new(INPUTS).join("profiles"));
    config.profiles.keys = Some(Path::new(paths::SECRETS).join("keys.json"));
    config.profiles.serials = Some(state.join("serials.json"));
    config.recording.dir = Some(paths::RECORDINGS.into());

    config.audit.file = Some(paths::syscall_audit_file());
    config.audit.retain_bytes = Some(crate::logs::AUDIT_RETAIN_BYTES.into());
    config.admin.socket = Some(run.join("syscalls.sock"));
    config
}

/// Takes the one setting of the supervisors' `[sandbox]` that describes the node. The others could expose their keys.
fn sandbox_section(extra_config: &PartialConfig) -> SandboxSection {
    SandboxSection { allow_no_landlock: extra_config.allow_no_landlock(), ..SandboxSection::default() }
}

/// Keeps the profile directory equal to the NodeConfig.
pub(crate) async fn deliver(Context { mut config, .. }: Context, agent: Arc<Agent>) -> Infallible {
    loop {
        let spec = Arc::clone(&config.borrow_and_update());
        let result = write_profiles(&Path::new(INPUTS).join("profiles"), &spec);

        let may_have_changed = matches!(result, Ok(true) | Err(_));
        if may_have_changed && let Some(syscalls) = &agent.node().syscalls {
            syscalls.reload().await;
        }

        if let Err(error) = &result {
            tracing::warn!("failed to update the syscall profiles: {error:#}");
        }
        if result.is_err() || config.changed().await.is_err() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Creates an Event for each pod that has an unconfined container although its ServiceAccount has profiles.
pub(crate) async fn report_unconfined(Context { mut config, client, options, .. }: Context) -> Infallible {
    let mut reported = BTreeSet::new();
    loop {
        let spec = Arc::clone(&config.borrow_and_update());
        reported.retain(|uid| spec.pods.contains_key(uid));

        for (uid, pod) in &spec.pods {
            let Some(note) = pod.containers.values().find_map(|container| container.warning.clone()) else { continue };
            if reported.insert(uid.clone()) {
                let pod = [&pod.endpoint.tenant, &pod.name, uid].map(String::as_str);
                let event = events::pod_warning(&options.node, pod, "Unconfined", note);
                events::publish(client.clone(), event).await;
            }
        }

        if config.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Returns whether anything has changed. Removals come first, since they work on a full disk too.
fn write_profiles(dir: &Path, spec: &NodeConfigSpec) -> anyhow::Result<bool> {
    let mut has_changed = false;
    for path in fs::read_dir(dir)?.flatten().map(|entry| entry.path()) {
        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        if !spec.syscall_profiles.contains_key(&*name) {
            fs::remove_file(&path)?;
            has_changed = true;
        }
    }

    for (name, signed) in spec.syscall_profiles.iter().filter(|(name, _)| !name.contains('/')) {
        has_changed |= files::write(&dir.join(format!("{name}.json")), signed.as_bytes(), 0o644, None)?;
    }

    Ok(has_changed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inherits_only_landlock_exception() {
        let extra_config = "sandbox = { allow_no_landlock = true, read = ['/etc/keys'] }".parse().unwrap();
        let expected = SandboxSection { allow_no_landlock: Some(true), ..SandboxSection::default() };
        assert_eq!(sandbox_section(&extra_config), expected);
        assert_eq!(sandbox_section(&PartialConfig::default()), SandboxSection::default());
    }

    #[test]
    fn removes_profiles_that_left_the_node_config() {
        let dir = tempfile::tempdir().unwrap();
        let write = |names: &[&str]| {
            let syscall_profiles = names.iter().map(|name| (name.to_string(), "{}".to_owned())).collect();
            let has_changed = write_profiles(dir.path(), &NodeConfigSpec { syscall_profiles, ..Default::default() });
            (has_changed.unwrap(), fs::read_dir(dir.path()).unwrap().count())
        };
        assert_eq!(write(&["shop.web.1", "shop.web.2"]), (true, 2));
        assert_eq!(write(&["shop.web.1", "shop.web.2"]), (false, 2));
        assert_eq!(write(&["shop.web.2"]), (true, 1));
        assert!(dir.path().join("shop.web.2.json").exists());
    }
}

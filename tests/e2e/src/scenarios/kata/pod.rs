//! A Kata pod, as its node sees it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, anyhow};
use nova_programs::talk::ScriptOutcome;
use nova_testkit::programs::write_script;
use serde_json::Value;

use crate::lab::guest::{Guest, GuestLink};
use crate::lab::spawn::stdout;
use crate::scenarios::containment::BACKDOOR_PORT;

const RELEASE: &str = "/var/lib/nova/current";
const SHIM: &str = "/var/lib/nova/kata/containerd-shim-kata-v2";
const AGENT_DIR: &str = "/run/nova/agent";

pub(super) struct Pod {
    pub(super) uid: String,
    pub(super) ip: String,
    pub(super) cid: u32,
    pub(super) token: [u8; 16],
    pub(super) qemu: u32,
    /// The process of virtiofsd that serves the guest.
    pub(super) file_server: u32,
}

impl Pod {
    pub(super) fn find(uid: &str) -> anyhow::Result<Self> {
        let status = stdout(Command::new(Path::new(RELEASE).join("nova-agent")).args([
            "status",
            "--json",
            "--run-dir",
            AGENT_DIR,
        ]))?;
        let status: Value = serde_json::from_str(&status)?;
        let mut pods = status["pods"].as_array().into_iter().flatten();
        let pod = pods.find(|pod| pod["pod_uid"] == uid).with_context(|| format!("this node has no pod {uid}"))?;
        let sandbox = pod["sandbox"].as_str().context("the pod has no sandbox")?;

        let record: Value = serde_json::from_slice(&fs::read(format!("{AGENT_DIR}/state/pods/{uid}.json"))?)?;
        let token = hex::decode(record["boot"]["token"].as_str().context("the guest is not running")?)?;

        Ok(Self {
            uid: uid.to_owned(),
            ip: pod["workload_ip"].as_str().context("the pod has no address")?.to_owned(),
            cid: u32::try_from(record["boot"]["cid"].as_u64().context("the pod has no CID")?)?,
            token: token.try_into().map_err(|_| anyhow!("boot token has the wrong length"))?,
            qemu: newest_process(&format!("^[^ ]*qemu-system[^ ]* -name sandbox-{sandbox}"))?,
            file_server: newest_process(&format!("^[^ ]*virtiofsd .*{sandbox}"))?,
        })
    }

    /// Returns a handle that runs commands as the guest's root.
    pub(super) fn root(&self) -> Guest {
        Guest { port: BACKDOOR_PORT, ..Guest::new(GuestLink::Vsock(self.cid), "vsock:2:15001") }
    }

    /// Returns the directory that virtiofsd serves to the guest.
    pub(super) fn share(&self) -> PathBuf {
        format!("/proc/{}/root", self.file_server).into()
    }

    /// Connects to a port of the guest, either as root or in the place of a QEMU, and returns how the attempt ended.
    pub(super) fn connect_from_node(&self, port: u32, is_jailed: bool) -> anyhow::Result<String> {
        let prefix = tempfile::tempdir()?;
        let bin = prefix.path().join("bin");
        fs::create_dir(&bin)?;
        fs::copy(Path::new(RELEASE).join("nova-lab"), bin.join("nova-lab"))?;

        let script = bin.join("connect");
        let talk = format!("{}/nova-lab talk --to vsock:{}:{port}", bin.display(), self.cid);
        write_script(&script, &format!("#!/bin/sh\necho [] | {talk} >&2\n"));

        let output = if is_jailed {
            Command::new(Path::new(RELEASE).join("nova-agent")).args(["jail-qemu", SHIM]).arg(&script).output()?
        } else {
            Command::new(&script).output()?
        };

        let printed = String::from_utf8_lossy(&output.stderr);
        let outcome: ScriptOutcome = serde_json::from_str(&printed).with_context(|| printed.to_string())?;
        Ok(outcome.end)
    }
}

/// Returns the PID of the newest process whose command line matches `pattern`.
fn newest_process(pattern: &str) -> anyhow::Result<u32> {
    Ok(stdout(Command::new("pgrep").args(["--newest", "--full", pattern]))?.trim().parse()?)
}

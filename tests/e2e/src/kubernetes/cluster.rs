//! Cluster add-ons for the test node: extra processes, controllers and objects from manifests.

use std::ffi::OsStr;
use std::path::Path;

use anyhow::Context;
use serde_json::{Value, json};

use super::{IMAGE, Node};
use crate::lab::spawn::run;

/// Host library directories mounted into pods, so that binaries linked on the host can run there.
const LIBRARY_DIRS: [&str; 2] = ["/lib", "/lib64"];
/// Mount path of this build's binaries inside pods.
const BIN_MOUNT_PATH: &str = "/nova";

/// An object that passed a server-side dry run.
pub struct DryRunObject {
    /// API path of the object's collection.
    pub collection: String,
    /// The object, with the API server's defaults applied.
    pub object: Value,
}

impl Node {
    /// Starts a background process as root on the node, where it runs until the node stops. Its output goes to
    /// `/var/log/<name>` and its PID to `/run/<name>.pid`.
    pub fn start_program<I, A>(&self, name: &str, argv: I) -> anyhow::Result<()>
    where
        I: IntoIterator<Item = A>,
        A: AsRef<OsStr>,
    {
        let script = format!("\"$@\" >>/var/log/{name} 2>&1 & echo $! >/run/{name}.pid");
        run(self.command("sh").args(["-c", &script, "sh"]).args(argv)).map(drop)
    }

    /// Starts the DaemonSet and service account controllers and the scheduler. They do not survive a reboot.
    pub fn start_controllers(&self) -> anyhow::Result<()> {
        let common = ["--kubeconfig=/run/kubernetes/admin.kubeconfig", "--leader-elect=false", "--secure-port=0"];
        let start = |name: &str, extra_args: &[&str]| {
            let program = self.kubernetes.join(name);
            let argv = common.iter().chain(extra_args).map(OsStr::new);
            self.start_program(name, std::iter::once(program.as_os_str()).chain(argv))
        };
        start("kube-controller-manager", &["--controllers=daemonset,serviceaccount"])?;
        start("kube-scheduler", &[])
    }

    /// Submits each manifest in a file as a dry run and returns the resulting objects. The manifests must have one key
    /// per line.
    ///
    /// # Errors
    /// Fails if the API server rejects a manifest.
    pub fn dry_run(&self, manifests: &Path) -> anyhow::Result<Vec<DryRunObject>> {
        let text = std::fs::read_to_string(manifests).with_context(|| manifests.display().to_string())?;
        let submit = |manifest: &str| {
            let collection = collection_path(manifest)?;
            let mut object = self.request_raw("POST", &format!("{collection}?dryRun=All"), Some(manifest))?;
            let spec = object.get_mut("spec").filter(|_| collection.ends_with("/services"));
            if let Some(spec) = spec.and_then(Value::as_object_mut) {
                // A dry run assigns a placeholder cluster IP that cannot be used for real.
                spec.retain(|key, _| !key.starts_with("clusterIP"));
            }
            anyhow::Ok(DryRunObject { collection, object })
        };
        let objects: anyhow::Result<Vec<_>> = text.split("\n---\n").map(submit).collect();
        objects.with_context(|| manifests.display().to_string())
    }

    /// Mounts this build's binaries into every container of a pod and adds them to `PATH`. A container whose image is
    /// named after a binary runs that binary.
    pub fn mount_binaries(&self, pod: &mut Value) {
        let libraries = LIBRARY_DIRS.iter().map(Path::new).filter(|path| path.exists()).map(|path| (path, path));
        let dirs: Vec<_> = libraries.chain([(self.bins.as_path(), Path::new(BIN_MOUNT_PATH))]).collect();
        for (index, (dir, _)) in dirs.iter().enumerate() {
            push(&mut pod["volumes"], json!({"name": format!("lab-{index}"), "hostPath": {"path": dir}}));
        }
        for container in pod["containers"].as_array_mut().into_iter().flatten() {
            for (index, (_, mount_path)) in dirs.iter().enumerate() {
                let mount = json!({"name": format!("lab-{index}"), "mountPath": mount_path, "readOnly": true});
                push(&mut container["volumeMounts"], mount);
            }
            push(&mut container["env"], json!({"name": "PATH", "value": format!("{BIN_MOUNT_PATH}:/bin")}));
            let image = container["image"].take();
            if image.as_str().is_some_and(|name| !name.contains('/') && self.bins.join(name).is_file()) {
                container["command"] = json!([image]);
            }
            container["image"] = json!(IMAGE);
            container["imagePullPolicy"] = json!("Never");
        }
    }
}

fn push(list: &mut Value, item: Value) {
    match list {
        Value::Array(items) => items.push(item),
        other => *other = json!([item]),
    }
}

/// Returns the API path of the collection for a manifest's object.
fn collection_path(manifest: &str) -> anyhow::Result<String> {
    let value = |key: &str| manifest.lines().find_map(|line| line.strip_prefix(key));
    let version = value("apiVersion: ").context("manifest has no apiVersion")?;
    let kind = value("kind: ").context("manifest has no kind")?.to_lowercase();
    let group = if version == "v1" { "/api/v1".to_owned() } else { format!("/apis/{version}") };
    let namespace = value("  namespace: ").map(|name| format!("/namespaces/{name}")).unwrap_or_default();
    let plural = kind.strip_suffix('y').map_or_else(|| format!("{kind}s"), |stem| format!("{stem}ies"));
    Ok(format!("{group}{namespace}/{plural}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derives_collection_path() {
        let path_of = |manifest| collection_path(manifest).unwrap();
        assert_eq!(
            path_of("# A\napiVersion: apps/v1\nkind: DaemonSet\nmetadata:\n  name: a\n  namespace: b\n"),
            "/apis/apps/v1/namespaces/b/daemonsets"
        );
        assert_eq!(path_of("apiVersion: v1\nkind: Namespace\nmetadata:\n  name: b"), "/api/v1/namespaces");
        assert_eq!(
            path_of("apiVersion: config.aether.io/v1\nkind: EndpointPolicy\n"),
            "/apis/config.aether.io/v1/endpointpolicies"
        );
        assert!(collection_path("kind: Pod").is_err());
    }
}

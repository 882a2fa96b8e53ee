//! Runs objects from manifests with this build's binaries, without images.

use std::path::Path;

use serde_json::{Value, json};

use super::{Cluster, IMAGE};

/// Host library directories mounted into pods, so that binaries linked on the host can run there.
const LIBRARY_DIRS: [&str; 2] = ["/lib", "/lib64"];
/// Mount path of this build's binaries inside pods.
const BIN_MOUNT_PATH: &str = "/nova";

impl Cluster {
    /// Mounts this build's binaries into every container of a pod and adds them to `PATH`. The containers get
    /// the test image.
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

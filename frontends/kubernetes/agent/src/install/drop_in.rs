//! Derives nova's settings from containerd's effective configuration, and checks that they have taken effect.

use std::path::Path;

use anyhow::{Context, ensure};
use nova_kube_api::names::{KATA_CLASS, RUNC_CLASS};
use serde_json::{Map, Value, json};

use super::fs;

/// CNI configuration directory of nova's handlers.
pub(super) const CNI_CONF_DIR: &str = "/etc/cni/nova.d";
/// The NRI socket, in the directory that the chart mounts.
pub(super) const NRI_SOCKET: &str = "/run/nri/nri.sock";

const CRI: &str = "io.containerd.cri.v1.runtime";
/// Name of [`CRI`] in version 2 of the configuration format.
const CRI_VERSION_2: &str = "io.containerd.grpc.v1.cri";
const NRI: &str = "io.containerd.nri.v1.nri";
const RUNC_TYPE: &str = "io.containerd.runc.v2";

/// The output of `containerd config dump`: defaults and imports included, in the newest format.
pub(super) struct EffectiveConfig(pub(super) Value);

/// The handlers that nova adds to containerd.
pub(super) struct DropIn(Map<String, Value>);

impl EffectiveConfig {
    /// Returns the drop-in with the `kata` handler, and with a runc handler if `runc` is set.
    pub(super) fn drop_in(&self, runc: bool, kata: Option<Value>) -> DropIn {
        let mut handlers = Map::new();
        if let Some(kata) = kata {
            handlers.insert(KATA_CLASS.to_owned(), kata);
        }
        if runc {
            handlers.insert(RUNC_CLASS.to_owned(), self.runc_handler());
        }

        for handler in handlers.values_mut() {
            handler["cni_conf_dir"] = CNI_CONF_DIR.into();
            // A second network in the directory could give the sandbox an interface.
            handler["cni_max_conf_num"] = 1.into();
        }
        DropIn(handlers)
    }

    pub(super) fn cni_conf_dir(&self) -> anyhow::Result<&str> {
        self.0["plugins"][CRI]["cni"]["conf_dir"].as_str().context("containerd has no CRI plugin; enable it")
    }

    pub(super) fn cni_bin_dir(&self) -> anyhow::Result<&str> {
        let cni = &self.0["plugins"][CRI]["cni"];
        let deprecated = cni["bin_dir"].as_str().filter(|dir| !dir.is_empty());
        deprecated.or(cni["bin_dirs"][0].as_str()).context("containerd has no CNI plugin directory; set bin_dirs")
    }

    pub(super) fn socket(&self) -> &str {
        self.0["grpc"]["address"].as_str().unwrap_or("/run/containerd/containerd.sock")
    }

    /// Returns the handlers whose `base_runtime_spec` has a seccomp profile. The default handler is also named `""`.
    pub(super) fn seccomp_handlers(&self) -> anyhow::Result<Vec<String>> {
        let cri = &self.0["plugins"][CRI]["containerd"];

        let mut names = Vec::new();
        for (name, handler) in cri["runtimes"].as_object().into_iter().flatten() {
            let path = handler["base_runtime_spec"].as_str().unwrap_or_default();
            let Some(text) = fs::read(Path::new(path))? else { continue };

            let spec: Value = serde_json::from_str(&text).with_context(|| format!("{path} is not valid JSON"))?;
            if spec["linux"]["seccomp"].is_null() {
                continue;
            }

            names.push(name.clone());
            if cri["default_runtime_name"] == *name {
                names.push(String::new());
            }
        }

        Ok(names)
    }

    /// Inherits the cgroup driver, the runc binary and resource limits from the node's own runc handler.
    fn runc_handler(&self) -> Value {
        let cri = &self.0["plugins"][CRI]["containerd"];
        let candidates = [cri["default_runtime_name"].as_str().unwrap_or_default(), "runc"];
        let base = candidates.iter().map(|name| &cri["runtimes"][name]).find(|base| base["runtime_type"] == RUNC_TYPE);

        let mut handler = json!({"runtime_type": RUNC_TYPE});
        for key in ["runtime_path", "base_runtime_spec", "snapshotter", "options"] {
            if let Some(value) = base.and_then(|base| base.get(key)).filter(|value| *value != "") {
                handler[key] = value.clone();
            }
        }

        handler
    }
}

impl DropIn {
    /// Returns the file's text. Its `version` must be that of the main file, because the last one applies to both.
    pub(super) fn render(&self, version: i64) -> anyhow::Result<String> {
        let cri = if version == 2 { CRI_VERSION_2 } else { CRI };
        let settings = json!({"version": version, "plugins": {
            cri: {"containerd": {"runtimes": self.0}},
            NRI: {"disable": false, "disable_connections": false, "default_validator": {"enable": true}},
        }});

        let text = toml::to_string(&settings)?;
        Ok(format!("# Written by nova-kube-agent, and removed by `helm uninstall`.\n{text}"))
    }

    /// Checks that no other file overrides a setting that nova needs in order to fail closed.
    pub(super) fn verify(&self, EffectiveConfig(config): &EffectiveConfig) -> anyhow::Result<()> {
        for name in self.0.keys() {
            let handler = &config["plugins"][CRI]["containerd"]["runtimes"][name];
            ensure!(handler["cni_conf_dir"] == CNI_CONF_DIR, "handler {name} is missing or has another cni_conf_dir");
        }

        let nri = &config["plugins"][NRI];
        let disabled = config["disabled_plugins"].as_array().is_some_and(|plugins| plugins.contains(&NRI.into()));
        ensure!(!disabled && nri["disable"] == false && nri["disable_connections"] == false, "NRI is disabled");
        ensure!(nri["default_validator"]["enable"] == true, "NRI's default_validator is disabled");

        let socket = nri["socket_path"].as_str().unwrap_or_default();
        ensure!(socket.trim_start_matches("/var") == NRI_SOCKET, "NRI's socket_path is not {NRI_SOCKET}");

        // A pod with this annotation starts without its required plugins. Admission refuses only keys in this domain.
        let key = nri["default_validator"]["tolerate_missing_plugins_annotation"].as_str().unwrap_or_default();
        let is_refused = key.ends_with(".noderesource.dev") && !key.contains('/');
        ensure!(key.is_empty() || is_refused, "NRI's tolerate_missing_plugins_annotation is not in noderesource.dev");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inherits_cgroup_driver_but_not_annotations() {
        let runtimes = json!({
            "gvisor": {"runtime_type": "io.containerd.runsc.v1", "options": {"TypeUrl": "x"}},
            "runc": {"runtime_type": RUNC_TYPE, "pod_annotations": ["*"], "options": {"SystemdCgroup": true}},
        });

        let config =
            json!({"plugins": {CRI: {"containerd": {"default_runtime_name": "gvisor", "runtimes": runtimes}}}});
        let expected = json!({"runtime_type": RUNC_TYPE, "options": {"SystemdCgroup": true}});
        assert_eq!(EffectiveConfig(config).runc_handler(), expected);
    }

    #[test]
    fn finds_seccomp_in_base_specs() {
        let dir = tempfile::tempdir().unwrap();
        let filtered = dir.path().join("filtered.json");
        let plain = dir.path().join("plain.json");
        fs::write(&filtered, Some(r#"{"linux": {"seccomp": {"defaultAction": "SCMP_ACT_ERRNO"}}}"#)).unwrap();
        fs::write(&plain, Some(r#"{"linux": {}}"#)).unwrap();

        let runtimes = json!({
            "runc": {"base_runtime_spec": filtered},
            "crun": {"base_runtime_spec": plain},
            "runsc": {"base_runtime_spec": ""},
        });
        let config = json!({"plugins": {CRI: {"containerd": {"default_runtime_name": "runc", "runtimes": runtimes}}}});
        assert_eq!(EffectiveConfig(config).seccomp_handlers().unwrap(), ["runc", ""]);
    }

    #[test]
    fn rejects_containerd_settings_that_fail_open() {
        let drop_in = EffectiveConfig(json!({})).drop_in(true, None);
        let mut config: Value = toml::from_str(&drop_in.render(3).unwrap()).unwrap();
        config["plugins"][NRI]["socket_path"] = "/var/run/nri/nri.sock".into();
        config["disabled_plugins"] = json!([]);
        drop_in.verify(&EffectiveConfig(config.clone())).unwrap();

        let validator = |enable, key| json!({"enable": enable, "tolerate_missing_plugins_annotation": key});
        for (pointer, value) in [
            (format!("/plugins/{CRI}/containerd/runtimes/nova-runc/cni_conf_dir"), json!("")),
            (format!("/plugins/{NRI}/disable"), json!(true)),
            (format!("/plugins/{NRI}/default_validator"), validator(false, "")),
            (format!("/plugins/{NRI}/default_validator"), validator(true, "example.com/tolerate")),
            ("/disabled_plugins".to_owned(), json!([NRI])),
        ] {
            let mut config = config.clone();
            *config.pointer_mut(&pointer).unwrap() = value;
            assert!(drop_in.verify(&EffectiveConfig(config)).is_err(), "{pointer}");
        }
    }
}

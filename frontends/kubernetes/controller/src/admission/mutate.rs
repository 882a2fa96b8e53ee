//! Adapts a pod of a nova RuntimeClass to having no network interface.
//!
//! The kubelet can reach such a pod only through the supervisor, so an HTTP probe would fail on an mTLS port, and a TCP
//! probe would pass for a dead app. Most network probes therefore go to the supervisors' probe port. The others, and
//! hooks, become commands that run `nova-probe` in the container. Other commands get the syscall shim as a prefix,
//! because the runtime starts them outside the container's process tree.

use std::net::IpAddr;

use nova_kube_api::names::{
    CONTAINER_BIN_DIR, NRI_PLUGIN, REQUIRED_PLUGINS_ANNOTATION, SHIM_PREFIX, is_confined_command, is_nova_class,
};
use nova_kube_api::syscall_profile::pinned_digest;
use serde_json::{Value, json};

use super::probes;

/// Seconds added to a probe's timeout for starting the helper, which enforces the original timeout itself.
const EXEC_MARGIN_SECONDS: u64 = 4;

/// Mutates `pod`, a `v1.Pod` as JSON, so that fields unknown to this build are preserved. This is idempotent.
pub(super) fn mutate(pod: &mut Value) {
    if !pod["spec"]["runtimeClassName"].as_str().is_some_and(is_nova_class) {
        return;
    }

    require_plugin(pod);
    disable_dns_search(pod);

    let can_redirect = probes::can_redirect(pod);
    for list in ["/spec/initContainers", "/spec/containers"] {
        let Some(Value::Array(containers)) = pod.pointer_mut(list) else { continue };
        for container in containers {
            replace_network_handlers(container, can_redirect);
            confine_commands(container);
        }
    }
}

/// Replaces the network handlers of a container's probes and hooks.
fn replace_network_handlers(container: &mut Value, can_redirect: bool) {
    let ports = container["ports"].clone();

    for name in ["startupProbe", "readinessProbe", "livenessProbe"] {
        let Some(probe) = container.get_mut(name) else { continue };

        // A supervisor that crashes fails the probes in flight, which must not restart the container.
        let is_failure_fatal = name != "readinessProbe" && probe["failureThreshold"] == 1;
        if can_redirect && !is_failure_fatal {
            probes::redirect(probe, &ports);
        }

        let timeout = probe["timeoutSeconds"].as_u64().unwrap_or(1).max(1);
        if !probes::is_redirected(probe) && replace_handler(probe, &ports, Some(timeout)) {
            probe["timeoutSeconds"] = timeout.saturating_add(EXEC_MARGIN_SECONDS).into();
        }
    }

    for hook in ["/lifecycle/postStart", "/lifecycle/preStop"] {
        if let Some(hook) = container.pointer_mut(hook) {
            replace_handler(hook, &ports, None);
        }
    }
}

/// Prefixes the commands of probes and hooks with the shim. Only a container with a pinned image can have a profile.
fn confine_commands(container: &mut Value) {
    if container["image"].as_str().and_then(pinned_digest).is_none() {
        return;
    }

    for action in ["startupProbe", "readinessProbe", "livenessProbe", "lifecycle/postStart", "lifecycle/preStop"] {
        let Some(command) = container.pointer_mut(&format!("/{action}/exec/command")) else { continue };
        let words: Vec<String> = serde_json::from_value(command.clone()).unwrap_or_default();
        if !words.is_empty() && !is_confined_command(&words) {
            *command = SHIM_PREFIX.into_iter().map(str::to_owned).chain(words).collect();
        }
    }
}

/// Makes containerd refuse the pod's containers if our NRI plugin is missing or too slow. Other required plugins are kept.
fn require_plugin(pod: &mut Value) {
    let listed = pod["metadata"]["annotations"][REQUIRED_PLUGINS_ANNOTATION].as_str();
    let mut plugins: Vec<String> = listed.and_then(|list| serde_saphyr::from_str(list).ok()).unwrap_or_default();
    if !plugins.iter().any(|plugin| plugin == NRI_PLUGIN) {
        plugins.push(NRI_PLUGIN.to_owned());
    }

    let annotation = json!({"metadata": {"annotations": {REQUIRED_PLUGINS_ANNOTATION: json!(plugins).to_string()}}});
    json_patch::merge(pod, &annotation);
}

/// Makes resolvers try each name as it is first. The relay gives every name an address, so with the default `ndots:5`
/// the canonical name of `example.com` would end in the first search domain.
fn disable_dns_search(pod: &mut Value) {
    let mut options = pod["spec"]["dnsConfig"]["options"].as_array().cloned().unwrap_or_default();
    if options.iter().all(|option| option["name"] != "ndots") {
        options.push(json!({"name": "ndots", "value": "0"}));
        json_patch::merge(pod, &json!({"spec": {"dnsConfig": {"options": options}}}));
    }
}

/// Replaces the network handler of a probe or hook, and returns whether it had one. Hooks have no `timeout`.
fn replace_handler(action: &mut Value, ports: &Value, timeout: Option<u64>) -> bool {
    let Some(action) = action.as_object_mut() else { return false };
    for (key, kind) in [("httpGet", "http"), ("tcpSocket", "tcp"), ("grpc", "grpc")] {
        if let Some(handler) = action.remove(key) {
            let command = probe_command(kind, &handler, ports, timeout);
            action.insert("exec".to_owned(), json!({"command": command}));
            return true;
        }
    }
    false
}

/// Returns the `nova-probe` command that is equivalent to a network handler.
fn probe_command(kind: &str, handler: &Value, ports: &Value, timeout: Option<u64>) -> Vec<String> {
    let mut command = vec![format!("{CONTAINER_BIN_DIR}/nova-probe")];
    let host = handler["host"].as_str().unwrap_or_default();
    if !matches!(host, "" | "localhost") && host.parse::<IpAddr>().is_err() {
        command.push("--resolve".to_owned());
    }
    command.push(kind.to_owned());

    // An unknown port name is passed on, so that the probe fails with an error as it would without nova.
    match probes::resolve_port(handler, ports) {
        Value::String(name) => command.push(format!("--port={name}")),
        number => command.push(format!("--port={number}")),
    }

    for key in ["host", "path", "service"] {
        if let Some(value) = handler[key].as_str()
            && !value.is_empty()
        {
            command.push(format!("--{key}={value}"));
        }
    }

    if handler["scheme"] == "HTTPS" {
        command.push("--tls".to_owned());
    }

    for header in handler["httpHeaders"].as_array().into_iter().flatten() {
        let name = header["name"].as_str().unwrap_or_default();
        let value = header["value"].as_str().unwrap_or_default();
        command.push(format!("--header={name}:{value}"));
    }

    match timeout {
        Some(seconds) => {
            command.push(format!("--timeout={seconds}"));
            // The kubelet expands `$(VAR)` in the command of a probe, but not of a hook.
            for argument in &mut command {
                *argument = argument.replace('$', "$$");
            }
        }
        // The kubelet ignores the status of a hook's response.
        None => command.push("--any-status".to_owned()),
    }

    command
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mutated(container: &Value) -> Value {
        let mut pod = json!({"spec": {"runtimeClassName": "nova", "initContainers": [container]}});
        mutate(&mut pod);
        let once = pod.clone();
        mutate(&mut pod);
        assert_eq!(pod, once, "not idempotent");
        pod["spec"]["initContainers"][0].take()
    }

    fn arguments(action: &Value) -> String {
        let command: Vec<String> = serde_json::from_value(action["exec"]["command"].clone()).unwrap();
        assert_eq!(command[0], "/.nova/bin/nova-probe");
        command[1..].join(" ")
    }

    #[test]
    fn rewrites_network_probes_and_hooks() {
        let http =
            json!({"port": "web", "path": "/$(A)", "scheme": "HTTPS", "httpHeaders": [{"name": "A", "value": "b"}]});
        let container = mutated(&json!({
            "ports": [{"name": "web", "containerPort": 8443}],
            "startupProbe": {"tcpSocket": {"port": 6379}, "timeoutSeconds": 3, "failureThreshold": 1},
            "readinessProbe": {"httpGet": http},
            "livenessProbe": {"grpc": {"port": 50051, "service": "shop"}, "failureThreshold": 1},
            "lifecycle": {"preStop": {"httpGet": {"port": 80, "path": "/$quit"}}, "postStart": {"sleep": {"seconds": 1}}},
        }));

        let startup = &container["startupProbe"];
        assert_eq!(arguments(startup), "tcp --port=6379 --timeout=3");
        assert_eq!([&startup["timeoutSeconds"], &startup["failureThreshold"]], [7, 1]);
        assert!(startup["tcpSocket"].is_null());
        assert_eq!(
            arguments(&container["readinessProbe"]),
            "http --port=8443 --path=/$$(A) --tls --header=A:b --timeout=1"
        );
        assert_eq!(arguments(&container["livenessProbe"]), "grpc --port=50051 --service=shop --timeout=1");
        assert_eq!(arguments(&container["lifecycle"]["preStop"]), "http --port=80 --path=/$quit --any-status");
        assert_eq!(container["lifecycle"]["postStart"], json!({"sleep": {"seconds": 1}}));
    }

    #[test]
    fn redirects_plain_probes() {
        for (key, handler, path) in [
            ("httpGet", json!({"port": "web", "path": "/ready?full=1"}), "/http/8080/ready?full=1"),
            ("httpGet", json!({"port": 15019}), "/http/15019/"),
            ("tcpSocket", json!({"port": 6379}), "/tcp/6379"),
            ("grpc", json!({"port": 9000, "service": "shop"}), "/grpc/9000/shop"),
        ] {
            let ports = json!([{"name": "web", "containerPort": 8080}]);
            let container = mutated(&json!({"ports": ports, "livenessProbe": {key: handler, "timeoutSeconds": 2}}));

            let request = json!({"port": 15019, "path": path, "scheme": "HTTP"});
            assert_eq!(container["livenessProbe"], json!({"httpGet": request, "timeoutSeconds": 2}));
        }
    }

    #[test]
    fn other_probes_run_in_container() {
        for probe in [
            json!({"httpGet": {"port": 80, "scheme": "HTTPS"}}),
            json!({"httpGet": {"port": 80, "httpHeaders": [{"name": "A", "value": "b"}]}}),
            json!({"httpGet": {"port": 80, "path": "/a b"}}),
            json!({"httpGet": {"port": 15019, "path": "/tcp/1", "host": "10.0.0.1"}}),
            json!({"tcpSocket": {"port": "unknown"}}),
            json!({"tcpSocket": {"port": 80}, "timeoutSeconds": 61}),
        ] {
            assert!(mutated(&json!({"livenessProbe": probe}))["livenessProbe"]["exec"].is_object(), "{probe}");
        }

        let probe = json!({"tcpSocket": {"port": 80}});
        let container = mutated(&json!({"ports": [{"containerPort": 15019}], "livenessProbe": probe}));
        assert!(container["livenessProbe"]["exec"].is_object());

        assert!(!probes::can_redirect(&json!({"metadata": {"annotations": {"nova.io/isolation": "dedicated"}}})));
    }

    #[test]
    fn confines_commands_of_pinned_images() {
        let exec = |command: &str| json!({"exec": {"command": Vec::from_iter(command.split(' '))}});
        let other_socket = "/.nova/bin/nova-shim exec --pod --socket @mine -- sh";
        let mut container = json!({
            "image": "app:1",
            "startupProbe": exec("/.nova/bin/nova-probe/../../../bin/sh"),
            "livenessProbe": exec("/.nova/bin/nova-probe tcp --port=1"),
            "lifecycle": {"postStart": exec(other_socket), "preStop": exec("sleep 5")},
        });
        assert_eq!(mutated(&container), container);

        container["image"] = format!("app:1@sha256:{}", "a".repeat(64)).into();
        let after = mutated(&container);
        let confined = |command| exec(&format!("{} {command}", SHIM_PREFIX.join(" ")));
        assert_eq!(after["startupProbe"], confined("/.nova/bin/nova-probe/../../../bin/sh"));
        assert_eq!(after["livenessProbe"], container["livenessProbe"]);

        container["readinessProbe"] = json!({"tcpSocket": {"host": "db", "port": 1}});
        let resolving = confined("/.nova/bin/nova-probe --resolve tcp --port=1 --host=db --timeout=1");
        assert_eq!(mutated(&container)["readinessProbe"]["exec"], resolving["exec"]);
        assert_eq!(after["lifecycle"], json!({"postStart": confined(other_socket), "preStop": confined("sleep 5")}));
    }

    #[test]
    fn keeps_other_required_plugins() {
        let annotations = json!({REQUIRED_PLUGINS_ANNOTATION: "[gpu]"});
        let mut pod = json!({"metadata": {"annotations": annotations}, "spec": {"runtimeClassName": "nova-runc"}});
        mutate(&mut pod);
        assert_eq!(pod["metadata"]["annotations"][REQUIRED_PLUGINS_ANNOTATION], r#"["gpu","nova"]"#);
    }

    #[test]
    fn ignores_other_pods_and_malformed_fields() {
        let mut pod = json!({"spec": {"containers": [{"livenessProbe": {"tcpSocket": {"port": 1}}}]}});
        let before = pod.clone();
        mutate(&mut pod);
        assert_eq!(pod, before);
        for container in [json!(5), json!({"livenessProbe": 5, "ports": 5, "lifecycle": {"preStop": []}})] {
            assert_eq!(mutated(&container), container);
        }
    }
}

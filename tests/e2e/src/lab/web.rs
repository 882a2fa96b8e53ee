//! A workload with a third-party app: Python's HTTP server, with a deliberate remote code execution hole.
//!
//! It executes any posted code, so that tests can simulate a compromised server.

use std::process::Command;

use anyhow::Context;

use super::files::WEB;
use super::spawn::run;

/// The interpreter command, in guests and on the node. It ignores user settings and site packages.
const PYTHON: [&str; 3] = ["/usr/bin/python3", "-I", "-S"];
/// A fake image digest.
const IMAGE_DIGEST: &str = "sha256:7765627765627765627765627765627765627765627765627765627765627765";
pub const PORT: u16 = 8080;

/// The rule that lets x call the workload.
pub const RULE: &str = r#"  - id: x-to-web
    tenant: t
    from: { workload: x }
    to: { workload: web, port: https }
    http: { methods: [GET, POST], paths: ["/**"] }
"#;

/// The server's source. Posted code calls `emit` to add a line to the response.
const APP_SOURCE: &str = r#"
import ctypes, http.server, os, socket, time
class App(http.server.SimpleHTTPRequestHandler):
    def do_POST(self):
        lines = []
        exec(self.rfile.read(int(self.headers["Content-Length"])), {"emit": lines.append, **globals()})
        self.send_response(200)
        self.end_headers()
        self.wfile.write("\n".join(lines).encode())
http.server.ThreadingHTTPServer(("127.0.0.1", PORT), App).serve_forever()
"#;

/// Python script that lists the files that the server needs from the node's installation. It includes bytecode where
/// available, since compiling takes seconds under emulation. The unused TLS and compression modules are left out.
const LIST_FILES_SCRIPT: &str = r#"
import sys
sys.modules.update(dict.fromkeys(["bz2", "lzma", "ssl"]))
import ctypes, encodings.idna, http.server, os
for module in list(sys.modules.values()):
    file, spec = getattr(module, "__file__", None), getattr(module, "__spec__", None)
    if file:
        cached = getattr(spec, "cached", None)
        print(f"{cached}={file}c" if cached and os.path.exists(cached) else file)
"#;

/// Returns the server's source, listening on the given loopback port.
pub fn app_source(port: u16) -> String {
    APP_SOURCE.replace("PORT", &port.to_string())
}

/// Returns the workload's entry for `placements.yaml`.
pub fn placement() -> anyhow::Result<String> {
    let app = app_source(PORT);
    // JSON is valid YAML.
    let command = serde_json::to_string(&[PYTHON.as_slice(), ["-c", app.as_str()].as_slice()].concat())?;
    Ok(format!(
        "  - workload_id: {}\n    tenant: t\n    pod_uid: {}\n    workload_ip: {}\n    image_digest: \"{IMAGE_DIGEST}\"\n    \
         backend: {{ hybrid: {{ file: v.sock, half_close: false }} }}\n    drain_timeout_ms: 2000\n    ports:\n      \
         - {{ name: https, port: 443, target_port: {PORT}, mode: mtls, protocol: http }}\n    guest:\n      \
         memory_mib: 384\n      command: {command}\n",
        WEB.id, WEB.pod, WEB.ip
    ))
}

/// Returns the files that a microVM image needs for the app, as values for the node agent's `--extra-file` option.
///
/// # Errors
/// Fails if Python is not installed.
pub fn image_files() -> anyhow::Result<Vec<String>> {
    let [python, options @ ..] = PYTHON;
    let output = run(Command::new(python).args(options).args(["-c", LIST_FILES_SCRIPT]).env_clear())
        .context("failed to run python3 on the node")?;
    let mut files: Vec<String> = String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect();
    files.push(python.to_owned());
    Ok(files)
}

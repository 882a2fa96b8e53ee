//! A workload whose app nobody here wrote: the HTTP server of Python, with a hole. It runs what is sent to it, so that whoever calls it can
//! try what hostile code in such a server could.

use std::process::Command;

use anyhow::Context;

use super::files::WEB;
use super::spawn::run;

/// The interpreter, in guests as on the node. Without the user's settings and packages.
const PYTHON: [&str; 3] = ["/usr/bin/python3", "-I", "-S"];
/// The digest that a registry would give its image.
const IMAGE_DIGEST: &str = "sha256:7765627765627765627765627765627765627765627765627765627765627765";
/// Port of the app.
pub const PORT: u16 = 8080;

/// Who may call it.
pub const RULE: &str = r#"  - id: x-to-web
    tenant: t
    from: { workload: x }
    to: { workload: web, port: https }
    http: { methods: [GET, POST], paths: ["/**"] }
"#;

/// The server; `say` is how what it was sent answers.
const APP_SOURCE: &str = r#"
import ctypes, http.server, os, socket, time
class App(http.server.SimpleHTTPRequestHandler):
    def do_POST(self):
        said = []
        exec(self.rfile.read(int(self.headers["Content-Length"])), {"say": said.append, **globals()})
        self.send_response(200)
        self.end_headers()
        self.wfile.write("\n".join(said).encode())
http.server.ThreadingHTTPServer(("127.0.0.1", PORT), App).serve_forever()
"#;

/// Prints the files that the server needs of the node's Python, compiled where they are so: a guest under emulation would take seconds for
/// that. TLS and archives are left out; the server does without.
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

/// The program of the app, on this port of loopback.
#[must_use]
pub fn app_source(port: u16) -> String {
    APP_SOURCE.replace("PORT", &port.to_string())
}

/// Its row of `placements.yaml`.
///
/// # Errors
/// Never, as long as texts have a JSON form.
pub fn placement() -> anyhow::Result<String> {
    let app = app_source(PORT);
    // JSON is YAML too.
    let command = serde_json::to_string(&[PYTHON.as_slice(), ["-c", app.as_str()].as_slice()].concat())?;
    Ok(format!(
        "  - workload_id: {}\n    tenant: t\n    pod_uid: {}\n    workload_ip: {}\n    image: \"{IMAGE_DIGEST}\"\n    \
         backend: {{ hybrid: {{ file: v.sock, half_close: false }} }}\n    drain_timeout_ms: 2000\n    ports:\n      \
         - {{ name: https, port: 443, target_port: {PORT}, mode: mtls, protocol: http }}\n    guest:\n      \
         memory_mib: 256\n      command: {command}\n",
        WEB.id, WEB.pod, WEB.ip
    ))
}

/// What the image of a microVM needs for it, as `nova-agent run --extra-file` takes it.
///
/// # Errors
/// When this machine has no Python.
pub fn image_files() -> anyhow::Result<Vec<String>> {
    let [python, options @ ..] = PYTHON;
    let output =
        run(Command::new(python).args(options).args(["-c", LIST_FILES_SCRIPT]).env_clear()).context("Python of the node")?;
    let mut files: Vec<String> = String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect();
    files.push(python.to_owned());
    Ok(files)
}

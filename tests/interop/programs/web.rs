//! Web servers other than the origins.

use std::fs;
use std::path::Path;
use std::process::Command;

use nova_testkit::programs::{PYTHON, installed, script};

use super::server_env::ServerEnv;

pub(crate) fn http_server(env: &ServerEnv) -> Command {
    let mut command = env.configure(script(Path::new(PYTHON), "python/files.py"));
    command.arg("--root").arg(env.write_document_root());
    command
}

/// Serves only the `/accept` of the origin servers. The default worker closes the connection after each response.
pub(crate) fn gunicorn(env: &ServerEnv) -> Command {
    let app = "import hashlib, json
sums = []
def application(request, start_response):
    if request['REQUEST_METHOD'] == 'GET':
        start_response('200 OK', [('Content-Type', 'application/json')])
        yield json.dumps(sums).encode()
    else:
        start_response('202 Accepted', [('Content-Length', '8')])
        yield b'accepted'
        sums.append(hashlib.sha256(request['wsgi.input'].read()).hexdigest())
";
    fs::write(env.path().join("accept.py"), app).unwrap();

    let mut command = Command::new(PYTHON);
    command.args(["-m", "gunicorn", "--bind", &format!("127.0.0.1:{}", env.port), "accept"]).current_dir(env.path());
    command
}

/// Like [`gunicorn`], but with keep-alive.
pub(crate) fn gunicorn_threads(env: &ServerEnv) -> Command {
    let mut command = gunicorn(env);
    command.args(["--threads", "4"]);
    command
}

pub(crate) fn nginx(env: &ServerEnv) -> Command {
    env.write_document_root();
    let config = env.write_config(
        "daemon off;
master_process off;
pid @DIR/pid;
error_log stderr;
events { worker_connections 2000; }
http {
  access_log off;
  client_body_temp_path @DIR/body;
  proxy_temp_path @DIR/proxy;
  fastcgi_temp_path @DIR/fastcgi;
  uwsgi_temp_path @DIR/uwsgi;
  scgi_temp_path @DIR/scgi;
  types { text/html html; text/css css; }
  gzip on;
  gzip_types text/css;
  server {
    @LISTEN
    root @DIR/root;
    absolute_redirect off;
    location = /moved { return 301 /subdir/?x=1; }
  }
}
",
        "listen 127.0.0.1:@PORT;",
        "listen 127.0.0.1:@PORT ssl http2; ssl_certificate @CERT; ssl_certificate_key @KEY;",
    );

    let mut command = Command::new(installed("nginx"));
    command.args(["-e", "stderr", "-p"]).arg(env.path()).arg("-c").arg(config);
    command
}

pub(crate) fn apache(env: &ServerEnv) -> Command {
    env.write_document_root();
    apache_with(env, &[], "Redirect 301 /moved /subdir/?x=1")
}

/// Returns an Apache command with additional modules and config directives.
pub(crate) fn apache_with(env: &ServerEnv, modules: &[&str], directives: &str) -> Command {
    let required = ["mpm_event", "authz_core", "dir", "mime", "filter", "deflate", "alias", "ssl", "http2"];
    let load_module = |name| format!("LoadModule {name}_module /usr/lib/apache2/modules/mod_{name}.so\n");
    let load: String = required.iter().chain(modules).map(load_module).collect();

    let text = "ServerRoot @DIR
ServerName origin.web.test
UseCanonicalName On
PidFile @DIR/pid
DefaultRuntimeDir @DIR
ErrorLog /dev/stderr
Listen 127.0.0.1:@PORT
ThreadsPerChild 250
ThreadLimit 250
MaxRequestWorkers 250
Protocols h2 h2c http/1.1
TypesConfig /dev/null
AddType text/css .css
AddType text/html .html
AddOutputFilterByType DEFLATE text/css
DocumentRoot @DIR/root
@LISTEN
";

    let secure = "SSLEngine on\nSSLCertificateFile @CERT\nSSLCertificateKeyFile @KEY";
    let config = env.write_config(&format!("{load}{text}{directives}\n"), "", secure);

    // Run a single process, so that killing it leaves no children.
    let mut command = Command::new(installed("apache2"));
    command.arg("-X").arg("-f").arg(config);
    command
}

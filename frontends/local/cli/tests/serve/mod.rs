//! Unmodified Docker clients against `nova serve`, as an ordinary user.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use nova_testkit::oci::{Image, Layer, busybox};
use nova_testkit::programs::{KillOnDrop, PYTHON, installed, package_dir};
use serde_json::Value;

use crate::build::install_builder;
use crate::common::{Host, mount};
use crate::images::image_with;
use crate::images::registry::Registry;
use crate::tutorial::load;

/// Every scenario calls this host, and is denied `other.example.com`.
const FLAGS: &str = "--image app --allow api.example.com";
const CONTAINERS: &str = "--isolation container";
const API_KEY: &str = "made-up-api-key";

/// A running `nova serve`.
struct Server<'a> {
    host: &'a Host,
    address: String,
    _process: KillOnDrop,
}

impl<'a> Server<'a> {
    fn start(host: &'a Host, flags: &str) -> Self {
        let mut command = host.command(&format!("serve --json {FLAGS} {flags}"));
        let mut process = KillOnDrop(command.env("API_KEY", API_KEY).stdout(Stdio::piped()).spawn().unwrap());

        let line = BufReader::new(process.0.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        let address = serde_json::from_str::<Value>(&line).unwrap()["docker_host"].as_str().unwrap().to_owned();
        Self { host, address, _process: process }
    }

    #[track_caller]
    fn python(&self, script: &str) {
        // With a file, tracebacks quote the failed line.
        fs::write("/mnt/scenario.py", script).unwrap();
        self.run(self.host.program(PYTHON).arg("/mnt/scenario.py").env("PYTHONPATH", "/mnt/python"));
    }

    #[track_caller]
    fn shell(&self, script: &str) {
        self.run(self.host.program("/bin/bash").args(["-exc", script]));
    }

    #[track_caller]
    fn run(&self, client: &mut Command) {
        client.env("DOCKER_HOST", &self.address).env("DOCKER_BUILDKIT", "0");
        client.env("PATH", "/mnt/user/.docker/cli-plugins:/mnt/bin:/usr/bin:/bin");

        let output = self.host.output(client);
        assert_eq!(output.code, Some(0), "{}{}", output.stdout, output.stderr);
    }
}

/// Makes a set of Python packages available to the user, and names the image `app`.
fn install(host: &Host, packages: &str, image: &Image) {
    fs::create_dir("/mnt/python").unwrap();
    mount(&["--bind"], &package_dir(packages), "/mnt/python");
    load(host, "app:latest", image);
}

fn install_all_clients(host: &Host) {
    // Inspect AI needs GNU timeout.
    install(host, "docker-clients", &busybox().layer(Layer::new().program("/usr/bin/timeout")));

    host.script("mkdir -p ~/.docker/cli-plugins");
    for program in ["docker", "docker-compose"] {
        let target = format!("/mnt/user/.docker/cli-plugins/{program}");
        File::create(&target).unwrap();
        mount(&["--bind"], &installed(program), &target);
    }
}

/// Checks that the allowed call has arrived, and that the other was denied by policy.
fn assert_calls_were_decided(host: &Host) {
    let requests = host.requests();
    assert!(!requests.is_empty() && requests.iter().all(|request| request["headers"]["host"] == "api.example.com"));
    assert!(host.nova("observe --denied --json").contains("other.example.com"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn serves_docker_py() {
    let Some(host) = Host::enter(&serves_docker_py).map(Host::rootless) else { return };
    install(&host, "docker-py", &busybox());

    Server::start(&host, CONTAINERS).python(include_str!("docker_py.py"));
    assert_calls_were_decided(&host);
}

#[test]
#[ignore = "docker: needs root, QEMU and docker-py"]
fn serves_docker_py_in_microvm() {
    let Some(host) = Host::enter(&serves_docker_py_in_microvm).map(Host::rootless) else { return };
    install(&host, "docker-py", &busybox());

    Server::start(&host, "").python(include_str!("docker_py.py"));
    assert_calls_were_decided(&host);
}

#[test]
#[ignore = "needs root and nova tools"]
fn requests_stay_within_ceiling() {
    let Some(host) = Host::enter(&requests_stay_within_ceiling).map(Host::rootless) else { return };
    install(&host, "docker-py", &busybox().layer(Layer::new().program("/usr/bin/curl")));

    let registry = Registry::start(&host);
    let name = registry.push(&image_with("newer"), "public/tool:1");
    load(&host, &name, &image_with("older"));
    host.script("mkdir rw ro private; ln -s ../private rw/link");
    host.nova("run --isolation container --name mine -v data:/data app touch /data/mine");

    let flags = "--isolation container --secret API_KEY@api.example.com --share rw --share ro:ro \
                 --share /mnt/user/.local:ro --registry 127.0.0.1:5000/public --max-containers 5";
    Server::start(&host, flags).python(include_str!("ceiling.py"));

    assert_eq!(host.requests()[0]["headers"]["authorization"], API_KEY);
    let images = host.json("images --json");
    let own = images.as_array().unwrap().iter().find(|image| image["names"][0] == name).unwrap();
    assert_eq!(own["id"], image_with("older").id());

    // Containers outlive their server, and only one with the same name and no narrower flags gets them.
    let refused = host.output_within(nova_testkit::TIMEOUT, &mut host.command("serve --isolation container"));
    assert!(refused.code != Some(0) && refused.stderr.contains("exceed"), "{refused:?}");
    let list = "import docker; names = [it.name for it in docker.from_env().containers.list()]";
    Server::start(&host, flags).python(&format!("{list}; assert names == ['box'], names"));
    Server::start(&host, "--isolation container --name other").python(&format!("{list}; assert names == []"));
}

#[test]
#[ignore = "docker: needs root, docker-registry and docker-py"]
fn logins_need_flag() {
    let Some(host) = Host::enter(&logins_need_flag).map(Host::rootless) else { return };
    install(&host, "docker-py", &busybox());

    let registry = Registry::start_private(&host);
    registry.push(&image_with("team"), "team/app");
    registry.push(&image_with("other"), "other/app");

    let flags = "--isolation container --registry 127.0.0.1:5000 --login 127.0.0.1:5000/team";
    Server::start(&host, flags).python(include_str!("logins.py"));
}

#[test]
#[ignore = "docker: needs root, crun and the docker CLI"]
fn serves_docker_cli() {
    let Some(host) = Host::enter(&serves_docker_cli).map(Host::rootless) else { return };
    install_all_clients(&host);

    Server::start(&host, CONTAINERS).shell(include_str!("cli.sh"));
    assert_calls_were_decided(&host);
}

#[test]
#[ignore = "docker: needs root, crun and Docker Compose"]
fn serves_docker_compose() {
    let Some(host) = Host::enter(&serves_docker_compose).map(Host::rootless) else { return };
    install_all_clients(&host);

    Server::start(&host, CONTAINERS).shell(include_str!("compose.sh"));
    assert_calls_were_decided(&host);
}

#[test]
#[ignore = "docker: needs root, crun and Testcontainers"]
fn serves_testcontainers() {
    let Some(host) = Host::enter(&serves_testcontainers).map(Host::rootless) else { return };
    install_all_clients(&host);

    Server::start(&host, CONTAINERS).python(include_str!("testcontainers.py"));
    assert_calls_were_decided(&host);
}

#[test]
#[ignore = "docker: needs root, crun, Docker Compose and Inspect AI"]
fn serves_inspect_ai() {
    let Some(host) = Host::enter(&serves_inspect_ai).map(Host::rootless) else { return };
    install_all_clients(&host);

    Server::start(&host, CONTAINERS).python(include_str!("inspect_ai.py"));
    assert_calls_were_decided(&host);
}

#[test]
#[ignore = "docker: needs root, QEMU, buildah and the docker CLI"]
fn serves_builds_in_microvm() {
    let Some(host) = Host::enter(&serves_builds_in_microvm).map(Host::rootless) else { return };
    install_all_clients(&host);
    install_builder(&host);

    Server::start(&host, "--isolation container --nested").shell(include_str!("build.sh"));
    assert_calls_were_decided(&host);
}

#[test]
#[ignore = "needs root and nova tools"]
fn nesting_needs_label() {
    let Some(host) = Host::enter(&nesting_needs_label).map(Host::rootless) else { return };
    install(&host, "docker-py", &busybox());
    let server = Server::start(&host, "--nested");

    for (labels, expected) in [("{}", "0\n"), ("{'nova.nested': 'true'}", "1\n")] {
        server.python(&format!("import docker; docker.from_env().containers.create('app', 'true', labels={labels})"));
        assert_eq!(host.script(r#"grep -rl '"nested": *true' $NOVA_HOME/workloads | wc -l"#), expected);
    }
}

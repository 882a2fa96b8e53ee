//! The separation of Compose projects, and the names of their services.

use std::fs;
use std::net::TcpListener;

use nova_testkit::oci::busybox;
use nova_testkit::wait_for_within;
use rustix::process::{Resource, Rlimit, setrlimit};
use serde_json::{Value, json};

use crate::common::{Host, TIMEOUT};
use crate::terminal::Background;

/// Returns a service that answers HTTP requests with `text`.
fn server(text: &str, allow: &[&str]) -> Value {
    json!({
        "image": "oci:./busybox", "stop_signal": "KILL", "expose": [80],
        "command": ["sh", "-c", format!("printf {text} > /tmp/index.html; httpd -h /tmp; touch /ready; sleep 9999")],
        "healthcheck": {"test": "test -e /ready", "interval": "500ms", "retries": 1000},
        "x-nova": {"isolation": "container", "allow": allow},
    })
}

/// Writes a project, and returns the command that starts it.
fn project(host: &Host, dir: &str, compose: &Value) -> String {
    busybox().write(&host.dir().join(dir).join("busybox"));
    fs::write(host.dir().join(dir).join("compose.yaml"), compose.to_string()).unwrap();
    format!("up --wait --yes -f {dir}/compose.yaml")
}

/// Returns the response to a captured call, which is empty if the call is denied.
fn call(host: &Host, caller: &str, name: &str) -> String {
    host.nova(&format!("exec {caller} sh -c 'wget -qO- http://{name}/; true'"))
}

#[test]
#[ignore = "needs root and nova tools"]
fn grants_stay_in_their_project() {
    let Some(host) = Host::enter(&grants_stay_in_their_project) else { return };
    let shop = json!({"services": {"db": server("shop", &[]), "web": server("web", &["db"])}});
    let blog = json!({"services": {"db": server("blog", &[]), "app": server("app", &["db", "db.shop.local.nova"])}});
    host.nova(&project(&host, "shop", &shop));
    host.nova(&project(&host, "blog", &blog));

    assert_eq!(["db", "blog-db", "db.blog.local.nova"].map(|name| call(&host, "web", name)), ["shop", "", ""]);
    assert_eq!(["db", "db.shop.local.nova"].map(|name| call(&host, "app", name)), ["blog", "shop"]);

    assert!(host.error("logs db").contains("use shop-db or blog-db"));
    let inside = host.output(host.command("exec db cat /tmp/index.html").current_dir(host.dir().join("blog")));
    assert_eq!(inside.stdout, "blog");
    host.nova("rm -f web");
    assert_eq!(host.workload("shop-web")["service"], "web");

    // A new `db` gains only the callers of its own scope.
    host.nova("rm -f shop-db");
    let run = "run -d --isolation container --expose 80";
    let client = host.try_nova(&format!("{run} --name client --allow db oci:shop/busybox sleep 9999"));
    assert!(client.stderr.contains("db.blog.local.nova"), "{client:?}");
    let db = host.try_nova(&format!("{run} --name db oci:shop/busybox sleep 9999"));
    assert!(db.stderr.contains("call db: client\n"), "{db:?}");
    assert!(!host.nova("export").contains("shop-web"));
}

#[test]
#[ignore = "docker: needs root and crun"]
fn service_answers_to_all_its_names() {
    let Some(host) = Host::enter(&service_answers_to_all_its_names) else { return };
    let host = host.rootless();
    let mut db = server("db", &[]);
    db["container_name"] = json!("store");
    db["hostname"] = json!("primary");
    db["networks"] = json!({"default": {"aliases": ["sql.internal"]}});
    let mut web = server("web", &["store"]);
    web["container_name"] = json!("My_Web");
    web["links"] = json!(["My_DB:linked"]);
    host.nova(&project(&host, "shop", &json!({"services": {"My_DB": db, "web": web, "job": server("job", &[])}})));

    for name in ["My_DB", "store", "primary", "sql.internal", "linked", "my_db.shop.local.nova"] {
        assert_eq!(call(&host, "web", name), "db", "{name}");
        assert_eq!(call(&host, "-e http_proxy=http://127.0.0.1:15003 web", name), "db", "{name}");
    }
    assert_eq!(host.nova("exec store hostname"), "primary\n");
    assert_eq!(call(&host, "My_Web", "store"), "db");
    assert_eq!(call(&host, "store", "my_db"), "db");

    assert_eq!(call(&host, "job", "sql.internal"), "");
    let latest = || serde_json::from_str::<Value>(&host.nova("observe job --denied --json --tail 1")).ok();
    let denial = wait_for_within(TIMEOUT, "the denial is logged", latest);
    let id = denial["short_id"].as_str().unwrap();
    assert!(host.nova(&format!("why {id}")).contains("my_db"));
    host.nova(&format!("allow --yes {id}"));
    assert_eq!(["sql.internal", "linked"].map(|name| call(&host, "job", name)), ["db", ""]);
}

#[test]
#[ignore = "docker: needs root and crun"]
fn name_belongs_to_one_directory() {
    let Some(host) = Host::enter(&name_belongs_to_one_directory) else { return };
    let mut compose = json!({"services": {"db": server("db", &[])}, "volumes": {"data": null}});
    compose["services"]["db"]["volumes"] = json!(["data:/data"]);
    host.nova(&project(&host, "shop", &compose));
    host.nova("exec db touch /data/row");

    let namesake = project(&host, "copy/shop", &compose);
    compose["name"] = json!("shop");
    let impostor = project(&host, "clone", &compose);
    for command in [&namesake, &impostor, "down -v --yes -f clone/compose.yaml"] {
        assert!(host.error(command).contains("the project name shop belongs to"));
    }

    // Its volume still holds the name.
    host.nova("down -p shop");
    assert!(host.error(&impostor).contains("the project name shop belongs to"));
    host.nova(&format!("{namesake} -p shop"));
    host.nova("exec db ls /data/row");
}

#[test]
#[ignore = "docker: needs root and crun"]
fn joined_names_do_not_collide() {
    let Some(host) = Host::enter(&joined_names_do_not_collide) else { return };
    let compose = |service: &str, volume: &str, definition: Value| {
        let mut db = server("db", &[]);
        db["volumes"] = json!([format!("{volume}:/data")]);
        json!({"services": {service: db}, "volumes": {volume: definition}})
    };

    host.nova(&project(&host, "a_b", &compose("c", "c", Value::Null)));
    let second = project(&host, "a", &compose("b-c", "b_c", Value::Null));
    host.nova(&second);
    host.nova("exec c touch /data/first");
    host.nova("exec b-c touch /data/second");

    let thief = project(&host, "other", &compose("x", "v", json!({"name": "a_b_c"})));
    assert!(host.error(&thief).contains("volume a_b_c belongs to project a_b"));
    host.nova("down -v --yes -f other/compose.yaml");
    host.nova(&project(&host, "other", &compose("x", "v", json!({"name": "a_b_c", "external": true}))));
    assert_eq!(host.nova("exec x ls /data"), "first\n");

    // The second project keeps its volume when the plain name becomes free.
    host.nova("down -p other");
    host.nova("down -v -f a_b/compose.yaml");
    host.nova(&second);
    assert_eq!(host.nova("exec b-c ls /data"), "second\n");
}

#[test]
#[ignore = "docker: needs root and crun"]
fn checks_ports_before_recreating() {
    let Some(host) = Host::enter(&checks_ports_before_recreating).map(Host::rootless) else { return };
    let up = |first: &str, second: &str| {
        let mut services = json!({"a": server("a", &[]), "b": server("b", &[])});
        services["a"]["ports"] = json!([format!("{first}:80")]);
        services["b"]["ports"] = json!([format!("{second}:80")]);
        project(&host, "shop", &json!({"services": services}))
    };

    host.nova(&up("8080", "8081"));
    host.nova("exec a touch /kept");

    let _busy = TcpListener::bind("127.0.0.1:8083").unwrap();
    for port in ["192.0.2.1:8084", "8083", "8082", "0.0.0.0:8082"] {
        assert!(host.error(&up("8082", port)).contains("cannot start service b"), "{port}");
        host.nova("exec a ls /kept");
    }

    host.nova(&up("0.0.0.0:8081", "8080"));
}

#[test]
#[ignore = "docker: needs root and crun"]
fn checks_file_limit_before_recreating() {
    let Some(host) = Host::enter(&checks_file_limit_before_recreating).map(Host::rootless) else { return };
    setrlimit(Resource::Nofile, Rlimit { current: Some(1024), maximum: Some(4096) }).unwrap();
    let up = |max_connections: u64| {
        let mut db = server("db", &[]);
        db["x-nova"]["max_connections"] = max_connections.into();
        project(&host, "shop", &json!({"services": {"db": db}}))
    };

    host.nova(&up(1000));
    host.nova("exec db touch /kept");

    let error = host.error(&up(2000));
    assert!(error.contains("x-nova.max_connections to 1536"), "{error}");
    host.nova("exec db ls /kept");
}

#[test]
#[ignore = "docker: needs root and crun"]
fn explains_denial_of_recreated_service() {
    let Some(host) = Host::enter(&explains_denial_of_recreated_service) else { return };
    let up = |web: Value| host.nova(&project(&host, "shop", &json!({"services": {"web": web}})));

    up(server("old", &[]));
    call(&host, "web", "other.example.com:8000");
    let latest = || serde_json::from_str::<Value>(&host.nova("observe web --denied --json --tail 1")).ok();
    let denial = wait_for_within(TIMEOUT, "the denial is logged", latest);
    let id = denial["short_id"].as_str().unwrap();

    for (allow, advice) in [("a.example.com", "x-nova.allow"), ("other.example.com:8000", "now cover")] {
        up(server("new", &[allow]));
        for command in ["why", "allow --yes"] {
            let text = host.nova(&format!("{command} {id}"));
            assert!(text.contains("recreated") && text.contains(advice), "{text}");
        }
    }
}

#[test]
#[ignore = "needs root and nova tools"]
fn uses_created_volumes() {
    let Some(host) = Host::enter(&uses_created_volumes).map(Host::rootless) else { return };
    let mut db = server("db", &[]);
    db["volumes"] = json!(["a:/a", "b:/b"]);
    let volumes = json!({"a": {"external": true}, "b": {"external": true}});
    let up = project(&host, "shop", &json!({"services": {"db": db}, "volumes": volumes}));
    assert!(host.error(&up).contains("nova volume create a b"));

    host.nova("volume create a b unused");
    host.nova(&up);
    host.script("nova exec db touch /a/kept; nova volume create a; nova exec db test -e /a/kept");

    host.nova("down -v -f shop/compose.yaml");
    assert_eq!(host.json("volume ls --json").as_array().unwrap().len(), 3);

    host.nova("volume rm a b unused");
    assert_eq!(host.json("volume ls --json"), json!([]));
}

#[test]
#[ignore = "needs root and nova tools"]
fn serializes_concurrent_ups() {
    let Some(host) = Host::enter(&serializes_concurrent_ups).map(Host::rootless) else { return };
    let mut db = server("db", &[]);
    db["command"] = json!("sh -c 'echo booted; sleep 9999'");
    let mut web = server("web", &["db"]);
    web["depends_on"] = json!({"db": {"condition": "service_healthy"}});
    let up = project(&host, "shop", &json!({"services": {"db": db, "web": web}}));

    let foreground = Background::spawn(host.command(&up.replace("--wait", "")));
    foreground.expect("| booted");
    let mut second = Background::spawn(host.command(&up));
    second.expect("waiting for another `nova up`");

    host.nova("exec db touch /ready");
    assert_eq!(second.wait(), Some(0));
    second.expect("web: running");
}

//! The examples of `scripts/packaging/cluster` start a cluster, and follow a new list of routes.
//!
//! The tests do the work of consul-template and of the kubelet, and replace names and fixed ports.
//! `scripts/packaging/cluster/check` uses the real consul-template.

use crate::links::mesh::Kind::Trunkline;
use crate::links::mesh::{Mesh, QUIET, links, page, poll};
use crate::support::{Server, http};
use std::collections::BTreeSet;

const TEMPLATE: &str = include_str!("../../../scripts/packaging/cluster/trunkline.conf.ctmpl");
const MANIFEST: &str = include_str!("../../../scripts/packaging/cluster/kubernetes.yaml");

/// What consul-template makes of the template, with these route ports in the catalog.
fn rendered(name: &str, ports: &[u16]) -> String {
    let (head, rest) = TEMPLATE
        .split_once("\n{{- range service \"trunkline-route|any\" }}")
        .expect("the template has a loop");
    let (route, tail) = rest.split_once("\n{{- end }}").expect("the loop ends");
    let route = |port| route.replace("{{ .Address }}:{{ .Port }}", &format!("127.0.0.1:{port}"));
    let text = [head, &ports.iter().map(route).collect::<String>(), tail]
        .concat()
        .replace(r#"{{ mustEnv "NODE_NAME" }}"#, name)
        .replace(r#"{{ mustEnv "NODE_ADDRESS" }}"#, "127.0.0.1")
        .replace(r#"{{ mustEnv "ROUTE_PASSWORD" }}"#, "0123abcd");
    assert!(!text.contains("{{"), "an unknown action in {text}");
    with_free_ports(&text, ":", "\"")
}

/// The file in the Secret, with routes to those pods that have a port in the list.
fn mounted(_name: &str, ports: &[u16]) -> String {
    let (_, rest) = MANIFEST.split_once(".conf: |\n").expect("a file");
    let (file, _) = rest.split_once("---").expect("the Secret ends");
    let mut text = file.replace("cluster {", "cluster { host: 127.0.0.1");
    let service = value_of("serviceName: ");
    for (pod, port) in ports.iter().enumerate() {
        let name = format!("@trunkline-{pod}.{service}:6222");
        text = text.replace(&name, &format!("@localhost:{port}"));
    }
    let lines = text.lines().filter(|line| !line.contains("@trunkline-"));
    with_free_ports(&lines.collect::<Vec<_>>().join("\n"), ": ", "\n")
}

fn with_free_ports(text: &str, before: &str, after: &str) -> String {
    let port = |number| format!("{before}{number}{after}");
    let free = |text: String, fixed| text.replace(&port(fixed), &port(-1));
    [4222, 6222, 8222].into_iter().fold(text.to_owned(), free)
}

/// The word after the first `key` in the manifest.
fn value_of(key: &str) -> &'static str {
    let (_, rest) = MANIFEST.split_once(key).expect("the manifest has the key");
    rest.split_whitespace().next().expect("a value")
}

/// Each server starts with routes to the earlier ones. A reload then gives it routes to all three,
/// itself included, and ends no link.
fn start_and_reload(config: fn(&str, &[u16]) -> String) -> Mesh {
    let mut mesh = Mesh::default();
    let mut ports = Vec::new();
    let names = ["trunkline-0", "trunkline-1", "trunkline-2"];
    for name in names {
        let launch = Trunkline(1).launch();
        let launch = launch.prelude(&format!("export POD_NAME={name}"));
        let server = launch.config_line(&config(name, &ports)).start();
        let server = server.unwrap_or_else(|error| panic!("{error}"));
        ports.push(server.route_port().port());
        mesh.push(Trunkline(1), server);
    }
    mesh.await_links(4);
    mesh.settle(QUIET);
    let ids = |server: &Server| -> BTreeSet<_> {
        let links = links(server);
        links.iter().map(|link| link["rid"].as_u64()).collect()
    };
    let before: Vec<_> = mesh.servers.iter().map(ids).collect();
    for (server, name) in mesh.servers.iter().zip(names) {
        assert_eq!(server.reload(&config(name, &ports)), Ok(true));
        assert_eq!(page(server, "/varz")["server_name"], name);
        let routes = || page(server, "/varz")["cluster"]["urls"].take();
        assert!(poll(|| routes().as_array().map(Vec::len) == Some(3)));
        assert!(poll(|| status(server, "/healthz?mesh=true") == 200));
    }
    mesh.settle(QUIET);
    assert_eq!(mesh.servers.iter().map(ids).collect::<Vec<_>>(), before);
    mesh
}

fn status(server: &Server, path: &str) -> u16 {
    let reply = http::get(server.monitor(), path).expect("the monitor answers");
    reply.status
}

#[test]
fn the_template_makes_a_cluster_that_follows_the_catalog() {
    let mut mesh = start_and_reload(rendered);
    drop(mesh.remove(2));
    let ports = [0, 1].map(|index| mesh.servers[index].route_port().port());
    let server = &mesh.servers[0];
    assert!(poll(|| status(server, "/healthz?mesh=true") == 503));
    assert_eq!(server.reload(&rendered("trunkline-0", &ports)), Ok(true));
    assert!(poll(|| status(server, "/healthz?mesh=true") == 200));
    mesh.settle(QUIET);
}

#[test]
fn the_stateful_set_makes_a_cluster_whose_probes_survive_a_lost_pod() {
    let mut mesh = start_and_reload(mounted);
    drop(mesh.remove(2));
    let server = &mesh.servers[0];
    assert!(poll(|| status(server, "/healthz?mesh=true") == 503));
    let probes = MANIFEST.split("port: monitor, path: ").skip(1);
    let paths = probes.filter_map(|rest| rest.split_whitespace().next());
    let paths = paths.map(|path| path.trim_matches('"'));
    let statuses: Vec<_> = paths.map(|path| status(server, path)).collect();
    assert_eq!(statuses, [200, 200, 200]);
}

/// Plain `/healthz` fails without a majority, which would get the remaining servers restarted.
#[test]
fn the_liveness_probe_does_not_depend_on_other_servers() {
    let (_, probe) = MANIFEST.split_once("livenessProbe:").expect("a probe");
    let request = probe.lines().nth(1).expect("its request");
    assert!(request.contains("?js-enabled-only=true"), "{request}");
}

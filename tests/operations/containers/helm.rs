//! Pods of the shapes that the official Helm chart of NATS makes, with our image: its
//! configurations, volumes, probes, `preStop` hook, reloader and exporter.

use super::image::runtime::{
    Container, Image, Network, PATIENCE, client, local, packaged_line, store_message,
};
use super::replicas;
use crate::support::websocket::WebSocket;
use crate::support::{Certificates, RawClient, http, tokens, wait_until};
use nkeys::KeyPair;
use rcgen::CertificateParams;
use serde_json::{Value, json};
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::time::Duration;

const ARGUMENTS: [&str; 2] = ["--config", "/etc/nats-config/nats.conf"];
const PID_FILE: &str = "/var/run/nats/nats.pid";
/// For the start, readiness and liveness.
const PROBES: [&str; 3] = [
    "/healthz",
    "/healthz?js-server-only=true",
    "/healthz?js-enabled-only=true",
];
const FILE_STORE: &str =
    r#""jetstream": { "max_file_store": 10Gi, "max_memory_store": 0, "store_dir": "/data" },"#;
const HTTP: &str = r#""http_port": 8222,"#;

/// The pod `nats-NUMBER`, with `keys` beside those that the chart always writes.
fn pod(network: &Network, number: u8, keys: &str) -> Image {
    let mut image = Image::build(network);
    image.is_in_pod = true;
    image.variables.push(format!("SERVER_NAME=nats-{number}"));
    // An `emptyDir`.
    image.volume("/var/run/nats", 0, 0o777);
    configure(&image, keys);
    image
}

/// The chart writes JSON, but for variables and sizes.
fn configure(image: &Image, keys: &str) {
    let config = format!(
        r#"{{
  {keys}
  "lame_duck_duration": "30s",
  "lame_duck_grace_period": "10s",
  "pid_file": "{PID_FILE}",
  "port": 4222,
  "server_name": $SERVER_NAME
}}"#
    );
    project(image, "/etc/nats-config", &[("nats.conf", config)]);
}

/// Writes a ConfigMap or a Secret as the kubelet does: the files are links through `..data`, which
/// is a link to the newest version.
fn project(image: &Image, inside: &str, files: &[(&str, String)]) {
    let folder = image.path(inside);
    let version = format!("..{}", fs::read_dir(&folder).map_or(0, Iterator::count));
    fs::create_dir_all(folder.join(&version)).expect("a folder");
    for (name, text) in files {
        fs::write(folder.join(&version).join(name), text).expect("a file");
        if !folder.join(name).is_symlink() {
            symlink(format!("..data/{name}"), folder.join(name)).expect("a link");
        }
    }
    symlink(version, folder.join("..new")).expect("a link");
    fs::rename(folder.join("..new"), folder.join("..data")).expect("a link");
}

/// Signals the process of the pid file from another container, as the reloader does.
fn signal(image: &Image, container: &Container<'_>, name: &str) {
    let pid = fs::read_to_string(image.path(PID_FILE)).expect("a pid file");
    // The reloader accepts no line end.
    let pid: u32 = pid.parse().expect("digits only");
    let kill = format!("kill -s {name} {pid}");
    let status = container.beside().args(["sh", "-c", &kill]).status();
    assert!(status.expect("nsenter is installed").success());
}

fn await_probes(monitor: SocketAddr) {
    for probe in PROBES {
        let passes = || http::get(monitor, probe).is_ok_and(|reply| reply.status == 200);
        assert!(wait_until(PATIENCE, passes), "{probe}");
    }
}

fn page(monitor: SocketAddr, path: &str) -> Value {
    let reply = http::get(monitor, path).expect("a reply");
    assert_eq!(reply.status, 200, "{path}");
    reply.json()
}

/// A new persistent volume in a pod with the `fsGroup` of our values file.
fn claim_with_our_values(image: &Image, inside: &str) {
    let group = packaged_line("helm-values.yaml", "fsGroup: ");
    image.volume(inside, group.parse().expect("a number"), 0o2775);
    fs::create_dir(image.path(inside).join("lost+found")).expect("a folder");
}

#[test]
#[ignore = "needs root"]
fn the_console_of_our_values_is_on_the_loopback_of_the_pod() {
    let network = Network::enter();
    let console = packaged_line("helm-values.yaml", "console: ");
    let image = pod(&network, 0, &format!(r#"{HTTP} "console": {console},"#));
    let container = image.run(&ARGUMENTS).ready();
    assert!(container.log().contains("http://127.0.0.1:8280"));
    WebSocket::join(local(8280), "", r#"{"verbose":false}"#);
}

#[test]
#[ignore = "needs root"]
fn the_default_pod_is_probed_reloaded_and_stopped() {
    let network = Network::enter();
    let image = pod(&network, 0, HTTP);
    let mut container = image.run(&ARGUMENTS).ready();
    await_probes(local(8222));
    assert_eq!(page(local(8222), "/varz")["server_name"], "nats-0");

    configure(&image, &format!(r#"{HTTP} "max_payload": 2Mi,"#));
    signal(&image, &container, "HUP");
    container.await_log("Reloaded server configuration");
    assert_eq!(page(local(8222), "/varz")["max_payload"], 2 << 20);

    // The kubelet sends TERM as soon as the hook has ended. It must not cut lame duck mode short.
    let mut client = client();
    let hook = ["nats-server", &format!("-sl=ldm={PID_FILE}")];
    assert_eq!(container.exec(&hook), (0, String::new()));
    signal(&image, &container, "TERM");
    // Another `INFO` may follow the login.
    let mut line = || String::from_utf8(client.line().expect("an INFO")).expect("text");
    while !line().contains(r#""ldm":true"#) {}
    let readiness = http::get(local(8222), PROBES[1]).expect("a reply");
    assert_ne!(readiness.status, 200);
    client.sync().expect("the client is still served");
    drop(client);
    assert_eq!(container.exit_code(), Some(0), "{}", container.log());
}

#[test]
#[ignore = "needs root"]
fn streams_stay_in_the_claim_with_our_values_or_the_image_for_root() {
    let network = Network::enter();
    for is_root in [false, true] {
        let mut image = pod(&network, 0, &format!("{HTTP}{FILE_STORE}"));
        if is_root {
            image.user = "0:0".to_owned();
            image.volume("/data", 0, 0o755);
        } else {
            claim_with_our_values(&image, "/data");
        }
        // The first container is killed, and leaves its pid file.
        for sequence in [1, 2] {
            let _container = image.run(&ARGUMENTS).ready();
            await_probes(local(8222));
            assert_eq!(store_message("file"), sequence);
        }
    }
}

#[test]
#[ignore = "needs root"]
fn jetstream_works_without_a_claim() {
    let network = Network::enter();
    for (storage, keys) in [
        ("memory", r#""max_file_store": 0, "max_memory_store": 1Gi"#),
        ("file", r#""max_memory_store": 0, "store_dir": "/data""#),
    ] {
        let image = pod(
            &network,
            0,
            &format!(r#"{HTTP} "jetstream": {{ {keys} }},"#),
        );
        let _container = image.run(&ARGUMENTS).ready();
        await_probes(local(8222));
        assert_eq!(store_message(storage), 1);
    }
}

#[test]
#[ignore = "needs root"]
fn the_exporter_finds_its_pages() {
    let network = Network::enter();
    let image = pod(&network, 0, &format!("{HTTP}{FILE_STORE}"));
    let _container = image.run(&ARGUMENTS).ready();
    await_probes(local(8222));
    store_message("file");
    let streams = "/jsz?consumers=true&config=true&raft=true";
    for (path, field) in [
        ("/varz", "/in_msgs"),
        ("/connz", "/num_connections"),
        ("/routez", "/num_routes"),
        ("/subsz", "/num_subscriptions"),
        (streams, "/account_details/0/stream_detail/0/state/messages"),
    ] {
        let page = page(local(8222), path);
        assert!(page.pointer(field).is_some_and(Value::is_u64), "{page}");
        assert!(page["server_id"].is_string(), "{page}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_renewed_certificate_is_used_by_clients_probes_and_websocket() {
    let network = Network::enter();
    let tls = r#""tls": { "ca_file": "/etc/nats-ca-cert/ca.crt",
        "cert_file": "/etc/nats-certs/nats/tls.crt", "key_file": "/etc/nats-certs/nats/tls.key" }"#;
    let keys = format!(r#""https_port": 8222, {tls}, "websocket": {{ "port": 8080, {tls} }},"#);
    let image = pod(&network, 0, &keys);
    let issue = || {
        let certificates = Certificates::create();
        let read = |file| fs::read_to_string(certificates.path(file)).expect("a file");
        let secret = [
            ("tls.crt", read("server.pem")),
            ("tls.key", read("server.key")),
        ];
        project(&image, "/etc/nats-certs/nats", &secret);
        project(&image, "/etc/nats-ca-cert", &[("ca.crt", read("ca.pem"))]);
        certificates.client()
    };
    let check = |trusting| {
        for probe in PROBES {
            let reply = http::get_secured(local(8222), probe, &trusting);
            assert_eq!(reply.expect("a reply").status, 200, "{probe}");
        }
        // A request that is no upgrade is refused after the handshake.
        let reply = http::get_secured(local(8080), "/", &trusting);
        assert!(reply.expect("a reply").status >= 400);
        let mut client = RawClient::connect(local(4222)).expect("a connection");
        client.line().expect("an INFO");
        client.secure(&trusting, "localhost").expect("a handshake");
        client
            .send(b"CONNECT {\"verbose\":false}\r\n")
            .expect("it reads");
        client.sync().expect("a PONG");
    };
    let trusting = issue();
    let mut container = image.run(&ARGUMENTS).ready();
    check(trusting);
    let trusting = issue();
    signal(&image, &container, "HUP");
    container.await_log("Reloaded server configuration");
    check(trusting);
}

#[test]
#[ignore = "needs root"]
fn pods_form_a_cluster_when_their_names_appear() {
    form_a_cluster("nats");
}

#[test]
#[ignore = "needs root"]
fn pods_form_a_cluster_with_tls() {
    form_a_cluster("tls");
}

/// `scheme` is that of the routes.
fn form_a_cluster(scheme: &str) {
    let network = Network::enter();
    let address = |number: u8, port| SocketAddr::from(([127, 0, 1, number + 1], port));
    let names = [0, 1, 2].map(|number| format!("nats-{number}.nats-headless"));
    let routes = names
        .each_ref()
        .map(|name| format!("{scheme}://ann:secret@{name}:6222"));
    let certificates = Certificates::create();
    certificates.issue("route", &CertificateParams::new(names).expect("names"));
    let secret = [
        ("ca.crt", "ca.pem"),
        ("tls.crt", "route.pem"),
        ("tls.key", "route.key"),
    ]
    .map(|(name, file)| {
        (
            name,
            fs::read_to_string(certificates.path(file)).expect("a file"),
        )
    });
    let images = [0, 1, 2].map(|number| {
        // The pods share one network here, so each listens on its own address only.
        let host = address(number, 0).ip();
        let mut cluster = json!({
            "authorization": { "password": "secret", "user": "ann" },
            "name": "nats", "no_advertise": true, "port": 6222, "routes": routes, "host": host,
        });
        if scheme == "tls" {
            cluster["tls"] = json!({
                "ca_file": "/etc/nats-certs/cluster/ca.crt",
                "cert_file": "/etc/nats-certs/cluster/tls.crt",
                "key_file": "/etc/nats-certs/cluster/tls.key",
            });
        }
        let image = pod(
            &network,
            number,
            &format!(r#"{HTTP} "host": "{host}", "cluster": {cluster:#},"#),
        );
        project(&image, "/etc/nats-certs/cluster", &secret);
        image
    });
    let _containers = images.each_ref().map(|image| image.run(&ARGUMENTS).ready());
    // A pod is ready without the others.
    await_probes(address(0, 8222));
    let hosts = [0, 1, 2].map(|n| format!("{} nats-{n}.nats-headless\n", address(n, 0).ip()));
    for image in &images {
        fs::write(image.path("/etc/hosts"), hosts.concat()).expect("a file");
    }
    for number in 0..3 {
        let mesh = || http::get(address(number, 8222), "/healthz?mesh=true");
        assert!(wait_until(PATIENCE, || mesh().is_ok_and(|reply| reply.status == 200)));
    }
    let join = |number| RawClient::join(address(number, 4222), r#"{"verbose":false}"#);
    let mut subscriber = join(0);
    subscriber.subscribe("a");
    let interest = || page(address(2, 8222), "/routez?subs=1").to_string();
    assert!(wait_until(PATIENCE, || interest().contains(r#""a""#)));
    join(2).publish("a", b"hello");
    assert_eq!(subscriber.message().expect("a message").body, b"hello");
}

#[test]
#[ignore = "needs root"]
fn pods_replicate_streams_in_their_claims() {
    let network = Network::enter();
    let names = [0, 1, 2].map(|number| format!("nats-{number}.nats-headless"));
    let routes = names.each_ref().map(|name| format!("nats://{name}:6222"));
    let images = [0, 1, 2].map(|number| {
        let host = replicas::address(number.into(), 0).ip();
        let cluster = json!({
            "name": "nats", "no_advertise": true, "port": 6222, "routes": routes, "host": host,
        });
        let keys = format!(r#"{HTTP}{FILE_STORE} "host": "{host}", "cluster": {cluster:#},"#);
        let image = pod(&network, number, &keys);
        claim_with_our_values(&image, "/data");
        image
    });
    replicas::survive_the_leader(&images, &names, &ARGUMENTS);
}

#[test]
#[ignore = "needs root"]
fn a_leaf_node_reaches_its_hub_with_tls() {
    let network = Network::enter();
    let certificates = Certificates::create();
    let read = |file| fs::read_to_string(certificates.path(file)).expect("a file");
    let name = CertificateParams::new(["nats-1".to_owned()]).expect("a name");
    certificates.issue("hub", &name);
    let secret = [("tls.crt", read("hub.pem")), ("tls.key", read("hub.key"))];
    let tls = json!({
        "cert_file": "/etc/nats-certs/leafnodes/tls.crt",
        "key_file": "/etc/nats-certs/leafnodes/tls.key",
    });
    let remote =
        json!({ "url": "tls://nats-1:7422", "tls": { "ca_file": "/etc/nats-ca-cert/ca.crt" } });
    let blocks = [
        json!({ "no_advertise": true, "port": 7422, "remotes": [remote] }),
        json!({ "no_advertise": true, "port": 7422, "tls": tls }),
    ];
    let images = two_releases(&network, "leafnodes", blocks);
    project(
        &images[0],
        "/etc/nats-ca-cert",
        &[("ca.crt", read("ca.pem"))],
    );
    project(&images[1], "/etc/nats-certs/leafnodes", &secret);
    pass_a_message(&images);
}

#[test]
#[ignore = "needs root"]
fn releases_are_joined_by_gateways() {
    let network = Network::enter();
    let west = json!({ "name": "west", "url": "nats://nats-1:7222" });
    let blocks = [
        json!({ "advertise": "nats-0:7222", "gateways": [west], "name": "east", "port": 7222 }),
        json!({ "name": "west", "port": 7222 }),
    ];
    pass_a_message(&two_releases(&network, "gateway", blocks));
}

/// Two pods that know each other's names, each with its block under `key`.
fn two_releases(network: &Network, key: &str, blocks: [Value; 2]) -> [Image; 2] {
    let host = |number: u8| replicas::address(number.into(), 0).ip();
    let hosts = [0, 1].map(|number| format!("{} nats-{number}\n", host(number)));
    [0, 1].map(|number| {
        let host = host(number);
        let mut block = blocks[usize::from(number)].clone();
        block["host"] = json!(host);
        let keys = format!(r#"{HTTP} "host": "{host}", "{key}": {block:#},"#);
        let image = pod(network, number, &keys);
        fs::write(image.path("/etc/hosts"), hosts.concat()).expect("a file");
        image
    })
}

/// The first pod dials the second one, and is ready before that has started.
fn pass_a_message(images: &[Image; 2]) {
    let _containers = [0, 1].map(|number| {
        let container = images[number].run(&ARGUMENTS).ready();
        await_probes(replicas::address(number, 8222));
        container
    });
    let join = |number| RawClient::join(replicas::address(number, 4222), r#"{"verbose":false}"#);
    let mut subscriber = join(0);
    let mut publisher = join(1);
    subscriber.subscribe("a");
    assert!(wait_until(PATIENCE, || {
        publisher.publish("a", b"hello");
        let message = subscriber.patience(Duration::from_millis(100)).message();
        message.is_ok_and(|message| message.body == b"hello")
    }));
}

#[test]
#[ignore = "needs root"]
fn the_resolver_writes_to_its_claim() {
    let network = Network::enter();
    let operator = KeyPair::new_operator();
    let account = KeyPair::new_account();
    let key = account.public_key();
    let token = |subject, kind, claims| tokens::token(&operator, subject, kind, claims, json!({}));
    let own = token(&operator, "operator", json!({}));
    let system = token(
        &account,
        "account",
        json!({ "limits": tokens::unlimited() }),
    );
    let keys = format!(
        r#"{HTTP} "operator": "{own}", "system_account": "{key}",
        "resolver": {{ "dir": "/data/resolver", "type": "full" }},
        "resolver_preload": {{ "{key}": "{system}" }},"#
    );
    let image = pod(&network, 0, &keys);
    image.volume("/data/resolver", 0, 0o755);
    image
        .run(&ARGUMENTS)
        .await_log("/data/resolver belongs to user 0");
    claim_with_our_values(&image, "/data/resolver");
    let _container = image.run(&ARGUMENTS).ready();
    await_probes(local(8222));
    assert!(image.path(&format!("/data/resolver/{key}.jwt")).is_file());
}

#[test]
#[ignore = "needs root"]
fn shapes_with_missing_features_are_refused_by_name() {
    let network = Network::enter();
    let image = pod(&network, 0, HTTP);
    configure(&image, r#""ocsp": true,"#);
    let mut container = image.run(&ARGUMENTS);
    container.await_log("ocsp is not supported yet");
    assert_eq!(container.exit_code(), Some(1));
}

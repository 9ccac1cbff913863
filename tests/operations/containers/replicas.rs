//! The packaged ways to start three servers with JetStream: each keeps a stream when it loses one.

use super::image::runtime::{Image, Network, PATIENCE, local, packaged, packaged_words};
use crate::support::websocket::WebSocket;
use crate::support::{Folder, RawClient, http, wait_until};
use serde_json::Value;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

/// Repeats a request until its answer is no error: a leader may be missing for a moment.
fn insist(server: SocketAddr, subject: &str, body: &str) -> Value {
    let mut answer = Value::Null;
    let is_answered = wait_until(PATIENCE, || {
        let mut client = RawClient::join(server, r#"{"verbose":false}"#);
        client.subscribe("answer");
        client.publish(&format!("{subject} answer"), body.as_bytes());
        if let Ok(message) = client.patience(Duration::from_secs(2)).message() {
            answer = serde_json::from_slice(&message.body).expect("JSON");
        }
        answer.is_object() && answer["error"].is_null()
    });
    assert!(is_answered, "{subject}: {answer}");
    answer
}

/// Stores a message in the stream `S`, which it creates. Returns the message's sequence.
fn store(server: SocketAddr, replicas: u8) -> u64 {
    let stream = format!(r#"{{"name":"S","subjects":["s"],"num_replicas":{replicas}}}"#);
    insist(server, "$JS.API.STREAM.CREATE.S", &stream);
    let stored = insist(server, "s", "message");
    stored["seq"].as_u64().expect("an acknowledgement")
}

fn assert_stored(server: SocketAddr, sequence: u64) {
    let which = format!(r#"{{"seq":{sequence}}}"#);
    let found = insist(server, "$JS.API.STREAM.MSG.GET.S", &which);
    assert_eq!(found["message"]["subject"], "s");
}

/// The containers of a test share one network, so each listens on its own address only.
pub(super) fn address(number: usize, port: u16) -> SocketAddr {
    let host = u8::try_from(number + 1).expect("a small number");
    SocketAddr::from(([127, 0, 1, host], port))
}

/// Runs the images under these host names, and kills the leader of a stream.
pub(super) fn survive_the_leader(images: &[Image; 3], names: &[String; 3], arguments: &[&str]) {
    let hosts = [0, 1, 2].map(|number| format!("{} {}\n", address(number, 0).ip(), names[number]));
    let mut containers = images.each_ref().map(|image| {
        fs::write(image.path("/etc/hosts"), hosts.concat()).expect("a file");
        Some(image.run(arguments))
    });
    let await_health = |number| {
        let health = || http::get(address(number, 8222), "/healthz");
        let is_healthy = || health().is_ok_and(|reply| reply.status == 200);
        assert!(wait_until(PATIENCE, is_healthy), "{}", names[number]);
    };
    (0..3).for_each(await_health);
    let sequence = store(address(0, 4222), 3);

    let info = insist(address(0, 4222), "$JS.API.STREAM.INFO.S", "");
    let leader = info["cluster"]["leader"].as_str().expect("a leader");
    let leader = names.iter().position(|name| name.starts_with(leader));
    let leader = leader.expect("one of the three");
    containers[leader].take();
    let survivor = address((leader + 1) % 3, 4222);
    assert_stored(survivor, sequence);
    assert!(insist(survivor, "s", "message")["seq"].as_u64() > Some(sequence));

    containers[leader] = Some(images[leader].run(arguments));
    await_health(leader);
}

#[test]
#[ignore = "needs root"]
fn expensive_the_services_of_the_compose_file_replicate() {
    let network = Network::enter();
    let arguments = packaged_words("cluster/compose.yaml", "command: ");
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let config = fs::read_to_string(packaged("cluster/compose.conf")).expect("a file");
    let names = [1, 2, 3].map(|number| format!("n{number}"));
    let images = [0, 1, 2].map(|number| {
        let mut image = Image::build(&network);
        image.is_read_only = true;
        image
            .variables
            .push(format!("SERVER_NAME={}", names[number]));
        let host = format!("host: \"{}\"\n", address(number, 0).ip());
        let config = config.replace("cluster {\n", &format!("{host}cluster {{\n{host}"));
        let config = config.replace("0.0.0.0:8280", &address(number, 8280).to_string());
        fs::write(image.path(arguments[1]), config).expect("a file");
        image
    });
    survive_the_leader(&images, &names, &arguments);
}

/// Docker Swarm publishes the name of a task only when that is healthy.
#[test]
#[ignore = "needs root"]
fn a_server_of_a_cluster_passes_the_health_check_alone() {
    let network = Network::enter();
    let arguments = packaged_words("cluster/compose.yaml", "command: ");
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let mut image = Image::build(&network);
    image.variables.push("SERVER_NAME=n1".to_owned());
    fs::copy(packaged("cluster/compose.conf"), image.path(arguments[1])).expect("a file");
    let container = image.run(&arguments).ready();
    container.await_health();
    let whole = http::get(local(8222), "/healthz").expect("a reply");
    assert_eq!(whole.status, 503);
    WebSocket::join(local(8280), "", r#"{"verbose":false}"#);
}

/// The servers of `scripts/local-cluster`. Dropping it kills them.
struct LocalCluster(Folder);

impl LocalCluster {
    fn try_run(&self, arguments: &[&str]) -> Output {
        let program = std::env::var_os("TRUNKLINE");
        let program = program.unwrap_or_else(|| env!("CARGO_BIN_EXE_trunkline").into());
        Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/local-cluster"))
            .args(arguments)
            .env("TRUNKLINE", program)
            .env("LOCAL_CLUSTER_DIR", self.0.path())
            .env_remove("LOCAL_CLUSTER_OFFSET")
            .output()
            .expect("the script runs")
    }

    fn run(&self, arguments: &[&str]) {
        let output = self.try_run(arguments);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{arguments:?}: {said}");
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        self.try_run(&["kill"]);
    }
}

#[test]
#[ignore = "needs root"]
fn the_local_cluster_grows_from_one_server_and_keeps_its_majority() {
    let _network = Network::enter();
    let cluster = LocalCluster(Folder::create().expect("a folder"));
    cluster.run(&["single"]);
    let sequence = store(local(4222), 1);
    cluster.run(&["stop"]);
    cluster.run(&["start"]);
    assert_stored(local(4224), sequence);
    WebSocket::join(local(8282), "", r#"{"verbose":false}"#);

    cluster.run(&["kill", "n2"]);
    let rejected = cluster.try_run(&["restart", "n1"]);
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("n2 is down"));
    cluster.run(&["start", "n2"]);
    cluster.run(&["restart", "n1"]);
    assert_stored(local(4223), sequence);
}

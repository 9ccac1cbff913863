//! A stream that has the name of a mirror's external origin.

use super::{add, store};
use crate::links::nodes::{Brand, Node, Port, dialling, settle_all};
use crate::support::cluster::{eventually, require};
use crate::support::jetstream::ApiClient;
use serde_json::json;
use std::time::Duration;

const GET: &str = "$JS.API.DIRECT.GET.O";

fn await_answer(client: &mut ApiClient, body: &str) {
    eventually("that stream answers", || {
        let answer = client.request(GET, &[], br#"{"seq":1}"#);
        require(answer.body.ends_with(body.as_bytes()), body)
    });
}

/// Both streams take a share of the gets, and each get has one answer.
fn check_gets(leaf: &Node) {
    for body in ["hub", "leaf"] {
        await_answer(&mut leaf.client(), body);
    }
    // Both may answer for a moment, until the stream has heard of the mirror.
    eventually("each get has one answer", || {
        let mut client = leaf.subscriber(&["answers"]);
        (0..40).for_each(|_| client.send(GET, "answers", &[], br#"{"seq":1}"#));
        (0..40).for_each(|_| drop(client.next()));
        let further = client.next_within(Duration::from_millis(200));
        require(further.is_none(), "a further answer")
    });
}

#[test]
fn a_direct_get_has_one_answer_beside_a_mirror_of_a_namesake() {
    let jetstream = |domain| format!("jetstream {{ @store, domain: {domain} }}\n");
    let port = "leafnodes { @leaf }\n".to_owned();
    let hub = Node::start(Brand::Trunkline(1), "hub", &(port + &jetstream("hub")));
    let remote = dialling(&format!("nats://{}", hub.address(Port::Leaf)), "");
    let leaf = Node::start(Brand::Trunkline(2), "leaf", &(remote + &jetstream("leaf")));
    settle_all(&[&hub, &leaf]);
    let add_origin = |node: &Node, subject: &str| {
        let config = json!({"subjects": [subject], "allow_direct": true});
        let mut client = node.client();
        add(&mut client, "O", config);
        store(&mut client, subject, &[], subject);
    };
    add_origin(&hub, "hub");
    add_origin(&leaf, "leaf");
    let origin = json!({"name": "O", "external": {"api": "$JS.hub.API"}});
    let config = json!({"mirror": origin, "mirror_direct": true});
    add(&mut leaf.client(), "M", config);
    check_gets(&leaf);

    // The stream comes after the mirror.
    leaf.client().must("STREAM.DELETE.O", "");
    add_origin(&leaf, "leaf");
    check_gets(&leaf);
}

//! JetStream across leaf nodes: domains, servers without JetStream, mirrors and sources.

use crate::links::nodes::{Brand, Node, PAIRS, Port, dialling, each, settle, settle_all};
use crate::support::cluster::{eventually, require};
use crate::support::jetstream::ApiClient;
use crate::support::narrow_link::NarrowLink;
use serde_json::{Value, json};

fn jetstream(domain: &str) -> String {
    format!("jetstream {{ @store, domain: {domain} }}\n")
}

/// The domains `hub` and `edge`, and the network between them.
fn domains(brands: [Brand; 2]) -> (Node, Node, NarrowLink) {
    let [hub, leaf] = brands;
    let mut hub = Node::plan(hub, "hub");
    let link = NarrowLink::to(hub.address(Port::Leaf));
    let port = format!("leafnodes {{ @leaf, advertise: \"{}\" }}\n", link.address);
    hub.run(&(port + &jetstream("hub")));
    let config = dialling(&format!("nats://{}", link.address), "") + &jetstream("edge");
    let leaf = Node::start(leaf, "edge", &config);
    settle_all(&[&hub, &leaf]);
    (hub, leaf, link)
}

fn must(client: &mut ApiClient, api: &str, request: &str, body: &Value) -> Value {
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let answer = client.request(&format!("{api}.{request}"), &[], body.as_bytes());
    assert_eq!(answer.status(), None, "{api}.{request}");
    let answer = answer.json();
    assert!(answer["error"].is_null(), "{api}.{request}: {answer}");
    answer
}

/// Uses a stream, its consumers and two buckets through the API with this prefix. `wait` lets
/// subscriptions spread. `keys` begins the subjects of keys.
pub(super) fn use_streams(
    mut client: ApiClient,
    api: &str,
    keys: &str,
    name: &str,
    wait: impl Fn(),
) {
    let client = &mut client;
    let create = |client: &mut ApiClient, name: &str, subjects: String| {
        let config = json!({"name": name, "subjects": [subjects], "allow_direct": true});
        must(client, api, &format!("STREAM.CREATE.{name}"), &config);
    };
    client.listen(&format!("{name}-push"));
    wait();
    create(client, name, format!("{name}.*"));
    create(client, &format!("KV_{name}"), format!("$KV.{name}.>"));
    create(client, &format!("OBJ_{name}"), format!("$O.{name}.>"));
    wait();
    assert_eq!(client.store(&format!("{name}.1"), b"one")["seq"], 1);

    let consume = |client: &mut ApiClient, consumer: &str, deliver_subject: String| {
        let config = json!({
            "durable_name": consumer, "ack_policy": "explicit", "deliver_subject": deliver_subject,
        });
        let body = json!({"stream_name": name, "config": config});
        must(
            client,
            api,
            &format!("CONSUMER.CREATE.{name}.{consumer}"),
            &body,
        );
        wait();
    };
    consume(client, "pull", String::new());
    consume(client, "push", format!("{name}-push"));
    let pushed = client.next();
    client.listen(&format!("{name}-pull"));
    client.send(
        &format!("{api}.CONSUMER.MSG.NEXT.{name}.pull"),
        &format!("{name}-pull"),
        &[],
        b"1",
    );
    for (consumer, message) in [("push", pushed), ("pull", client.next())] {
        assert_eq!(
            (&*message.subject, message.payload()),
            (&*format!("{name}.1"), &b"one"[..])
        );
        client.ack(&message, "+ACK");
        eventually("the ack counts", || {
            let info = must(
                client,
                api,
                &format!("CONSUMER.INFO.{name}.{consumer}"),
                &Value::Null,
            );
            require(info["ack_floor"]["stream_seq"] == 1, info)
        });
    }

    // Clients give keys the prefix of a domain, and the chunks of objects none.
    for (stream, prefix, subject) in [("KV", keys, "$KV"), ("OBJ", "", "$O")] {
        let stream = format!("{stream}_{name}");
        let subject = format!("{subject}.{name}.key");
        assert_eq!(
            client.store(&format!("{prefix}{subject}"), b"value")["stream"],
            stream
        );
        let got = client.request(&format!("{api}.DIRECT.GET.{stream}.{subject}"), &[], b"");
        assert_eq!(got.payload(), b"value");
    }
}

#[test]
fn each_side_uses_the_streams_of_the_other_domain() {
    each(&PAIRS, |brands| {
        let (hub, edge, _link) = domains(brands);
        for (near, far) in [(&edge, &hub), (&hub, &edge)] {
            let api = format!("$JS.{}.API", far.name);
            let name = far.name.to_uppercase();
            use_streams(near.client(), &api, &format!("{api}."), &name, || {
                settle_all(&[near, far])
            });
            let mut client = near.client();
            assert_eq!(
                must(&mut client, &api, "INFO", &Value::Null)["domain"],
                far.name
            );
            // Without a domain, requests and keys stay on their side.
            assert_eq!(client.must("INFO", "")["domain"], near.name);
            assert_eq!(
                client.api(&format!("STREAM.INFO.{name}"), "")["error"]["code"],
                404
            );
            assert_eq!(
                client
                    .request(&format!("$KV.{name}.key"), &[], b"")
                    .status(),
                Some(503)
            );
        }
    });
}

#[test]
fn a_leaf_node_without_jetstream_uses_that_of_its_hub() {
    let cases = [
        ("hub", "", "$JS.hub.API"),
        ("hub", "default_js_domain { \"$G\": hub }", "$JS.API"),
        ("", "default_js_domain { \"$G\": \"\" }", "$JS.API"),
    ];
    each(&PAIRS, |[hub, leaf]| {
        each(&cases, |(domain, default, api)| {
            let hub = match domain {
                "" => Node::hub(hub, &format!("jetstream {{ @store }}\n{default}")),
                _ => Node::hub(hub, &jetstream(domain)),
            };
            let leaf = Node::start(
                leaf,
                "leaf",
                &(dialling(&hub.url(Port::Leaf, ""), "") + default),
            );
            let keys = if default.is_empty() {
                "$JS.hub.API."
            } else {
                ""
            };
            use_streams(leaf.client(), api, keys, "S", || settle_all(&[&hub, &leaf]));
        });
    });
}

/// Waits until a stream has exactly the messages 0 to `count`, in their order.
pub(super) fn await_copy(node: &Node, stream: &str, count: u64) {
    let mut client = node.client();
    eventually(&format!("{stream} on {} is complete", node.name), || {
        let info = client.api(&format!("STREAM.INFO.{stream}"), "");
        require(info["state"]["messages"] == count, info)
    });
    for number in 0..count {
        let body = json!({"seq": number + 1}).to_string();
        let got = client.must(&format!("STREAM.MSG.GET.{stream}"), &body);
        let wanted = data_encoding::BASE64.encode(number.to_string().as_bytes());
        assert_eq!(got["message"]["data"], wanted, "{stream}");
    }
}

#[test]
fn a_mirror_at_the_edge_does_not_answer_for_an_origin_with_consistent_reads() {
    let (hub, edge, link) = domains([Brand::Trunkline(2); 2]);
    let mut at_hub = hub.client();
    let mut at_edge = edge.client();
    at_hub.add_stream("O", r#""allow_direct":true"#);
    at_hub.store("O", b"0");
    let origin = json!({"name": "O", "external": {"api": "$JS.hub.API"}});
    at_edge.add_stream("M", &format!(r#""mirror":{origin},"mirror_direct":true"#));
    let mut await_status = |status: Option<u16>| {
        eventually("the edge answers as it should", || {
            let answer = at_edge.request("$JS.API.DIRECT.GET.O.O", &[], b"");
            require(answer.status() == status, answer.headers())
        })
    };
    let mut set = |value: &str| {
        let metadata = json!({"trunkline.consistent_reads": value});
        let config = json!({"name": "O", "allow_direct": true, "metadata": metadata});
        at_hub.must("STREAM.UPDATE.O", &config.to_string());
    };
    await_status(None);

    // The mirror misses the update, and learns of it afterwards.
    link.cut();
    set("true");
    link.heal();
    await_status(Some(503));
    set("false");
    await_status(None);
}

#[test]
fn expensive_mirrors_and_sources_go_on_after_an_outage() {
    each(&PAIRS, |brands| {
        let (hub, mut edge, link) = domains(brands);
        for (node, other) in [(&hub, "edge"), (&edge, "hub")] {
            let mut client = node.client();
            client.add_stream("OWN", &format!(r#""subjects":["{}.*"]"#, node.name));
            let origin = json!({"name": "OWN", "external": {"api": format!("$JS.{other}.API")}});
            client.add_stream("MIRROR", &format!(r#""mirror":{origin}"#));
            client.add_stream("SOURCED", &format!(r#""sources":[{origin}]"#));
        }
        let store = |node: &Node, numbers: std::ops::Range<u64>| {
            let mut client = node.client();
            let subject = format!("{}.x", node.name);
            for number in numbers {
                assert_eq!(
                    client.store(&subject, number.to_string().as_bytes())["seq"],
                    number + 1
                );
            }
        };
        let check = |nodes: [&Node; 2], count| {
            for (node, stream) in nodes
                .iter()
                .flat_map(|it| [(it, "MIRROR"), (it, "SOURCED")])
            {
                await_copy(node, stream, count);
            }
        };
        [&hub, &edge].iter().for_each(|node| store(node, 0..5));
        check([&hub, &edge], 5);
        link.cut();
        [&hub, &edge].iter().for_each(|node| store(node, 5..10));
        // nats-server may lose in a crash what it has acknowledged.
        if edge.is_trunkline() {
            edge.kill();
            edge.run_again();
        }
        link.heal();
        settle(&hub, &edge);
        [&hub, &edge].iter().for_each(|node| store(node, 10..15));
        check([&hub, &edge], 15);
    });
}

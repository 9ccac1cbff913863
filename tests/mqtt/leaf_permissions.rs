//! A leaf node link whose permissions keep the MQTT sessions of its two sides apart.

use super::device::{Hello, QOS_1};
use super::{OURS, config};
use crate::links::nodes::{Node, Port, dialling};
use crate::support::cluster::eventually;
use std::time::Duration;

const WARNING: &str = "do not allow \"$MQTT.>\"";

/// A hub and a leaf node, each with JetStream, after messages of QoS 1 have passed in both ways.
fn after_traffic(allowed: &str) -> [Node; 2] {
    let with_domain =
        |name: &str| config("", "").replace("@store", &format!("@store, domain: {name}"));
    let accounts = format!(
        "accounts {{ A {{ jetstream: true, users: [{{ user: a, password: p }},
            {{ user: l, password: p, permissions {{ publish: [{allowed}], subscribe: [{allowed}] }} }}
        ] }} }}\nno_auth_user: a\n"
    );
    let hub = Node::hub(OURS[0], &(with_domain("hub") + &accounts));
    let remote = dialling(&hub.url(Port::Leaf, "l:p@"), "");
    let leaf = Node::start(OURS[0], "leaf", &(with_domain("leaf") + &remote));
    for (from, to) in [(&hub, &leaf), (&leaf, &hub)] {
        let topic = format!("m/{}", from.name);
        let mut subscriber = Hello::clean("s").at(to).subscribed(&topic, 0);
        let mut publisher = Hello::clean("p").at(from);
        for _ in 0..3 {
            eventually("a message passes", || {
                publisher.publish(QOS_1, &topic, "x");
                let message = subscriber.take_within(Duration::from_millis(200));
                message.ok_or_else(String::new)
            });
        }
    }
    [hub, leaf]
}

#[test]
fn each_side_warns_if_the_link_does_not_allow_the_copies() {
    for node in after_traffic(r#""m.>""#) {
        node.await_log(WARNING);
    }
    for node in after_traffic(r#""m.>", "$MQTT.>""#) {
        // The only shard logs this refusal behind any warning.
        let mut client = node.client();
        client.send("$MQTT.TL.logged", "", &[], b"");
        node.await_log("$MQTT.TL.logged");
        assert!(!node.log().contains(WARNING));
    }
}

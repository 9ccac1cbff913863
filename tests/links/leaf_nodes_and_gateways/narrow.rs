//! A link whose bytes still leave is slow, not dead.

use crate::links::nodes::Brand::Trunkline;
use crate::links::nodes::{Node, Port, dialling, each, settle};
use crate::support::narrow_link::NarrowLink;
use std::thread;
use std::time::Duration;

/// Together they are more than a socket takes.
const MESSAGES: usize = 60;
const MESSAGE_BYTES: usize = 100_000;
/// Longer than both the write deadline and the pings of [`IMPATIENT`] allow.
const NARROW_FOR: Duration = Duration::from_secs(5);
const IMPATIENT: &str = "write_deadline: 3s, ping_interval: 1s\n";

/// The sender, the link over which it has dialled, and the receiver.
fn start(port: Port) -> (Node, NarrowLink, Node) {
    let mut receiver = Node::plan(Trunkline(1), "receiver");
    let link = NarrowLink::to(receiver.address(port));
    let address = link.address;
    let url = format!("nats://{}", link.address);
    let (of_receiver, of_sender) = match port {
        Port::Leaf => (
            format!("leafnodes {{ @leaf, advertise: \"{address}\" }}"),
            dialling(&url, "compression: off"),
        ),
        Port::Route => (
            "cluster { name: c, @route }".to_owned(),
            format!("cluster {{ name: c, @route, routes: [{url:?}] }}"),
        ),
        _ => (
            format!("gateway {{ name: far, @gateway, advertise: \"{address}\" }}"),
            format!(
                "gateway {{ name: near, @gateway, gateways: [{{ name: far, url: {url:?} }}] }}"
            ),
        ),
    };
    receiver.run(&of_receiver);
    let sender = Node::start(Trunkline(1), "sender", &format!("{IMPATIENT}{of_sender}"));
    (sender, link, receiver)
}

#[test]
fn a_burst_passes_a_narrow_link() {
    each(&[Port::Leaf, Port::Route, Port::Gateway], |port| {
        let (sender, link, receiver) = start(port);
        let mut subscriber = receiver.subscriber(&["burst"]);
        settle(&sender, &receiver);
        link.set_bytes_per_second(Some(250_000));
        let mut publisher = sender.client();
        thread::scope(|scope| {
            scope.spawn(move || {
                let body = vec![b'x'; MESSAGE_BYTES];
                (0..MESSAGES).for_each(|_| publisher.raw.publish("burst", &body));
                publisher.raw.sync().expect("the server answers");
            });
            thread::sleep(NARROW_FOR);
            link.set_bytes_per_second(None);
        });
        assert!(!sender.log().contains("connection closed"));
        for _ in 0..MESSAGES {
            assert_eq!(subscriber.next().body.len(), MESSAGE_BYTES);
        }
    });
}

#[test]
fn a_link_that_takes_nothing_is_closed() {
    let (sender, link, receiver) = start(Port::Leaf);
    let _subscriber = receiver.subscriber(&["burst"]);
    settle(&sender, &receiver);
    link.hold();
    let mut publisher = sender.client();
    let body = vec![b'x'; MESSAGE_BYTES];
    (0..MESSAGES).for_each(|_| publisher.raw.publish("burst", &body));
    sender.await_log("Leafnode connection closed");
}

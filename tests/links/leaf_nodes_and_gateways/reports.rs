//! What a server says on a new link, and what it logs about one that is wrong.

use crate::links::nodes::Brand::{NatsServer, Trunkline};
use crate::links::nodes::{Node, Port, cluster, dialling, each, gateway, settle_all};
use crate::links::peers::leaf_connect;
use crate::support::Certificates;
use crate::support::peer::{Peer, greeted};

#[test]
fn a_new_link_learns_of_each_subject_once_as_from_nats_server() {
    each(&[Trunkline(1), NatsServer], |brand| {
        let hub = Node::hub(brand, "mappings { old: new }");
        let mut peer = Peer(greeted(hub.address(Port::Leaf)));
        let lines = [peer.tell(&leaf_connect("leaf", "")), peer.tell("")].concat();
        for beginning in ["LS+ $LDS.", "LS+ old"] {
            let count = lines.iter().filter(|it| it.starts_with(beginning)).count();
            assert_eq!(count, 1, "{lines:?}");
        }
    });
}

#[test]
fn a_name_is_reported_that_comes_to_a_cluster_after_its_gateway_has_it() {
    let mut east = ["first", "twin"].map(|name| Node::plan(Trunkline(1), name));
    let config = cluster("east", &east) + &gateway("east", &[], "");
    east[0].run(&config);
    let west = Node::start(
        Trunkline(1),
        "twin",
        &gateway("west", &[("east", &east[0])], ""),
    );
    settle_all(&[&east[0], &west]);
    east[1].run(&config);
    for node in &east {
        node.await_log("Remote server has a duplicate name: \"twin\"");
    }
}

#[test]
fn a_certificate_for_another_host_is_rejected_in_the_words_of_nats_server() {
    let certificates = Certificates::create();
    certificates.issue_server("server", "elsewhere.example");
    let tls = certificates.block("timeout: 20");
    let hub = Node::start(
        Trunkline(1),
        "hub",
        &format!("leafnodes {{ @leaf, {tls} }}"),
    );
    let url = format!("tls://localhost:{}", hub.address(Port::Leaf).port());
    each(&[Trunkline(1), NatsServer], |brand| {
        let leaf = Node::start(brand, "leaf", &dialling(&url, &tls));
        leaf.await_log("x509: certificate is valid for elsewhere.example, not localhost");
    });
}

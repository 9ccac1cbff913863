//! A leaf node reaches the JetStream of its hub without naming a domain, or through an import.

use crate::links::nodes::Brand::Trunkline;
use crate::links::nodes::subscribed;
use crate::links::nodes::{
    Node, PAIRS, Port, dialling, each, settle_all, settle_as, settle_clients,
};

const ACCOUNTS: &str = r#"
system_account: SYS
accounts {
  SYS { users: [{ user: sys, password: p }] }
  A {
    users: [{ user: a, password: p }], jetstream: enabled
    exports: [{ service: "$JS.API.CONSUMER.MSG.NEXT.S.C", response_type: stream }]
  }
  B {
    users: [{ user: b, password: p }]
    imports: [{ service: { account: A, subject: "$JS.API.CONSUMER.MSG.NEXT.S.C" } }]
  }
}
"#;
const JETSTREAM: &str = "jetstream { @store, domain: hub }\n";

/// With links for the system account and for `A`.
fn sharing_system_account(hub: &Node, jetstream: &str) -> Node {
    let [sys, a] = ["sys:p@", "a:p@"].map(|login| hub.url(Port::Leaf, login));
    let remotes = format!("{{ url: {sys:?}, account: SYS }}, {{ url: {a:?}, account: A }}");
    let config = format!("{ACCOUNTS}{jetstream}\nleafnodes {{ remotes: [{remotes}] }}");
    let leaf = Node::start(Trunkline(1), "leaf", &config).used_by("a");
    settle_as("sys", &leaf, hub);
    leaf
}

#[test]
fn a_leaf_node_with_the_system_account_and_domain_uses_trunkline_or_nats_server() {
    each(&PAIRS[1..], |[hub, _]| {
        let hub = Node::hub(hub, &format!("{ACCOUNTS}{JETSTREAM}")).used_by("a");
        let leaf = sharing_system_account(&hub, "jetstream { enabled: false, domain: hub }");
        settle_all(&[&hub, &leaf]);
        let mut client = leaf.client();
        assert_eq!(client.must("INFO", "")["domain"], "hub");
        client.add_stream("S", r#""subjects":["s"]"#);
        settle_all(&[&hub, &leaf]);
        assert_eq!(client.store("s", b"")["seq"], 1);
        assert_eq!(hub.client().state("S")["messages"], 1);
        assert!(!hub.log().contains("JetStream is not extended"));
    });
}

#[test]
fn a_leaf_node_with_jetstream_is_warned_that_it_extends_nothing() {
    let hub = Node::hub(Trunkline(1), &format!("{ACCOUNTS}{JETSTREAM}"));
    let jetstream = "jetstream { @store, domain: hub, extension_hint: will_extend }";
    let leaf = sharing_system_account(&hub, jetstream);
    leaf.await_log("JetStream here never extends that of a hub");
    leaf.await_log("JetStream is not extended over a leaf node");
}

#[test]
fn an_account_that_imports_pulls_asks_by_the_domain_as_in_nats_server() {
    each(&PAIRS, |[hub, leaf]| {
        let hub = Node::hub(hub, &format!("{ACCOUNTS}{JETSTREAM}"));
        let mut owner = hub.client_of("a");
        owner.add_stream("S", r#""subjects":["s"]"#);
        owner.add_consumer("S", "C", r#""ack_policy":"explicit""#);
        owner.store("s", b"stored");
        let leaf = Node::start(leaf, "leaf", &dialling(&hub.url(Port::Leaf, "b:p@"), ""));
        let mut client = subscribed(leaf.client(), &["pulled"]);
        assert!(settle_clients(leaf.client(), hub.client_of("b")));
        client.send("$JS.hub.API.CONSUMER.MSG.NEXT.S.C", "pulled", &[], b"1");
        assert_eq!(client.next().payload(), b"stored");
    });
}

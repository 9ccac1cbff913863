//! The server that another cluster has dialled does not know a subscription of its own cluster: it
//! has not loaded the account, or its route lags.

use super::topologies::accounts::{Account, Keys, Rules};
use crate::links::nodes::Brand::{NatsServer, Trunkline};
use crate::links::nodes::{Node, Port, cluster, each, gateway, settle, settle_all, until_last};
use crate::support::cluster::{eventually, require};
use crate::support::narrow_link::NarrowLink;
use std::time::Duration;

#[test]
fn a_gateway_acts_for_accounts_without_a_client_as_in_nats_server() {
    each(&[Trunkline(2), NatsServer], |brand| {
        let keys = Keys::new();
        let rules = Rules {
            has_tokens: true,
            ..Rules::default()
        };
        let mut far = ["dialled", "behind"].map(|name| Node::plan(brand, name));
        let of_far = cluster("far", &far) + &gateway("far", &[], "");
        let await_outbound = |node: &Node, name: &str| {
            eventually("the gateway is up", || {
                let page = node.page("/gatewayz");
                require(
                    page["outbound_gateways"][name]["connection"].is_object(),
                    page,
                )
            });
        };
        far[0].run(&(keys.config(rules, "dialled") + &of_far));
        let config = keys.config(rules, "near") + &gateway("near", &[("far", &far[0])], "");
        let mut near = Node::start(brand, "near", &config);
        await_outbound(&near, "far");
        far[1].run(&(keys.config(rules, "behind") + &of_far));
        await_outbound(&far[1], "near");
        near.login = keys.login(rules, Account::A);
        far[1].login = keys.login(rules, Account::A);
        let mut subscriber = far[1].subscriber(&["news", "last"]);
        settle(&near, &far[1]);
        let mut publisher = near.client();
        (0..20).for_each(|_| publisher.raw.publish("news", b""));
        publisher.raw.publish("last", b"");
        assert_eq!(until_last(&mut subscriber).len(), 20);
    });
}

#[test]
fn replies_pass_a_lagging_route_of_nats_server_and_a_watcher_sees_each_once() {
    each(&[Trunkline(3), NatsServer], |brand| {
        let [mut dialled, mut behind] = ["dialled", "behind"].map(|it| Node::plan(NatsServer, it));
        let route = NarrowLink::to(dialled.address(Port::Route));
        let of_far = gateway("far", &[], "");
        dialled.run(&format!("{of_far}cluster {{ name: far, @route }}"));
        let near = Node::start(brand, "near", &gateway("near", &[("far", &dialled)], ""));
        settle_all(&[&near, &dialled]);
        let routes = format!("routes: [\"nats://{}\"]", route.address);
        behind.run(&format!(
            "{of_far}cluster {{ name: far, @route, {routes} }}"
        ));
        let mut service = near.subscriber(&["help"]);
        let mut watchers = [(); 3].map(|()| near.subscriber(&["*.*.reply"]));
        // With it, the dialled server has some subscription for these replies.
        let _stranger = dialled.subscriber(&["covered.>"]);
        settle_all(&[&near, &dialled, &behind]);
        route.set_delay(Duration::from_millis(30));
        let mut requester = behind.client();
        let inboxes = (0..10).map(|it| format!("{}.{it}.reply", ["new", "covered"][it % 2]));
        for inbox in inboxes {
            let lines = format!("SUB {inbox} {inbox}\r\nPUB help {inbox} 0\r\n\r\n");
            requester.raw.send(lines.as_bytes()).expect("it reads");
            let reply = service.next().reply;
            service.send(&reply, "", &[], b"!");
            assert_eq!(requester.next().subject, inbox);
            for watcher in &mut watchers {
                assert_eq!(watcher.next().subject, inbox);
            }
        }
        assert_eq!(watchers[0].next_within(Duration::from_millis(200)), None);
    });
}

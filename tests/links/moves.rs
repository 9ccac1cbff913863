//! Links move from shard to shard while messages flow in both directions. No message is lost,
//! doubled or out of order, and no link is made anew.

use crate::links::nodes::{Node, PAIRS, certificates, cluster, each, regions, settle_all};
use crate::links::operator::{ACCOUNTS, Operator, leaf_of};
use crate::support::actors::StopAtEnd;
use crate::support::jetstream::ApiClient;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

/// For each end of each link.
const MOVES: usize = 6;
/// So many messages are on their way at once.
const BATCH: usize = 40;
/// Between two messages, so that a move has some before it and some behind it.
const GAP: Duration = Duration::from_micros(200);

#[test]
fn a_leaf_node_moves_with_its_tls_and_s2() {
    let certificates = certificates();
    let stages = certificates.block("timeout: 20") + "\ncompression: s2_fast";
    each(&PAIRS, |[hub, leaf]| {
        let config = format!("leafnodes {{ @leaf, {stages} }}\n{ACCOUNTS}");
        let hub = Node::start(hub, "hub", &config).used_by("app");
        let leaf = leaf_of(&hub, leaf, "leaf", &stages);
        move_under_traffic([&hub, &leaf], 1);
        assert_eq!(hub.page("/leafz")["leafs"][0]["compression"], "s2_fast");
    });
}

#[test]
fn expensive_routes_move() {
    each(&PAIRS, |[first, second]| {
        let first = Node::start(first, "first", &(cluster("c", &[]) + ACCOUNTS)).used_by("app");
        let config = cluster("c", std::slice::from_ref(&first)) + ACCOUNTS;
        let second = Node::start(second, "second", &config).used_by("app");
        // A pool of three, and the system account.
        move_under_traffic([&first, &second], 4);
    });
}

#[test]
fn expensive_inbound_and_outbound_gateways_move() {
    each(&PAIRS, |brands| {
        let nodes = regions(brands, ACCOUNTS).map(|node| node.used_by("app"));
        move_under_traffic(nodes.each_ref(), 2);
    });
}

/// Each of the two servers has `count` links.
fn move_under_traffic(nodes: [&Node; 2], count: usize) {
    let operators = nodes.into_iter().filter_map(Operator::join);
    let mut ends: Vec<_> = operators.map(|it| (it.await_links(count), it)).collect();
    let flows = [[0, 1], [1, 0]].map(|[from, to]| Flow::new(nodes[from], nodes[to]));
    settle_all(&nodes);
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let is_over = &is_over;
        let _stop = StopAtEnd(is_over);
        for flow in flows {
            scope.spawn(move || flow.run(is_over));
        }
        for step in 1..=MOVES {
            for (links, operator) in &mut ends {
                for link in &*links {
                    operator.place(link, (link.shard + step) % operator.shards);
                }
            }
        }
    });
}

/// Numbered messages in one direction, for a plain subscription and for a queue group.
struct Flow {
    subject: String,
    publisher: ApiClient,
    subscriber: ApiClient,
}

impl Flow {
    fn new(from: &Node, to: &Node) -> Flow {
        let subject = format!("to.{}", to.name);
        Flow {
            publisher: from.client(),
            subscriber: to.subscriber(&[&subject, &format!("{subject} q")]),
            subject,
        }
    }

    fn run(mut self, is_over: &AtomicBool) {
        for first in (0..).step_by(BATCH) {
            self.pass_batch(first);
            if is_over.load(Ordering::Relaxed) {
                break;
            }
        }
        // The empty message shows that no copy has stayed behind.
        self.publisher.raw.publish(&self.subject, b"");
        for _ in 0..2 {
            assert!(self.subscriber.next().body.is_empty(), "a late copy");
        }
    }

    fn pass_batch(&mut self, first: usize) {
        let numbers: Vec<usize> = (first..first + BATCH).collect();
        for number in &numbers {
            self.publisher.raw.publish(&self.subject, &body_of(*number));
            thread::sleep(GAP);
        }
        let mut plain = Vec::new();
        let mut of_group = Vec::new();
        for _ in 0..2 * BATCH {
            let message = self.subscriber.next();
            let text = String::from_utf8_lossy(&message.body);
            let word = text.split(' ').next().unwrap_or_default();
            let number: usize = word.parse().expect("a number");
            assert!(message.body == body_of(number), "{number} is damaged");
            if message.sid == self.subject {
                plain.push(number)
            } else {
                of_group.push(number)
            }
        }
        assert_eq!(plain, numbers, "{}", self.subject);
        of_group.sort_unstable();
        assert_eq!(of_group, numbers, "the group of {}", self.subject);
    }
}

/// Some are larger than a record of TLS.
fn body_of(number: usize) -> Vec<u8> {
    let times = if number.is_multiple_of(50) { 8_000 } else { 1 };
    format!("{number} ").repeat(times).into_bytes()
}

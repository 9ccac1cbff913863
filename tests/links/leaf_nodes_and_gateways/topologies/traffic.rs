//! The clients of a system: each publishes and requests, and all count what arrives.
//!
//! A queue group counts as one recipient, since the brands pick different members.

use super::accounts::Account;
use super::plan::{Place, Plan};
use super::system::System;
use crate::support::RawClient;
use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::Duration;

/// Copies of each message in a round. They show where chance decides in nats-server.
const COPIES: usize = 3;
/// A round is over when nothing has arrived in so many looks in a row.
const QUIET_LOOKS: usize = 3;
const LOOK_EVERY: Duration = Duration::from_millis(40);

#[derive(Debug)]
pub(super) struct Clients {
    /// In the order of the places.
    all: Vec<RawClient>,
    round: usize,
}

/// For each message and recipient, how often each copy has arrived.
#[derive(Debug, Default)]
pub(super) struct Tally(BTreeMap<String, [usize; COPIES]>);

#[derive(Debug)]
struct Delivery {
    subject: String,
    sid: String,
    reply: Option<String>,
    body: String,
}

impl Clients {
    pub(super) fn join(plan: &Plan, system: &System) -> Clients {
        let join = |place: &Place| {
            let login = system
                .keys
                .login(plan.sites[place.site].rules, place.account);
            let server = system.sites[place.site][place.server].server();
            let mut client = server.join(&format!("{{\"verbose\":false{login}}}"));
            let mut lines = format!("SUB inbox.{place}.* inbox\r\n");
            for subscription in &place.subscriptions {
                lines += &format!("SUB {subscription} {}\r\n", subscription.replace(' ', "/"));
            }
            client.send(lines.as_bytes()).expect("the server reads");
            client.sync().expect("the server answers");
            client
        };
        Clients {
            all: plan.places.iter().map(join).collect(),
            round: 0,
        }
    }

    pub(super) fn round(&mut self, plan: &Plan) -> Tally {
        self.round += 1;
        let sent = self.send_all(plan);
        let mut tally = Tally::default();
        let mut quiet = 0;
        while quiet < QUIET_LOOKS {
            thread::sleep(LOOK_EVERY);
            quiet += 1;
            for (client, place) in self.all.iter_mut().zip(&plan.places) {
                for delivery in deliveries(client) {
                    quiet = 0;
                    let (id, recipient) = identify(&delivery, place);
                    if let Some((what, copy)) = sent.get(id) {
                        let key = format!("{what} to {recipient}");
                        tally.0.entry(key).or_default()[*copy] += 1;
                    }
                    if let Some(reply) = &delivery.reply {
                        client.publish(reply, b"answer");
                    }
                }
            }
        }
        tally
    }

    /// Returns what has been sent and which copy it is, by id.
    fn send_all(&mut self, plan: &Plan) -> BTreeMap<String, (String, usize)> {
        let mut sent = BTreeMap::new();
        for (client, place) in self.all.iter_mut().zip(&plan.places) {
            for (subject, is_request) in subjects_of(place, plan) {
                for copy in 0..COPIES {
                    let id = format!("{}-{}", self.round, sent.len());
                    let reply = format!("{subject} inbox.{place}.{id}");
                    let body = if subject.starts_with("$JS.") { "" } else { &id };
                    client.publish(if is_request { &reply } else { &subject }, body.as_bytes());
                    sent.insert(id, (format!("{subject} from {place}"), copy));
                }
            }
        }
        sent
    }
}

/// Each with whether it is that of a request.
fn subjects_of(place: &Place, plan: &Plan) -> Vec<(String, bool)> {
    let mut all = vec![
        ("all.publish".to_owned(), false),
        ("all.request".to_owned(), true),
        ("work.request".to_owned(), true),
        ("svc.plain".to_owned(), true),
        ("svc.queue".to_owned(), true),
    ];
    if place.account == Account::A {
        all.push(("news.publish".to_owned(), false));
        let domains = (0..plan.sites.len()).filter(|site| plan.sites[*site].rules.has_domain);
        all.extend(domains.map(|site| (format!("$JS.s{site}.API.STREAM.NAMES"), true)));
    }
    all
}

/// The id of the message that has caused a delivery, and as whose it counts.
fn identify<'a>(delivery: &'a Delivery, place: &Place) -> (&'a str, String) {
    let Delivery {
        subject, sid, body, ..
    } = delivery;
    if sid == "inbox" {
        let kind = if body.contains("\"error\"") {
            "errors"
        } else {
            "answers"
        };
        return (
            subject.rsplit('.').next().unwrap_or_default(),
            kind.to_owned(),
        );
    }
    if sid.contains('/') {
        (
            body.as_str(),
            format!("the group {sid} of {:?}", place.account),
        )
    } else {
        (body.as_str(), format!("{subject} of {place}"))
    }
}

/// What has come for a client so far. Each body is one line.
fn deliveries(client: &mut RawClient) -> Vec<Delivery> {
    client.send(b"PING\r\n").expect("the server reads");
    let mut next_line = || {
        let line = client.line().expect("the server answers");
        String::from_utf8_lossy(&line).trim_end().to_owned()
    };
    let mut all = Vec::new();
    loop {
        let line = next_line();
        let words: Vec<&str> = line.split(' ').collect();
        match words[..] {
            ["PONG"] => return all,
            ["INFO", ..] => {}
            ["MSG", subject, sid, ref rest @ .., _] => all.push(Delivery {
                subject: subject.to_owned(),
                sid: sid.to_owned(),
                reply: rest.first().map(|reply| (*reply).to_owned()),
                body: next_line(),
            }),
            _ => panic!("unexpected: {line}"),
        }
    }
}

impl Tally {
    /// Where a count is outside of those that nats-server has for the copies of the message.
    pub(super) fn differences_from(&self, expected: &Tally) -> Vec<String> {
        let keys: BTreeSet<&String> = self.0.keys().chain(expected.0.keys()).collect();
        let differs = |key: &String| {
            let [ours, theirs] =
                [self, expected].map(|it| it.0.get(key).copied().unwrap_or_default());
            let is_within = |count: &usize| {
                theirs.iter().any(|it| it <= count) && theirs.iter().any(|it| it >= count)
            };
            // Each server that applies an import lets one answer through. If several do, the count
            // depends on which of them has passed the request to which responder.
            let is_open = key.starts_with("svc.")
                && key.ends_with("B to answers")
                && ours.iter().chain(&theirs).all(|count| *count > 1);
            let text = format!("  {key}: {ours:?}, and in nats-server {theirs:?}");
            (!is_open && !ours.iter().all(is_within)).then_some(text)
        };
        keys.into_iter().filter_map(differs).collect()
    }
}

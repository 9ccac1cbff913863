//! A minimal broker that passes the core NATS scenarios: `simplest_broker PORT [MICROSECONDS]`. It
//! measures the bare cost of wakeups, TCP and copying, as a baseline for real servers.
//! `servers.toml` lists it as `simplest-broker`, and without the delay as `simplest-broker-eager`.
//!
//! Each message's subject is looked up in a hash table. Queue groups are served round-robin. After
//! a round with one-way messages, the broker sleeps for the given time so that more can accumulate,
//! as Trunkline does. It does not sleep after a round with only requests and replies.
//!
//! Subscriptions are never removed. Wildcards are matched once, on the first message to a subject
//! that has no literal subscription.

mod simplest;

use simplest::{Publish, Service, matches};
use std::collections::{BTreeSet, HashMap};
use std::error::Error;
use std::time::Duration;

const INBOX: &[u8] = b"_INBOX.";

#[derive(Default)]
struct Broker {
    /// The recipients of each subject or pattern, by its [`key`].
    subscriptions: HashMap<Vec<u8>, Vec<Group>, foldhash::fast::FixedState>,
    wildcards: BTreeSet<Vec<u8>>,
    batch_delay: Duration,
    /// Whether this round had a message without headers that is neither a request nor a reply.
    saw_one_way: bool,
}

/// A queue group. A plain subscription is an unnamed group with one member.
#[derive(Clone)]
struct Group {
    name: Vec<u8>,
    /// The connection of each member, and its subscription id with a space before it.
    members: Vec<(usize, Vec<u8>)>,
    next_member: usize,
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let port: u16 = arguments.next().ok_or("which port?")?.parse()?;
    let batch_delay = arguments.next().map_or(Ok(0), |text| text.parse())?;
    let batch_delay = Duration::from_micros(batch_delay);
    rustix::thread::set_current_timer_slack(Some(std::num::NonZeroU64::MIN))?;
    simplest::serve(
        port,
        Broker {
            batch_delay,
            ..Broker::default()
        },
    )
}

impl Service for Broker {
    fn subscribe(&mut self, connection: usize, args: &[u8]) {
        let args: Vec<&[u8]> = args.split(|byte| *byte == b' ').collect();
        let [pattern, ref name @ .., id] = args[..] else {
            return;
        };
        let groups = self.subscriptions.entry(key(pattern).to_vec()).or_default();
        let name = name.concat();
        let member = (connection, [b" ", id].concat());
        match groups
            .iter_mut()
            .find(|group| !name.is_empty() && group.name == name)
        {
            Some(group) => group.members.push(member),
            None => groups.push(Group {
                name,
                members: vec![member],
                next_member: 0,
            }),
        }
        if pattern.contains(&b'*') || pattern.contains(&b'>') {
            self.wildcards.insert(pattern.to_vec());
        }
    }

    fn publish(&mut self, _connection: usize, message: &Publish<'_>, outgoing: &mut [Vec<u8>]) {
        self.saw_one_way |= message.options.is_empty() && !message.subject.starts_with(INBOX);
        self.forward(message, outgoing);
    }

    fn after_writing(&mut self, may_sleep: bool) {
        if std::mem::take(&mut self.saw_one_way) && may_sleep && !self.batch_delay.is_zero() {
            std::thread::sleep(self.batch_delay);
        }
    }
}

impl Broker {
    /// Delivers a message. The `MSG` consists of the subject, the subscription id, and a verbatim
    /// copy of the rest of the `PUB`.
    fn forward(&mut self, message: &Publish<'_>, outgoing: &mut [Vec<u8>]) {
        let Publish {
            has_header,
            subject,
            rest,
            ..
        } = *message;
        let Some(groups) = self.subscriptions.get_mut(key(subject)) else {
            // The first message to this subject: cache the matching wildcard subscriptions, then
            // retry.
            let patterns = self
                .wildcards
                .iter()
                .filter(|pattern| matches(pattern, subject));
            let groups = patterns.flat_map(|pattern| self.subscriptions[key(pattern)].clone());
            let groups = groups.collect();
            self.subscriptions.insert(key(subject).to_vec(), groups);
            return self.forward(message, outgoing);
        };
        for group in groups {
            let (connection, id) = &group.members[group.next_member];
            group.next_member += 1;
            if group.next_member == group.members.len() {
                group.next_member = 0;
            }
            let out = &mut outgoing[*connection];
            if has_header {
                out.push(b'H');
            }
            out.extend_from_slice(b"MSG ");
            out.extend_from_slice(subject);
            out.extend_from_slice(id);
            out.extend_from_slice(rest);
        }
    }
}

/// Returns the lookup key. An inbox loses its last token, so all of a client's reply subjects share
/// one key.
fn key(subject: &[u8]) -> &[u8] {
    if subject.starts_with(INBOX) {
        &subject[..memchr::memrchr(b'.', subject).unwrap_or(0)]
    } else {
        subject
    }
}

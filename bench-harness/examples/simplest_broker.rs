//! The simplest broker that passes the scenarios without streams. It shows what waking up, TCP and
//! copying cost by themselves, so that the figures of a real server can be compared with them:
//! `simplest_broker PORT [MICROSECONDS]`. `servers.toml` has it as `simplest-broker`, and without
//! the time as `simplest-broker-eager`.
//!
//! It looks up the subject of each message in a hash table. The members of a queue group take
//! turns. After a round with one-way messages, it gathers more for the given time, as Trunkline
//! does. It does not after a round with only requests and replies.
//!
//! Subscriptions never end. Wildcards are matched once, at the first message of a subject without a
//! subscription of its own.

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
    gathering: Duration,
    /// This round had a message without headers that is neither a request nor a reply.
    has_stream: bool,
}

/// A queue group. Another subscription is a group with one member and no name.
#[derive(Clone)]
struct Group {
    name: Vec<u8>,
    /// The connection of each member, and its subscription id with a space before it.
    members: Vec<(usize, Vec<u8>)>,
    turn: usize,
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let port: u16 = arguments.next().ok_or("which port?")?.parse()?;
    let gathering = arguments.next().map_or(Ok(0), |text| text.parse())?;
    let gathering = Duration::from_micros(gathering);
    rustix::thread::set_current_timer_slack(Some(std::num::NonZeroU64::MIN))?;
    simplest::serve(
        port,
        Broker {
            gathering,
            ..Broker::default()
        },
    )
}

impl Service for Broker {
    fn subscribe(&mut self, number: usize, words: &[u8]) {
        let words: Vec<&[u8]> = words.split(|byte| *byte == b' ').collect();
        let [pattern, ref name @ .., id] = words[..] else {
            return;
        };
        let groups = self.subscriptions.entry(key(pattern).to_vec()).or_default();
        let name = name.concat();
        let member = (number, [b" ", id].concat());
        match groups
            .iter_mut()
            .find(|group| !name.is_empty() && group.name == name)
        {
            Some(group) => group.members.push(member),
            None => groups.push(Group {
                name,
                members: vec![member],
                turn: 0,
            }),
        }
        if pattern.contains(&b'*') || pattern.contains(&b'>') {
            self.wildcards.insert(pattern.to_vec());
        }
    }

    fn publish(&mut self, _connection: usize, message: &Publish<'_>, outgoing: &mut [Vec<u8>]) {
        self.has_stream |= message.options.is_empty() && !message.subject.starts_with(INBOX);
        self.forward(message, outgoing);
    }

    fn after_writing(&mut self, may_pause: bool) {
        if std::mem::take(&mut self.has_stream) && may_pause && !self.gathering.is_zero() {
            std::thread::sleep(self.gathering);
        }
    }
}

impl Broker {
    /// After its subscription id, a delivery has the bytes that follow the subject of the publish.
    fn forward(&mut self, message: &Publish<'_>, outgoing: &mut [Vec<u8>]) {
        let Publish {
            has_header,
            subject,
            rest,
            ..
        } = *message;
        let Some(groups) = self.subscriptions.get_mut(key(subject)) else {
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
            let (number, id) = &group.members[group.turn];
            group.turn += 1;
            if group.turn == group.members.len() {
                group.turn = 0;
            }
            let out = &mut outgoing[*number];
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

/// All reply subjects of a client have one key, which lacks their last token.
fn key(subject: &[u8]) -> &[u8] {
    if subject.starts_with(INBOX) {
        &subject[..memchr::memrchr(b'.', subject).unwrap_or(0)]
    } else {
        subject
    }
}

//! What clients know of all streams: what they have sent, seen and been told. Whatever the servers
//! do, it must fit. The model never looks into a server.
//!
//! | file | what |
//! |---|---|
//! | `stream`, `consumer` | the record of one stream, and of each of its consumers |
//! | `removals` | whether a message may be gone, and whether it must be |
//! | `gets` | the answers to requests for single messages |
//! | `picture` | what a stream shows at rest, compared with its record |
//! | `shown`, `accounting` | the servers' own ledgers, compared with the records |

mod accounting;
pub(super) mod consumer;
pub(super) mod gets;
pub(super) mod picture;
pub(super) mod removals;
pub(super) mod shown;
pub(super) mod stream;

use super::clients::Heard;
use super::rules::{Checked, Rule};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;
use stream::{Message, Record};
use trunkline::base::clock::MonoTime;

#[derive(Debug)]
pub(super) struct Model {
    pub(super) streams: BTreeMap<String, Record>,
    pub(super) context: Context,
}

/// The present moment of a run, and what its faults excuse.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Context {
    pub(super) now: MonoTime,
    /// Orders all that clients say and hear.
    pub(super) tick: u64,
    /// The time from one end of a single server to the next. A cluster has only one.
    pub(super) life: Life,
    pub(super) is_single: bool,
    /// No leader is deposed, so the messages of one connection keep their order.
    pub(super) keeps_order: bool,
    pub(super) disks_fail: bool,
    /// A majority may be unable to vouch for a stream, which then skips sequences.
    pub(super) may_skip: bool,
    /// No server's clock has been further from the true time.
    pub(super) clock_error: Duration,
    /// A single server's disk has lost or changed what it had. From now on only contents count.
    pub(super) is_damaged: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Life {
    pub(super) number: u32,
    pub(super) began: MonoTime,
}

/// The stream that a message was published to, and its number there. Each payload begins with it,
/// so a copy in any other stream is recognised.
pub(super) type Id = (String, usize);

pub(super) fn id_of(payload: &[u8]) -> Option<Id> {
    let head = str::from_utf8(payload.split(|byte| *byte == b':').next()?).ok()?;
    let (stream, number) = head.split_once('#')?;
    Some((stream.to_owned(), number.parse().ok()?))
}

impl Model {
    pub(super) fn add_stream(&mut self, config: &Value) -> &mut Record {
        let record = Record::new(config, self.context);
        let name = record.name.clone();
        let other = self.streams.insert(name.clone(), record);
        assert!(other.is_none(), "two workloads have a stream {name}");
        self.stream(&name)
    }

    pub(super) fn stream(&mut self, name: &str) -> &mut Record {
        self.context.tick += 1;
        let record = self.streams.get_mut(name);
        let record = record.unwrap_or_else(|| panic!("no workload has the stream {name}"));
        record.context = self.context;
        record
    }

    /// A client has read a message of a stream. Returns its number there.
    pub(super) fn read(&mut self, stream: &str, sequence: u64, message: &Heard) -> Checked<usize> {
        let subject = &message.subject;
        let payload = &message.payload;
        if payload.is_empty() && !message.header("Nats-Marker-Reason").is_empty() {
            return self.stream(stream).see_marker(sequence, subject);
        }

        // A mirror or a source keeps the subject and the id, and a dead letter does not.
        let is_faithful = self.streams.get(stream).is_some_and(Record::has_origins);
        let sent = id_of(payload).filter(|(origin, number)| {
            let sent = self
                .streams
                .get(origin)
                .and_then(|it| it.messages.get(*number));
            sent.is_some_and(|sent: &Message| {
                let id = format!("{origin}{number}");
                let has_id = !sent.has_id || message.header("Nats-Msg-Id").ends_with(&id);
                let is_alike = sent.subject == *subject && has_id;
                sent.payload == *payload && (is_alike || origin != stream && !is_faithful)
            })
        });
        let may_repeat = sent
            .as_ref()
            .is_some_and(|(origin, number)| self.streams[origin].may_store_twice(*number));
        let record = self.stream(stream);
        let number = match sent {
            Some((origin, number)) if origin == stream => number,
            Some(id) if record.is_fed => record.number_of_copy(id, message, may_repeat),
            _ => {
                return Rule::Integrity.broken(format!(
                    "no client has sent what {stream} has at {sequence}: {subject} {:.99}",
                    payload.escape_ascii().to_string()
                ));
            }
        };
        record.see(sequence, number, false).map(|()| number)
    }

    /// The single server has ended. `was_at_rest`: no delivery was on its way.
    pub(super) fn server_ended(&mut self, was_at_rest: bool) {
        self.context.tick += 1;
        self.context.life = Life {
            number: self.context.life.number + 1,
            began: self.context.now,
        };
        for record in self.streams.values_mut() {
            record.context = self.context;
            record.server_ended(was_at_rest);
        }
    }
}

//! How the stream and the consumer of a run are configured, and the deliberate mistakes.

use crate::chance::{chance, pick};
use serde_json::{Value, json};
use std::time::Duration;
use trunkline::base::rng::Rng;

/// The subjects of its messages are `o.<key>.<event>`. Those with two tokens have no key.
pub(crate) const STREAM: &str = "O";
/// The stream of the dead letters.
pub(crate) const LETTERS: &str = "X";

#[derive(Clone, Copy, Debug)]
pub(crate) struct Setup {
    pub(crate) mutant: Mutant,
    pub(crate) has_dead_letters: bool,
    pub(crate) payload_max: u32,
    pub(super) is_push: bool,
    /// 0: none.
    pub(super) max_deliver: u64,
    /// Beside the stuck one.
    pub(super) keys: u32,
    /// Clients delete and purge messages.
    pub(super) removes: bool,
    /// The stream keeps one message of each subject.
    pub(super) replaces: bool,
    is_file: bool,
    pub(super) replicas: usize,
    retention: &'static str,
    ack_wait: Duration,
    max_ack_pending: u32,
}

/// Each is made on the wire or on the disk, and looks to the workers like a mistake of the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mutant {
    None,
    /// The consumer does not get the setting.
    NoOrder,
    /// The key is the whole subject.
    KeyIsSubject,
    /// All messages have one key, so a stuck message holds up all others.
    OneKey,
    /// A nak reaches the server as a term.
    NakFrees,
    /// A filter leaves out some messages of each key.
    Skips,
    /// Now and then the consumer goes back to its ack floor, as a new leader with an old state
    /// would.
    GoesBack,
    /// No sync does anything, so deliveries leave before they are durable.
    LyingDisk,
}

impl Setup {
    pub(crate) fn new(
        mutant: Mutant,
        is_file: bool,
        replicas: usize,
        ack_wait: Duration,
        rng: &mut Rng,
    ) -> Setup {
        // Removals and `max_deliver` would excuse much of what a mutant does.
        let is_true = mutant == Mutant::None;
        let retention = *pick(rng, &["limits", "limits", "interest", "workqueue"]);
        Setup {
            mutant,
            has_dead_letters: is_true && chance(rng, 25),
            payload_max: 200,
            is_push: chance(rng, 30),
            max_deliver: if is_true && chance(rng, 30) { 3 } else { 0 },
            keys: *pick(rng, &[1, 3, 12]),
            removes: is_true && chance(rng, 35),
            replaces: is_true && chance(rng, 25),
            is_file,
            replicas,
            retention: if is_true { retention } else { "limits" },
            ack_wait,
            // The stuck key takes one.
            max_ack_pending: *pick(rng, &[2, 5, 100]),
        }
    }

    /// The configuration of [`STREAM`].
    pub(crate) fn stream(&self, replicas: usize) -> Value {
        json!({
            "name": STREAM, "subjects": ["o.>"], "num_replicas": replicas,
            "storage": if self.is_file { "file" } else { "memory" }, "retention": self.retention,
            "max_msgs_per_subject": if self.replaces { 1 } else { -1 },
        })
    }

    /// The configuration of [`LETTERS`].
    pub(super) fn letters(&self) -> Value {
        json!({"name": LETTERS, "subjects": ["x"], "num_replicas": self.replicas.min(3)})
    }

    /// The request that creates the consumer `W`.
    pub(super) fn consumer(&self) -> Value {
        let mut config = json!({
            "durable_name": "W", "ack_policy": "explicit", "max_ack_pending": self.max_ack_pending,
            "ack_wait": u64::try_from(self.ack_wait.as_nanos()).expect("some seconds"),
            "max_deliver": self.max_deliver, "metadata": {},
        });
        let pattern = match self.mutant {
            Mutant::NoOrder => None,
            Mutant::KeyIsSubject => Some("subject"),
            Mutant::OneKey => Some("*.>"),
            _ => Some("o.*.>"),
        };
        if let Some(pattern) = pattern {
            config["metadata"]["trunkline.order_by"] = pattern.into();
        }
        if self.has_dead_letters {
            config["metadata"]["trunkline.dead_letter_subject"] = "x".into();
        }
        if self.is_push {
            config["deliver_subject"] = "pushed".into();
            config["deliver_group"] = "workers".into();
        }
        if self.mutant == Mutant::Skips {
            config["filter_subjects"] = json!(["o.*.a", "o.*"]);
        }
        json!({"stream_name": STREAM, "config": config})
    }
}

//! What kind of run a seed is: how the stream and its consumers are configured, and what goes
//! wrong.

use super::mutant::Mutant;
use crate::chance::{chance, pick, range};
use std::time::Duration;
use trunkline::base::rng::Rng;

#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) is_file: bool,
    /// The server has `durability: written`. It keeps all rules, so it never loses its page cache.
    pub(super) is_written: bool,
    pub(super) retention: Retention,
    pub(super) max_messages: Option<u64>,
    pub(super) max_bytes: Option<u64>,
    pub(super) max_per_subject: Option<u64>,
    /// A full stream refuses messages, and removes none.
    pub(super) discards_new: bool,
    /// The largest payload.
    pub(super) payload_max: u32,
    pub(super) clients: u32,
    pub(super) rounds: u32,
    pub(super) operations: u32,
    /// How often publishers want no answer, in percent.
    pub(super) silent: u32,
    /// How often clients purge, delete, and change consumers, in percent of their operations.
    pub(super) changes: u32,
    /// In how many thousand steps the server ends once. 0: only at the end of rounds.
    pub(super) crashes: u32,
    /// One file order in so many fails. 0: none.
    pub(super) failures: u32,
    /// One sync in so many is a lie. 0: none.
    pub(super) lies: u32,
    /// Bits that change on the disk at the end.
    pub(super) flips: u32,
    /// How often a connection begins to move, in percent of the steps.
    pub(super) moves: u32,
    /// How often a disk works, in percent of the steps.
    pub(super) disk_speed: u32,
    /// Whether the clients' watches and the server's jump.
    pub(super) has_clock_steps: bool,
    /// The server's `max_cache`. Most are so small that a run often reads.
    pub(super) cache_bytes_max: u64,
    /// Other streams with messages.
    pub(super) neighbours: u32,
    /// How often clients ask for single messages, in percent of their operations.
    pub(super) gets: u32,
    /// The stream gets a maximum age at the end.
    pub(super) expires: bool,
    /// Now and then reads wait for some milliseconds, or all orders do.
    pub(super) has_stalls: bool,
    /// How many index files and checkpoints are spoiled at a time, in percent.
    pub(super) spoils: u32,
    /// Clients flood another stream while its disk stands still.
    pub(super) floods: bool,
    /// All consumers wait briefly for acks, and deliver a message a few times only.
    pub(super) is_impatient: bool,
    /// Clients often send acks and pulls to a consumer that has never existed.
    pub(super) asks_nobody: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retention {
    Limits,
    Interest,
    WorkQueue,
}

/// How a consumer is configured.
#[derive(Clone, Debug)]
pub(super) struct ConsumerPlan {
    /// The number of its subject. `None`: all.
    pub(super) filter: Option<u32>,
    pub(super) is_push: bool,
    pub(super) policy: Policy,
    pub(super) ack_wait: Duration,
    /// 0: none.
    pub(super) max_deliver: u64,
    pub(super) max_ack_pending: u32,
    pub(super) has_flow_control: bool,
}

/// Which acks a consumer expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Policy {
    None,
    All,
    Explicit,
}

/// Messages have one of so many subjects.
pub(super) const SUBJECTS: u32 = 4;

impl Plan {
    pub(super) fn new(rng: &mut Rng, mutant: Mutant) -> Plan {
        let is_file = chance(rng, 90) || mutant != Mutant::None;
        let retentions = [
            Retention::Limits,
            Retention::Limits,
            Retention::Interest,
            Retention::WorkQueue,
        ];
        let mut some = |percent, from, to| {
            let number = u64::from(range(rng, from, to));
            chance(rng, percent).then_some(number)
        };
        let plan = Plan {
            is_file,
            is_written: false,
            max_messages: some(20, 1, 60),
            max_bytes: some(15, 300, 20_000),
            max_per_subject: some(20, 1, 12),
            retention: *pick(rng, &retentions),
            discards_new: chance(rng, 20),
            payload_max: *pick(rng, &[20, 200, 3_000]),
            clients: range(rng, 1, 6),
            rounds: range(rng, 1, 4),
            operations: range(rng, 10, 120),
            silent: *pick(rng, &[0, 0, 20]),
            changes: *pick(rng, &[0, 5, 15]),
            crashes: *pick(rng, &[0, 0, 1, 3]),
            failures: *pick(rng, &[0, 0, 0, 100, 8]),
            lies: if chance(rng, 3) { range(rng, 1, 10) } else { 0 },
            flips: if chance(rng, 10) { range(rng, 1, 3) } else { 0 },
            moves: *pick(rng, &[0, 0, 2]),
            disk_speed: *pick(rng, &[2, 10, 30]),
            has_clock_steps: chance(rng, 20),
            cache_bytes_max: *pick(rng, &[0, 2_000, 20_000, 1 << 30]),
            neighbours: *pick(rng, &[0, 0, 1, 3]),
            gets: *pick(rng, &[0, 5, 20]),
            expires: chance(rng, 25),
            has_stalls: chance(rng, 30),
            spoils: *pick(rng, &[0, 0, 20, 70]),
            floods: chance(rng, 8),
            is_impatient: chance(rng, 5),
            asks_nobody: false,
        };
        let plan = Plan {
            // A memory stream does not outlive the server.
            crashes: if is_file { plan.crashes } else { 0 },
            flips: if is_file { plan.flips } else { 0 },
            expires: plan.expires && !plan.has_clock_steps,
            floods: plan.floods && plan.clients > 1 && plan.lies == 0,
            ..plan
        };
        mutant.plan(plan)
    }

    /// A consumer that the stream may have.
    pub(super) fn consumer(&self, rng: &mut Rng) -> ConsumerPlan {
        let is_queue = self.retention == Retention::WorkQueue;
        let subject = rng.below(SUBJECTS);
        let is_push = chance(rng, 30);
        let policy = match is_queue || !is_push {
            true => Policy::Explicit,
            false => *pick(rng, &[Policy::None, Policy::All, Policy::Explicit]),
        };
        let (waits, limits): (&[u64], &[u64]) = match self.is_impatient {
            true => (&[5], &[2, 3]),
            false => (&[30_000, 30_000, 5, 40], &[0, 0, 0, 3]),
        };
        ConsumerPlan {
            filter: (is_queue || chance(rng, 40)).then_some(subject),
            is_push,
            policy,
            ack_wait: Duration::from_millis(*pick(rng, waits)),
            max_deliver: if policy == Policy::None {
                0
            } else {
                *pick(rng, limits)
            },
            max_ack_pending: *pick(rng, &[0, 1, 5, 100]),
            has_flow_control: is_push && chance(rng, 40),
        }
    }

    /// The body of the request that creates the stream. The description has a number.
    pub(super) fn stream(&self, description: u32) -> String {
        self.stream_with_age(description, Duration::ZERO)
    }

    /// The same with a maximum age, unless that is zero.
    pub(super) fn stream_with_age(&self, description: u32, age: Duration) -> String {
        let day = Duration::from_secs(24 * 3600);
        let window = if age.is_zero() { day } else { age }.as_nanos();
        let age = age.as_nanos();
        let storage = if self.is_file { "file" } else { "memory" };
        let retention = match self.retention {
            Retention::Limits => "limits",
            Retention::Interest => "interest",
            Retention::WorkQueue => "workqueue",
        };
        let discard = if self.discards_new { "new" } else { "old" };
        let limit =
            |limit: Option<u64>| limit.map_or(-1, |limit| i64::try_from(limit).expect("small"));
        let (messages, bytes) = (limit(self.max_messages), limit(self.max_bytes));
        let per_subject = limit(self.max_per_subject);
        format!(
            r#"{{"name":"S","subjects":["s.*"],"storage":"{storage}","retention":"{retention}",
            "max_msgs":{messages},"max_bytes":{bytes},"max_msgs_per_subject":{per_subject},
            "discard":"{discard}","max_age":{age},"duplicate_window":{window},"allow_direct":true,
            "allow_rollup_hdrs":true,"allow_atomic":true,"description":"{description}"}}"#
        )
    }
}

impl ConsumerPlan {
    /// The body of the request that creates it.
    pub(super) fn request(&self, name: &str) -> String {
        let policy = match self.policy {
            Policy::None => "none",
            Policy::All => "all",
            Policy::Explicit => "explicit",
        };
        let mut more = String::new();
        if let Some(subject) = self.filter {
            more += &format!(r#","filter_subject":"s.{subject}""#);
        }
        if self.policy != Policy::None {
            let wait = self.ack_wait.as_nanos();
            more += &format!(
                r#","ack_wait":{wait},"max_ack_pending":{}"#,
                self.max_ack_pending
            );
        }
        if self.max_deliver > 0 {
            more += &format!(r#","max_deliver":{}"#, self.max_deliver);
        }
        if self.is_push {
            more += &format!(r#","deliver_subject":"push.{name}""#);
        }
        if self.has_flow_control {
            more += r#","flow_control":true,"idle_heartbeat":1000000000"#;
        }
        format!(
            r#"{{"stream_name":"S","config":{{"durable_name":"{name}","ack_policy":"{policy}"{more}}}}}"#
        )
    }
}

//! What devices know: their messages, connections and sessions. They never look into the server.
//!
//! A device *says* a packet when it writes it to its socket. The server may act on it from then on,
//! and must have done so when the device has heard the answer.

use super::plan::DevicePlan;
use super::wire::Publish;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use trunkline::base::clock::MonoTime;

/// Counts what all devices say and hear.
pub(super) type Tick = u64;

#[derive(Debug, Default)]
pub(super) struct Message {
    pub(super) device: usize,
    /// The first one that it was said on.
    pub(super) connection: usize,
    pub(super) topic: String,
    pub(super) qos: u8,
    pub(super) is_retained: bool,
    /// It is retained and empty.
    pub(super) is_deletion: bool,
    pub(super) is_forbidden: bool,
    pub(super) is_will: bool,
    /// It was said after the `CONNACK` of a later connection.
    pub(super) is_late: bool,
    pub(super) is_repeated: bool,
    pub(super) said_at: Tick,
    /// For QoS 0: when the server came to rest, with the connection still open.
    pub(super) acked_at: Option<Tick>,
    /// The last connection that has got it from a shared subscription.
    pub(super) member: Option<usize>,
}

#[derive(Debug, Default)]
pub(super) struct Connection {
    pub(super) device: usize,
    /// `None` when the server has closed it.
    pub(super) plug: Option<Plug>,
    pub(super) input: Vec<u8>,
    /// The way from the server to the device, if that is narrow.
    pub(super) narrow: Option<crate::narrow::Narrow>,
    pub(super) is_restricted: bool,
    pub(super) is_clean_start: bool,
    pub(super) accepted_at: Option<Tick>,
    /// When its device ceased to use it.
    pub(super) ended_at: Option<MonoTime>,
    /// Its device has given it up without closing it.
    pub(super) is_abandoned: bool,
    pub(super) has_said_goodbye: bool,
    /// The next connection may have come before the server knew of its end.
    pub(super) is_overtaken: bool,
    /// The server has come to rest after its end, or has crashed before that.
    pub(super) is_settled: bool,
    pub(super) has_seen_crash: bool,
    pub(super) will: Option<Will>,
    /// Acknowledgements that are still to be said: first byte, identifier, and message.
    pub(super) owed: VecDeque<(u8, u16, Option<usize>)>,
    /// Deliveries that it has not finished.
    pub(super) in_flight: BTreeMap<u16, Option<usize>>,
    /// For each `SUBSCRIBE` and `UNSUBSCRIBE` without an answer: its filter, and when it was said.
    pub(super) changes: BTreeMap<u16, (&'static str, Tick)>,
    /// The messages that it has got: in any way, and for each [`Lane`].
    pub(super) seen: BTreeSet<usize>,
    pub(super) lanes: BTreeMap<Lane, BTreeSet<usize>>,
    /// Deliveries that a mutant keeps from its ears for a while.
    pub(super) delayed: Vec<Publish>,
}

/// A socket of one start of a server.
#[derive(Clone, Copy, Debug)]
pub(super) struct Plug {
    pub(super) server: usize,
    pub(super) boot: u32,
    pub(super) socket: usize,
}

/// Messages that keep their order: the publisher's connection, the topic, their QoS, and whether
/// they are delivered with a QoS.
pub(super) type Lane = (usize, String, u8, bool);

#[derive(Debug, Default)]
pub(super) struct Will {
    pub(super) delay_seconds: u32,
    /// The device has resumed its session within the delay.
    pub(super) is_cancelled: bool,
    /// The device has asked for a new session, which ends the delay.
    pub(super) is_hastened: bool,
    pub(super) has_come: bool,
}

#[derive(Debug)]
pub(super) struct Device {
    pub(super) plan: DevicePlan,
    pub(super) connection: Option<usize>,
    pub(super) session: Session,
    /// Whether the server has its session. `None` if that is unknown.
    pub(super) has_session: Option<bool>,
    /// It asks for a new session until it has got one.
    pub(super) wants_clean_start: bool,
    /// A connection has ended before its `CONNACK`. Its claim may still displace a later one.
    pub(super) has_stray_claim: bool,
    pub(super) is_restricted: bool,
    pub(super) was_restricted: bool,
    /// For each message that came with QoS 2: in which session, and how often.
    pub(super) copies: BTreeMap<usize, (Tick, usize)>,
}

#[derive(Debug, Default)]
pub(super) struct Session {
    pub(super) began_at: Tick,
    /// Also those that have ended.
    pub(super) subscriptions: Vec<Subscription>,
    pub(super) outgoing: Vec<Outgoing>,
    /// Deliveries of QoS 2 that the server has not released.
    pub(super) received: BTreeMap<u16, Option<usize>>,
    /// The messages that need not come again.
    pub(super) taken: BTreeSet<usize>,
    /// Those that have come with QoS 1, and must come again unless it acknowledges them.
    pub(super) unanswered: BTreeSet<usize>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Outgoing {
    pub(super) id: u16,
    pub(super) number: usize,
    /// `PUBREC` has come.
    pub(super) is_received: bool,
}

#[derive(Debug, Default)]
pub(super) struct Subscription {
    pub(super) filter: &'static str,
    pub(super) qos: u8,
    pub(super) is_no_local: bool,
    pub(super) connection: usize,
    pub(super) said_at: Tick,
    pub(super) acked_at: Option<Tick>,
    /// The device has asked for its end, or for other options.
    pub(super) is_ending: bool,
    pub(super) ended_at: Option<Tick>,
}

impl Device {
    pub(super) fn new(plan: DevicePlan) -> Device {
        Device {
            plan,
            connection: None,
            session: Session::default(),
            has_session: Some(false),
            wants_clean_start: false,
            has_stray_claim: false,
            is_restricted: false,
            was_restricted: false,
            copies: BTreeMap::new(),
        }
    }
}

impl Message {
    pub(super) fn packet(&self, number: usize, id: u16) -> Publish {
        Publish {
            topic: self.topic.clone(),
            qos: self.qos,
            id,
            is_retained: self.is_retained,
            is_duplicate: self.is_repeated,
            number: (!self.is_deletion).then_some(number),
        }
    }
}

impl Subscription {
    /// Whether the server has had it from before this time until now.
    pub(super) fn holds_since(&self, tick: Tick) -> bool {
        !self.is_ending && self.acked_at.is_some_and(|at| at < tick)
    }

    /// Whether the server may have had it at some time after this one.
    pub(super) fn may_hold_after(&self, tick: Tick) -> bool {
        self.ended_at.is_none_or(|at| at > tick)
    }
}

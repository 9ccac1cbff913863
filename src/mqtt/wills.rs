//! Wills (MQTT 5 §3.1.2.5). *Per connection.*
//!
//! A server that is partitioned from the session store publishes wills itself. Such a *local* will
//! is treated as a message from another JetStream: clean sessions receive it only from the router,
//! and persistent ones only from their queues, once the session store is reachable again.
//!
//! If the store is full, a will reaches the connected subscribers, but is not queued. A retained
//! will still replaces its topic's retained message, if there is one. A will of more than 4 KiB
//! only deletes that message, as do all wills after the first 256 KiB of them, until the store has
//! space again. Other JetStreams apply the same change, but retain such a will with QoS 0.
//!
//! Invariant: a will is published exactly once, unless its client sent `DISCONNECT` or reconnected
//! within the delay. So the will of a clean session is in the log too, and a published will leaves
//! a tombstone there. A full store writes neither, and then relies on its memory.

use crate::call_context::Io;
use crate::core::Core;
use crate::federation::outbound_copies::copy_to_peers;
use crate::publish::{inject, store_message};
use crate::sessions::{RENEWAL_TIMEOUT, SessionKey};
use crate::store_protocol::records::{Content, Record, Will};
use crate::store_protocol::stream_schema::RETAINED;
use crate::will_tombstones::Tombstones;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_jetstream::stream::SliceStatus;
use trunkline_log::Sequence;
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::mqtt::envelope::Envelope;
use trunkline_protocols::protocol::mqtt::properties::Properties;
use trunkline_protocols::protocol::mqtt::{Reason, envelope, sparkplug};

/// A will up to this size may replace a retained message even when the store is full.
const SMALL_WILL_BYTES_MAX: usize = 4 << 10;
/// Total size of the wills admitted while the store is full. Reset once there is space again.
const WILL_OVERDRAFT_BYTES_MAX: usize = 256 << 10;
/// A store id for local wills. No session store has this id or its site.
const LOCAL_WILL_STORE_ID: u64 = u64::MAX - 1;
/// Time allowed for all agents (one per shard) of a partitioned server to reconnect.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(crate) struct Wills {
    pub(crate) settled: SettledWills,
    pub(crate) tombstones: Tombstones,
    undecided: UndecidedWills,
    /// Bytes of the wills retained since the store became full.
    overdraft_bytes: usize,
}

/// The connections whose wills were recently published or cancelled. Their leave requests can still
/// arrive, after a takeover or resent on a new channel.
#[derive(Debug, Default)]
pub(crate) struct SettledWills {
    tokens: BTreeSet<u64>,
    /// The same tokens, oldest first.
    by_age: VecDeque<SettledWill>,
}

#[derive(Debug)]
struct SettledWill {
    token: u64,
    /// Nanoseconds since the Unix epoch.
    at: u64,
}

impl SettledWills {
    const TTL: u64 = 10 * RENEWAL_TIMEOUT;
    const COUNT_MAX: usize = 1 << 17;

    /// Returns whether the token is new.
    pub(crate) fn insert(&mut self, token: u64, wall: u64) -> bool {
        let is_new = self.tokens.insert(token);
        if is_new {
            self.by_age.push_back(SettledWill { token, at: wall });
        }

        while let Some(&SettledWill { token: oldest, at }) = self.by_age.front()
            && (wall.saturating_sub(at) > Self::TTL || self.by_age.len() > Self::COUNT_MAX)
        {
            self.by_age.pop_front();
            self.tokens.remove(&oldest);
        }
        is_new
    }
}

/// The wills of connections that were taken over while their agents were unreachable. Only a leave
/// request reveals whether such a will was cancelled, was published, or is still due.
#[derive(Debug, Default)]
struct UndecidedWills {
    by_token: BTreeMap<u64, UndecidedWill>,
    /// The tokens, each with the time at which its will is published without a leave request.
    deadlines: VecDeque<(MonoTime, u64)>,
}

#[derive(Debug)]
struct UndecidedWill {
    /// A serialized [`Will`].
    bytes: Box<[u8]>,
    /// The log's next sequence at the takeover.
    since: Sequence,
}

/// The headers of a will that a server publishes without its session store.
pub fn local_will_headers(will: Content<'_>, wall: u64) -> Vec<u8> {
    let block = stamped_headers(will, wall);
    let envelope = Envelope::read(will.headers);
    if envelope.qos > 0 || envelope.is_retained {
        envelope::mark_stored(&block, LOCAL_WILL_STORE_ID, will.subject)
    } else {
        block.into_owned()
    }
}

impl Wills {
    pub(crate) fn next_deadline(&self) -> MonoTime {
        let undecided = self.undecided.deadlines.front();
        let timeout_at = undecided.map_or(MonoTime::NEVER, |(at, _)| *at);
        timeout_at.min(self.tombstones.next_deadline())
    }

    /// Whether a connection's will was recently published or cancelled.
    pub(crate) fn is_settled(&self, token: u64) -> bool {
        self.settled.tokens.contains(&token)
    }

    /// Records that a connection's will is being published. Returns `false` if it was already
    /// published or cancelled.
    pub(crate) fn mark_published(&mut self, core: &mut Core, token: u64, io: &mut Io<'_>) -> bool {
        let is_new = self.settled.insert(token, io.time.wall);
        if is_new && io.may_grow {
            self.tombstones.write(core.sessions.new_number(), token, io);
        }
        is_new
    }

    pub(crate) fn publish_session_will(
        &mut self,
        core: &mut Core,
        key: SessionKey,
        io: &mut Io<'_>,
    ) {
        let will = core.sessions[key].will.take();
        if let Some(will) = will.as_deref().and_then(|mut bytes| Will::read(&mut bytes)) {
            let token = core.sessions[key].token;
            self.mark_published(core, token, io);
            self.publish_will(core, will.content, io);
        }
    }

    pub(crate) fn publish_will(&mut self, core: &mut Core, content: Content<'_>, io: &mut Io<'_>) {
        let headers = &*stamped_headers(content, io.time.wall);
        let will = Content { headers, ..content };
        let next_seq = io.log.next_sequence();
        // No reply subject, and no "no responders" status.
        inject(core, b"", will, false, io);

        // Nothing was appended, so the store may have rejected the will.
        if io.log.next_sequence() == next_seq {
            self.retain_rejected_will(core, will, io);
        }
    }

    /// Handles a will that the store rejected. The device cannot resend it, so the retained message
    /// that it replaces must be removed even though the store is full.
    ///
    /// A small will is retained in its place, within the overdraft limit.
    fn retain_rejected_will(&mut self, core: &mut Core, will: Content<'_>, io: &mut Io<'_>) {
        let envelope = Envelope::read(will.headers);
        if !envelope.is_retained || io.log.subject(&[RETAINED, will.subject].concat()).is_none() {
            return;
        }

        let headers = &*envelope::mark_stored(will.headers, core.partition.id, will.subject);
        // With QoS 0, other JetStreams get no copy for their queues. They receive the will live.
        let mut peer_headers = headers::with(headers, envelope::QOS, b"0");
        let bytes = peer_headers.len() + will.payload.len();
        let fits_overdraft = bytes <= SMALL_WILL_BYTES_MAX.min(io.payload_max)
            && self.overdraft_bytes + bytes <= WILL_OVERDRAFT_BYTES_MAX;

        let content = if fits_overdraft {
            self.overdraft_bytes += bytes;
            Content { headers, ..will }
        } else {
            // An empty retained message is a deletion.
            let deletion = Envelope {
                is_retained: true,
                store_id: core.partition.id,
                ..Envelope::default()
            };
            peer_headers.clear();
            deletion.write(Properties::default(), &mut peer_headers);
            Content {
                subject: will.subject,
                ..Content::default()
            }
        };

        core.retain(content, envelope.expiry, io);
        let headers = &peer_headers[..];
        copy_to_peers(core, Content { headers, ..content }, io);
    }

    /// Resets the overdraft once the store has space again. A few free bytes do not count, because
    /// a full store has those too.
    #[inline]
    pub(crate) fn reset_overdraft(&mut self, io: &Io<'_>) {
        if io.free_bytes > SMALL_WILL_BYTES_MAX as u64 {
            self.overdraft_bytes = 0;
        }
    }

    /// Stores a connection's local will, unless a later connection owns its client id.
    pub(crate) fn handle_local_will(
        &mut self,
        core: &mut Core,
        token: u64,
        id: &[u8],
        will: Content<'_>,
        io: &mut Io<'_>,
    ) {
        let key = core.sessions.find_by_id(id);
        let owner_token = key.map(|key| core.sessions[key].token);
        if owner_token.is_none_or(|owner| owner == token) && self.mark_published(core, token, io) {
            self.store_local_will(core, will, io);
        } else if owner_token.is_none() && core.retained.late.is_some() {
            // The session store has already published the will, but possibly before the device's
            // last retained message arrived.
            let envelope = Envelope::read(will.headers);
            if envelope.is_retained {
                let headers = &*local_will_headers(will, io.time.wall);
                core.retain(Content { headers, ..will }, envelope.expiry, io);
            }
        }
    }

    /// Called when a connection from a partitioned server takes over a session. If the session is
    /// clean and its agent is unreachable, the previous connection may have ended on that server,
    /// with its leave request still pending on another channel.
    pub(crate) fn expect_local_will(&mut self, core: &mut Core, key: SessionKey, io: &mut Io<'_>) {
        let session = &mut core.sessions[key];
        let agent = session
            .address
            .map(|address| &core.agents.by_id[&address.agent]);
        let may_have_local_will = session.settings.expiry_seconds == 0
            && agent.is_none_or(|agent| agent.may_be_partitioned(io.time.now));

        if may_have_local_will && let Some(bytes) = session.will.take() {
            let token = session.token;
            self.settled.insert(token, io.time.wall);
            let since = io.log.next_sequence();
            let deadline = io.time.now.after(LEAVE_TIMEOUT);
            self.undecided
                .by_token
                .insert(token, UndecidedWill { bytes, since });
            self.undecided.deadlines.push_back((deadline, token));
        }
    }

    /// Settles this token's will, if it is undecided. `is_published` is `None` if the will was
    /// cancelled.
    pub(crate) fn settle_will(
        &mut self,
        core: &mut Core,
        token: u64,
        is_published: Option<bool>,
        io: &mut Io<'_>,
    ) {
        let undecided = self.undecided.by_token.remove(&token);
        let Some((UndecidedWill { bytes, since }, is_published)) = undecided.zip(is_published)
        else {
            return;
        };

        let will = Will::read(&mut &bytes[..])
            .expect("this store serialized the will")
            .content;
        // A message that the next connection has retained since then is newer, and must stay.
        let retained = io.log.subject(&[RETAINED, will.subject].concat());
        let headers = &if retained.is_some_and(|(_, state)| state.last >= since) {
            headers::with(will.headers, "Nmqtt-Retain", b"0")
        } else {
            will.headers.to_vec()
        };

        if is_published {
            self.store_local_will(core, Content { headers, ..will }, io)
        } else {
            self.publish_will(core, Content { headers, ..will }, io)
        }
    }

    /// Publishes one slice (a bounded amount) of the undecided wills whose leave requests have
    /// timed out.
    #[inline]
    pub(crate) fn publish_timed_out(&mut self, core: &mut Core, io: &mut Io<'_>) -> SliceStatus {
        let slice_end = io.log.slice_end();
        while let Some(&(at, token)) = self.undecided.deadlines.front()
            && at <= io.time.now
        {
            if io.log.meter.has_reached(slice_end) {
                return SliceStatus::More;
            }
            io.log.meter.count(cost::STORE_MESSAGE);
            self.undecided.deadlines.pop_front();
            // `Some(false)`: the will was neither cancelled nor published.
            self.settle_will(core, token, Some(false), io);
        }
        SliceStatus::Idle
    }

    fn store_local_will(&mut self, core: &mut Core, will: Content<'_>, io: &mut Io<'_>) {
        let is_outdated =
            Envelope::read(will.headers).is_retained && core.retained.is_outdated(will.subject, io);
        let unretained = is_outdated.then(|| headers::with(will.headers, "Nmqtt-Retain", b"0"));
        let headers = unretained.as_deref().unwrap_or(will.headers);
        let will = Content { headers, ..will };

        let headers = &*local_will_headers(will, io.time.wall);
        if store_message(core, Content { headers, ..will }, io) != Reason::SUCCESS {
            return self.retain_rejected_will(core, will, io);
        }

        // Mark the copy with this store's id, so that it is recognized when it comes back.
        let headers = &*envelope::mark_stored(headers, core.partition.id, will.subject);
        copy_to_peers(core, Content { headers, ..will }, io);
    }

    pub(crate) fn check_invariants(&self) {
        let Self {
            settled,
            undecided,
            overdraft_bytes,
            // No invariants to check.
            tombstones: _,
        } = self;

        assert_eq!(settled.tokens.len(), settled.by_age.len());
        assert!(*overdraft_bytes <= WILL_OVERDRAFT_BYTES_MAX);
        for token in undecided.by_token.keys() {
            let has_deadline = undecided.deadlines.iter().any(|(_, other)| other == token);
            assert!(has_deadline, "an undecided will is published in the end");
        }
    }
}

/// The headers of a will that is published at the wall-clock time `wall`.
fn stamped_headers(will: Content<'_>, wall: u64) -> Cow<'_, [u8]> {
    if !sparkplug::is_death(will.subject) {
        return will.headers.into();
    }
    let time = (wall / 1_000_000).to_string();
    headers::with(will.headers, sparkplug::TIME, time.as_bytes()).into()
}

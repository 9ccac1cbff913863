//! The messages between agents and the session store, and a session's records in the log. *Hot
//! path.*
//!
//! An agent acts for an account's MQTT clients on one shard. An account is *spread* if it has
//! several session stores, and a *spreading* adds stores. A record is a kind byte, followed by its
//! fields as numbers and strings (`codec`). A connection has a random *token*, which identifies it
//! to the session store, and a *handle*, which identifies it to its agent.
//!
//! Invariant: existing kinds and fields never change, because stored logs and other servers use
//! them. Older versions skip a `Request` or `ConnectionEvent` of a new kind, and any [`Added`]
//! field. They cannot skip a `Note`, so new notes must be an [`Addition`].

use trunkline_base::codec::{Decode, Encode};

pub trait Record<'a>: Sized {
    fn write(&self, out: &mut Vec<u8>);
    /// Parses a value from the front of `input`. Returns `None` if it is truncated, or from a later
    /// version.
    fn read(input: &mut &'a [u8]) -> Option<Self>;
}

macro_rules! numbers {
    ($($type:ty),*) => {$(
        impl<'a> Record<'a> for $type {
            #[inline]
            fn write(&self, into: &mut Vec<u8>) {
                into.put_varint((*self).into());
            }

            #[inline]
            fn read(from: &mut &'a [u8]) -> Option<Self> {
                from.take_varint()?.try_into().ok()
            }
        }
    )*};
}
numbers!(u8, u16, u32, u64);

impl<'a> Record<'a> for bool {
    fn write(&self, out: &mut Vec<u8>) {
        out.push((*self).into());
    }

    fn read(input: &mut &'a [u8]) -> Option<bool> {
        Some(input.take_byte()? != 0)
    }
}

impl<'a> Record<'a> for &'a [u8] {
    #[inline]
    fn write(&self, out: &mut Vec<u8>) {
        out.put_string(self);
    }

    #[inline]
    fn read(input: &mut &'a [u8]) -> Option<&'a [u8]> {
        input.take_string()
    }
}

impl<'a, T: Record<'a>> Record<'a> for Option<T> {
    fn write(&self, out: &mut Vec<u8>) {
        self.is_some().write(out);
        self.iter().for_each(|value| value.write(out));
    }

    fn read(input: &mut &'a [u8]) -> Option<Option<T>> {
        if bool::read(input)? {
            T::read(input).map(Some)
        } else {
            Some(None)
        }
    }
}

/// An optional trailing field of a `Request` or `ConnectionEvent`, which older versions neither
/// write nor read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Added<T>(pub T);

impl<'a, T: Record<'a> + Default> Record<'a> for Added<T> {
    #[inline]
    fn write(&self, out: &mut Vec<u8>) {
        self.0.write(out);
    }

    #[inline]
    fn read(input: &mut &'a [u8]) -> Option<Added<T>> {
        if input.is_empty() {
            Some(Added::default())
        } else {
            T::read(input).map(Added)
        }
    }
}

/// Declares a type whose fields are serialized in declaration order.
macro_rules! record {
    ($(#[$meta:meta])* struct $name:ident $(<$life:lifetime>)? {
        $($(#[$about:meta])* $field:ident: $type:ty,)*
    }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct $name $(<$life>)? { $($(#[$about])* pub $field: $type,)* }

        impl<'a> Record<'a> for $name $(<$life>)? {
            #[inline]
            fn write(&self, into: &mut Vec<u8>) {
                $(self.$field.write(into);)*
            }

            #[inline]
            fn read(from: &mut &'a [u8]) -> Option<Self> {
                Some($name { $($field: Record::read(from)?,)* })
            }
        }
    };
    ($(#[$meta:meta])* enum $name:ident {
        $($(#[$about:meta])* $variant:ident = $kind:literal { $($field:ident: $type:ty),* },)*
    }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name<'a> { $($(#[$about])* $variant { $($field: $type),* },)* }

        impl<'a> Record<'a> for $name<'a> {
            #[inline]
            fn write(&self, into: &mut Vec<u8>) {
                match self {
                    $($name::$variant { $($field),* } => {
                        into.push($kind);
                        $($field.write(into);)*
                    })*
                }
            }

            #[inline]
            fn read(from: &mut &'a [u8]) -> Option<Self> {
                match from.take_byte()? {
                    $($kind => Some($name::$variant { $($field: Record::read(from)?),* }),)*
                    _ => None,
                }
            }
        }
    };
}

/// The expiry interval of a session that never expires.
pub const NEVER: u32 = u32::MAX;

record! {
    /// A message in NATS form. Its headers carry the QoS and the retain flag.
    struct Content<'a> {
        subject: &'a [u8],
        headers: &'a [u8],
        payload: &'a [u8],
    }
}

record! {
    struct Will<'a> {
        content: Content<'a>,
        delay_seconds: u32,
    }
}

record! {
    struct Subscription<'a> {
        /// The name of a shared subscription, or empty.
        group: &'a [u8],
        pattern: &'a [u8],
        options: u8,
        /// The subscription identifier, or 0 for none.
        identifier: u32,
    }
}

record! {
    /// A session's settings, from the connection and its server's options.
    struct SessionSettings {
        /// How long the session outlives its connection. 0 means that it is not persistent.
        expiry_seconds: u32,
        in_flight_max: u16,
        /// Interval for resending unacknowledged messages on an open connection. 0 means never.
        resend_millis: u32,
        queue_bytes_max: u64,
    }
}

record! {
    struct Claim<'a> {
        token: u64,
        handle: u64,
        id: &'a [u8],
        is_clean_start: bool,
        /// The connection already owned the session on an earlier channel.
        is_renewal: bool,
        settings: SessionSettings,
        will: Option<Will<'a>>,
        /// The server's `max_pending`, beyond which the connection is a slow consumer.
        outbox_bytes_max: u32,
    }
}

record! {
    struct Delivery<'a> {
        /// The packet identifier, or 0 for QoS 0.
        id: u16,
        qos: u8,
        is_retained: bool,
        is_duplicate: bool,
        /// The message is being resent on the same connection.
        is_timed_resend: bool,
        age_seconds: u32,
        group: &'a [u8],
        /// The subscription identifiers, encoded as properties.
        properties: &'a [u8],
        content: Content<'a>,
    }
}

record! {
    /// A message from one session store to another. It carries a [`PeerMessage`], or a fragment of
    /// one.
    struct Part<'a> {
        from: u64,
        offset: u64,
        is_last: bool,
        bytes: &'a [u8],
    }
}

record! {
    /// A batch of a shared subscription's messages, offered to another session store.
    struct Offer<'a> {
        id: &'a [u8],
        /// Identifies the offer among its sender's offers. A resent offer has the same number, and
        /// adds no messages.
        number: u64,
        /// The sender has no members left.
        is_abandoned: bool,
        /// A sequence of [`Content`] records.
        messages: &'a [u8],
    }
}

record! {
    /// A message about shared subscriptions between the session stores of different JetStreams.
    enum PeerMessage {
        /// The sender has members without a queue. A session store that has a queue responds.
        UnqueuedMembers = 1 { group: &'a [u8], pattern: &'a [u8] },
        /// The sender has a queue. `is_served` means that one of the queue's members is connected.
        Queue = 2 { group: &'a [u8], pattern: &'a [u8], is_served: bool, wants_reply: bool },
        Offer = 3 { offer: Offer<'a> },
        Receipt = 4 { id: &'a [u8], number: u64, is_accepted: bool },
    }
}

/// Whether a message was sent with the `RETAIN` flag, and why. A resend uses the same flag.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Retain {
    #[default]
    No = 0,
    /// A retained message, sent for a new subscription.
    ForSubscription = 1,
    /// A queued message, for a subscription with the option "retain as published".
    AsPublished = 2,
}

impl<'a> Record<'a> for Retain {
    fn write(&self, out: &mut Vec<u8>) {
        out.push(*self as u8);
    }

    fn read(input: &mut &'a [u8]) -> Option<Retain> {
        let variants = [Retain::No, Retain::ForSubscription, Retain::AsPublished];
        variants.get(usize::from(input.take_byte()?)).copied()
    }
}

record! {
    /// A message that awaits its acknowledgement.
    struct Sent {
        id: u16,
        sequence: u64,
        qos: u8,
        retain: Retain,
        /// `PUBREC` has been received.
        is_released: bool,
        /// The number of the shared subscription that the message came from, or 0.
        group: u64,
    }
}

record! {
    /// The session stores of an account.
    struct Layout {
        /// Identifies the set of stores by the creation time of the first store's stream. 0 if
        /// there is only one store.
        family: u64,
        count: u8,
    }
}

record! {
    /// The first session store's ordering stamp for a connection and its session.
    struct Stamp {
        /// The epoch of the connection that created the session.
        birth_epoch: u64,
        /// The connection's epoch, which orders the connections of a spread account. 0 if the
        /// account has one store.
        epoch: u64,
        /// When the connection claimed the session, in nanoseconds since the Unix epoch. 0 if
        /// unknown.
        claimed_at: u64,
    }
}

record! {
    /// The session as the first store granted it.
    struct Join<'a> {
        stamp: Stamp,
        /// A sequence of [`Subscription`] records.
        subscriptions: &'a [u8],
    }
}

/// What a session still holds from before the last spreading.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Lag {
    #[default]
    None = 0,
    /// Messages whose topics may now belong to another store.
    Messages = 1,
    /// Also in-flight messages whose packet identifiers now belong to other stores.
    Identifiers = 2,
}

impl<'a> Record<'a> for Lag {
    fn write(&self, out: &mut Vec<u8>) {
        out.push(*self as u8);
    }

    fn read(input: &mut &'a [u8]) -> Option<Lag> {
        let variants = [Lag::None, Lag::Messages, Lag::Identifiers];
        variants.get(usize::from(input.take_byte()?)).copied()
    }
}

record! {
    /// The state of a session in one of several stores.
    struct Grant<'a> {
        stamp: Stamp,
        /// If there is a lag, [`ConnectionEvent::CaughtUp`] is sent once it has cleared.
        lag: Lag,
        /// The identifiers of the QoS 2 messages that the client has yet to release.
        accepted: &'a [u8],
    }
}

record! {
    /// A session as it is transferred to a new store.
    struct TransferredSession<'a> {
        id: &'a [u8],
        token: u64,
        settings: SessionSettings,
        /// As in [`Note::Held`]. `None` for a session that is not in the log.
        left_at: Option<u64>,
        will: Option<Will<'a>>,
        stamp: Stamp,
        subscriptions: &'a [u8],
        /// A sequence of [`Addition::ScanStarted`] records.
        scans: &'a [u8],
    }
}

record! {
    /// The persisted state of a store's role among the stores of its account.
    struct PartitionState {
        family: u64,
        count: u8,
        /// Greater than `count` while the account is being spread.
        target: u8,
        /// A bit set of the stores that have finished transferring their data to this one.
        received: u32,
        /// Messages before this sequence predate the last spreading.
        since: u64,
        /// How many runs of the first store have stamped claims.
        runs: u32,
    }
}

record! {
    /// The first store's [`PartitionState`], and the index of the store that should send now.
    struct Plan {
        family: u64,
        count: u8,
        target: u8,
        sender: u8,
        wants_report: bool,
    }
}

record! {
    /// The [`PartitionState`] of an additional store.
    struct Report {
        index: u8,
        family: u64,
        target: u8,
        received: u32,
        wants_plan: bool,
    }
}

record! {
    /// A message between two session stores of one account, sent in [`Part`]s.
    enum Sibling {
        Plan = 0 { plan: Plan },
        Report = 1 { report: Report },
        /// A message copy from another JetStream, forwarded to the store that owns its topic.
        Copy = 2 { content: Content<'a> },
    }
}

record! {
    /// A request from an agent. `Publish`, `Release`, `Subscribe` and `Unsubscribe` each get one
    /// [`ConnectionEvent::Answer`].
    ///
    /// `requested_at` is the wall-clock time of a request that had to wait for its channel, or 0.
    enum Request {
        /// `partitioned_since` is when a partitioned server accepted the connection, or 0.
        Claim = 0 { claim: Claim<'a>, partitioned_since: Added<u64> },
        /// The connection has ended. The session store publishes `will`. With `is_published`, a
        /// partitioned server has already done so, and the will is only stored.
        Leave = 1 {
            token: u64, id: &'a [u8], expiry_seconds: u32, will: Option<Will<'a>>,
            is_published: Added<bool>, requested_at: Added<u64>
        },
        /// `id` is the packet identifier of a persistent session's QoS 2 message, or 0. If it is
        /// set, the session store also publishes the message, exactly once, with the reply subject
        /// `reply`.
        Publish = 2 {
            token: u64, id: u16, content: Content<'a>, reply: Added<&'a [u8]>, requested_at: Added<u64>
        },
        Release = 3 { token: u64, id: u16 },
        /// With `wants_retained`, [`ConnectionEvent::Scanned`] follows the retained messages.
        Subscribe = 4 { token: u64, subscription: Subscription<'a>, wants_retained: bool },
        Unsubscribe = 5 { token: u64, group: &'a [u8], pattern: &'a [u8] },
        /// The client sent `PUBREC` for a delivery.
        Received = 6 { token: u64, id: u16 },
        Done = 7 { token: u64, id: u16 },
        /// The connection can take more messages. If `in_flight_max` is 0, it has drained its
        /// output up to a [`ConnectionEvent::Mark`]. Otherwise `in_flight_max` is its new limit.
        Drained = 8 { token: u64, in_flight_max: Added<u16> },
        /// A NATS client asks the session store to store and publish a message.
        /// `has_no_subscribers` means that the message has no subscriber, and that the client wants
        /// "no responders" unless the message is stored.
        Inject = 9 {
            reply: &'a [u8], content: Content<'a>, has_no_subscribers: Added<bool>, requested_at: Added<u64>
        },
        /// The agent confirms this version of the filters. With `requested_at`, a time on its own
        /// clock, it also requests a lease. Valid only after [`AgentUpdate::Welcome`].
        Renew = 10 { version: u64, requested_at: Option<u64> },
        /// A claim at an additional store. It has a clean start unless the first store had the
        /// session.
        Join = 11 { claim: Claim<'a>, join: Join<'a> },
        /// Allows one of several stores to start sending messages.
        Resume = 12 { token: u64 },
        /// A retained QoS 0 message that was delayed by a layout change.
        Retain = 13 { content: Content<'a>, requested_at: Added<u64> },
        /// `TransferSession`, `TransferRetained` and `Given` transfer data from the store with
        /// index `from` to a new store. `Given` ends the transfer.
        TransferSession = 14 { from: u8, transferred: TransferredSession<'a> },
        TransferRetained = 15 { from: u8, content: Content<'a> },
        Given = 16 { from: u8 },
        /// The response to [`AgentUpdate::Barrier`]. The first one on a channel opts in to
        /// barriers.
        PassBarrier = 17 {},
    }
}

record! {
    /// A pattern whose messages may be queued. `is_persistent` is set if the queue belongs to a
    /// session that outlives its connection, or to a shared subscription.
    struct QueuedFilter<'a> {
        pattern: &'a [u8],
        is_persistent: bool,
    }
}

record! {
    /// A message from the session store to the agent itself. It shares the channel with
    /// [`ConnectionEvent`], so the kinds are disjoint.
    enum AgentUpdate {
        /// The first record on a channel. `run_id` identifies this run of the session store.
        Welcome = 64 { store_id: u64, run_id: u64 },
        /// `all` is a sequence of [`QueuedFilter`] records, and replaces the previous filters.
        Filters = 65 { version: u64, all: &'a [u8] },
        Added = 66 { version: u64, filter: QueuedFilter<'a> },
        Removed = 67 { filter: QueuedFilter<'a> },
        /// Grants the lease that was requested at `requested_at`.
        Granted = 68 { requested_at: u64 },
        /// A scan for retained messages is waiting for all requests that the agent has made so far.
        Barrier = 69 {},
    }
}

record! {
    /// A broadcast among the agents of a session store while the store is unreachable.
    enum Notice {
        /// A device connected at the wall-clock time `since`. `id` is the hash of its client id.
        Connected = 0 { id: u64, since: u64, token: u64 },
        LacksFilters = 1 { agent: u64 },
        /// The response to `LacksFilters`: a sequence of [`QueuedFilter`] records.
        Filters = 2 { agent: u64, store_id: u64, all: &'a [u8] },
    }
}

record! {
    /// A message from the session store to a connection.
    enum ConnectionEvent {
        /// Grants a claim. `subscriptions` is a sequence of [`Subscription`] records. `scans` is
        /// the number of retained-message scans inherited from an earlier connection, each of which
        /// ends with [`ConnectionEvent::Scanned`]. `can_queue` means that the session store
        /// supports the subscription option that requests a queue. `grant` is set if there are
        /// several stores.
        Granted = 0 {
            handle: u64, store_id: u64, has_session: bool, scans: u32, subscriptions: &'a [u8],
            can_queue: Added<bool>, grant: Added<Option<Grant<'a>>>
        },
        /// The connection does not own its session. `reason` is an MQTT 5 reason code.
        Dismissed = 1 { handle: u64, reason: u8 },
        /// The response to the connection's next `count` requests.
        Answer = 2 { handle: u64, reason: u8, count: u32 },
        Deliver = 3 { handle: u64, delivery: Delivery<'a> },
        Release = 4 { handle: u64, id: u16 },
        /// A flow-control mark. Retained and resent messages resume once the client has drained
        /// those sent so far.
        Mark = 5 { handle: u64 },
        Scanned = 6 { handle: u64 },
        /// One of the connection's shared subscriptions has a queue, which the connection must
        /// request too.
        Join = 7 { handle: u64, group: &'a [u8], pattern: &'a [u8] },
        /// An additional store does not have the session that is to be resumed.
        Missing = 8 { handle: u64 },
        /// The session no longer has a [`Lag`].
        CaughtUp = 9 { handle: u64 },
    }
}

record! {
    /// A change to a persistent session. The session's saved state is a sequence of notes.
    enum Note {
        /// The session's owner, settings and will. `left_at` is when its last connection ended, or
        /// 0 while a connection owns the session. Times are nanoseconds since the Unix epoch.
        Held = 0 {
            id: &'a [u8], token: u64, settings: SessionSettings, left_at: u64, will: Option<Will<'a>>
        },
        /// The subscription receives messages from the sequence `since` on.
        Subscribed = 1 { subscription: Subscription<'a>, since: u64 },
        Unsubscribed = 2 { group: &'a [u8], pattern: &'a [u8] },
        /// The session's queue has no message before `next`.
        Passed = 3 { next: u64 },
        Sent = 4 { sent: Sent },
        Released = 5 { id: u16 },
        Done = 6 { id: u16 },
        /// The client has published a QoS 2 message, and has yet to release it.
        Accepted = 7 { id: u16 },
        Freed = 8 { id: u16 },
        /// A member returned a message to its shared subscription. `Retaken` removes the first
        /// returned message.
        Returned = 9 { sequence: u64 },
        Retaken = 10 {},
    }
}

/// A name that no shared subscription can have. Older versions therefore ignore a
/// [`Note::Unsubscribed`] with this group, whose pattern encodes an [`Addition`].
pub const ADDITION: &[u8] = b" ";

record! {
    /// A change to a persistent session that older versions do not understand.
    enum Addition {
        /// The session is owed the retained messages from `next` on, for a subscription made at the
        /// sequence `since`.
        ScanStarted = 0 { subscription: Subscription<'a>, since: u64, next: u64 },
        /// The session's oldest scan has sent all messages before `next`.
        ScanPassed = 1 { next: u64 },
        /// The oldest scan for this pattern has finished.
        ScanEnded = 2 { pattern: &'a [u8] },
        Stamped = 3 { stamp: Stamp },
    }
}

impl Content<'_> {
    pub fn bytes(&self) -> usize {
        self.subject.len() + self.headers.len() + self.payload.len()
    }
}

impl<'a> QueuedFilter<'a> {
    pub(crate) fn new(pattern: &'a [u8], is_persistent: bool) -> QueuedFilter<'a> {
        QueuedFilter {
            pattern,
            is_persistent,
        }
    }
}

impl ConnectionEvent<'_> {
    pub fn handle(&self) -> u64 {
        let (ConnectionEvent::Granted { handle, .. }
        | ConnectionEvent::Dismissed { handle, .. }
        | ConnectionEvent::Answer { handle, .. }
        | ConnectionEvent::Deliver { handle, .. }
        | ConnectionEvent::Release { handle, .. }
        | ConnectionEvent::Join { handle, .. }
        | ConnectionEvent::Mark { handle }
        | ConnectionEvent::Missing { handle }
        | ConnectionEvent::CaughtUp { handle }
        | ConnectionEvent::Scanned { handle }) = *self;
        handle
    }
}

/// Serializes a record into its own allocation.
pub fn to_bytes<'a>(record: &impl Record<'a>) -> Box<[u8]> {
    let mut bytes = Vec::new();
    record.write(&mut bytes);
    bytes.into()
}

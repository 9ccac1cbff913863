//! What agents and the session store say to each other, and what the log has of a session. *Hot
//! path.*
//!
//! A record is a byte for its kind, then its fields as numbers and strings (`codec`). A connection
//! has a random *token*, by which the session store knows it, and a *handle*, by which its agent
//! finds it.
//!
//! Invariant: kinds and fields stay as they are. Stores have them, and so do other servers.
//! Older versions skip a request or news of a new kind, and an [`Added`] field. They cannot skip a
//! note, so a new one is an [`Addition`].

use trunkline_base::codec::{Put, Take};

pub trait Record<'a>: Sized {
    fn write(&self, into: &mut Vec<u8>);
    /// Takes one from the front. `None` if it is cut, or of a later version.
    fn read(from: &mut &'a [u8]) -> Option<Self>;
}

macro_rules! numbers {
    ($($type:ty),*) => {$(
        impl<'a> Record<'a> for $type {
            #[inline]
            fn write(&self, into: &mut Vec<u8>) {
                into.number((*self).into());
            }

            #[inline]
            fn read(from: &mut &'a [u8]) -> Option<Self> {
                from.number()?.try_into().ok()
            }
        }
    )*};
}
numbers!(u8, u16, u32, u64);

impl<'a> Record<'a> for bool {
    fn write(&self, into: &mut Vec<u8>) {
        into.push((*self).into());
    }

    fn read(from: &mut &'a [u8]) -> Option<bool> {
        Some(from.byte()? != 0)
    }
}

impl<'a> Record<'a> for &'a [u8] {
    #[inline]
    fn write(&self, into: &mut Vec<u8>) {
        into.string(self);
    }

    #[inline]
    fn read(from: &mut &'a [u8]) -> Option<&'a [u8]> {
        from.string()
    }
}

impl<'a, T: Record<'a>> Record<'a> for Option<T> {
    fn write(&self, into: &mut Vec<u8>) {
        self.is_some().write(into);
        self.iter().for_each(|value| value.write(into));
    }

    fn read(from: &mut &'a [u8]) -> Option<Option<T>> {
        if bool::read(from)? {
            T::read(from).map(Some)
        } else {
            Some(None)
        }
    }
}

/// A field at the end of a request or of news, which older versions neither write nor read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Added<T>(pub T);

impl<'a, T: Record<'a> + Default> Record<'a> for Added<T> {
    #[inline]
    fn write(&self, into: &mut Vec<u8>) {
        self.0.write(into);
    }

    #[inline]
    fn read(from: &mut &'a [u8]) -> Option<Added<T>> {
        if from.is_empty() {
            Some(Added::default())
        } else {
            T::read(from).map(Added)
        }
    }
}

/// Declares a type whose fields are written in their order.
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
                match from.byte()? {
                    $($kind => Some($name::$variant { $($field: Record::read(from)?),* }),)*
                    _ => None,
                }
            }
        }
    };
}

/// The expiry of a session that never ends.
pub const NEVER: u32 = u32::MAX;

record! {
    /// A message as NATS has it. Its headers say its QoS, and whether it is retained.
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
    /// What a connection and its server's options ask of a session.
    struct SessionSettings {
        /// How long it outlives the connection. 0: it is not persistent.
        expiry_seconds: u32,
        in_flight_max: u16,
        /// When unacknowledged messages are sent again on an open connection. 0: never.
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
        /// The connection has had the session on an earlier channel.
        is_renewal: bool,
        terms: SessionSettings,
        will: Option<Will<'a>>,
        /// `max_pending` of its server: with more bytes waiting, it is a slow consumer.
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
        /// It is sent again on the same connection.
        is_reminder: bool,
        age_seconds: u32,
        group: &'a [u8],
        /// The identifiers of its subscriptions, as properties.
        properties: &'a [u8],
        content: Content<'a>,
    }
}

record! {
    /// A message from one session store to another. It has a [`PeerMessage`], or a piece of a long
    /// one.
    struct Part<'a> {
        from: u64,
        offset: u64,
        is_last: bool,
        bytes: &'a [u8],
    }
}

record! {
    /// Messages of a shared subscription, for another session store.
    struct Offer<'a> {
        id: &'a [u8],
        /// Names the offer among those of its sender. A repeat has the same number, and no message
        /// that the offer did not have before.
        number: u64,
        /// The sender has no members any more.
        is_deserted: bool,
        /// Each is a [`Content`].
        messages: &'a [u8],
    }
}

record! {
    /// Session stores of different JetStreams tell each other of their shared subscriptions in
    /// peer messages.
    enum PeerMessage {
        /// The sender has members without a queue. A session store with a queue answers.
        UnqueuedMembers = 1 { group: &'a [u8], pattern: &'a [u8] },
        /// The sender has a queue. `is_served`: one of its members is connected.
        Queue = 2 { group: &'a [u8], pattern: &'a [u8], is_served: bool, wants_answer: bool },
        Offer = 3 { offer: Offer<'a> },
        Receipt = 4 { id: &'a [u8], number: u64, is_taken: bool },
    }
}

/// Whether a sent message had the flag `RETAIN`, and why. A repeat has the same flag.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Retain {
    #[default]
    No = 0,
    /// It is a retained message, sent for a new subscription.
    ForSubscription = 1,
    /// It is from a queue, and a subscription has the option "retain as published".
    AsPublished = 2,
}

impl<'a> Record<'a> for Retain {
    fn write(&self, into: &mut Vec<u8>) {
        into.push(*self as u8);
    }

    fn read(from: &mut &'a [u8]) -> Option<Retain> {
        let all = [Retain::No, Retain::ForSubscription, Retain::AsPublished];
        all.get(usize::from(from.byte()?)).copied()
    }
}

record! {
    /// A message that awaits its acknowledgement.
    struct Sent {
        id: u16,
        sequence: u64,
        qos: u8,
        retain: Retain,
        /// `PUBREC` has come.
        is_released: bool,
        /// The number of the shared subscription that it is from, or 0.
        group: u64,
    }
}

record! {
    /// The session stores of an account.
    struct Layout {
        /// When the first stream was created. 0 if that is the only one.
        family: u64,
        count: u8,
    }
}

record! {
    /// The first session store's word on a connection and its session.
    struct Stamp {
        /// The turn of the connection with which the session has begun.
        birth: u64,
        /// Orders the connections of an account that is spread. Otherwise 0.
        turn: u64,
        /// When the connection has come, since the Unix epoch. 0 if that is unknown.
        claimed_at: u64,
    }
}

record! {
    /// The session as the first store has granted it.
    struct Join<'a> {
        stamp: Stamp,
        /// One [`Subscription`] after the other.
        subscriptions: &'a [u8],
    }
}

/// The part of a session that is older than the last spreading.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Lag {
    #[default]
    None = 0,
    /// Messages whose topics may be with another store by now.
    Messages = 1,
    /// Also messages in flight with the packet identifiers of other stores.
    Identifiers = 2,
}

impl<'a> Record<'a> for Lag {
    fn write(&self, into: &mut Vec<u8>) {
        into.push(*self as u8);
    }

    fn read(from: &mut &'a [u8]) -> Option<Lag> {
        let all = [Lag::None, Lag::Messages, Lag::Identifiers];
        all.get(usize::from(from.byte()?)).copied()
    }
}

record! {
    /// The state of a session in one of several stores.
    struct Grant<'a> {
        stamp: Stamp,
        /// [`News::CaughtUp`] follows a lag.
        lag: Lag,
        /// The identifiers of the QoS 2 messages that the client has yet to release.
        accepted: &'a [u8],
    }
}

record! {
    /// A session as a new store gets it.
    struct TransferredSession<'a> {
        id: &'a [u8],
        token: u64,
        terms: SessionSettings,
        /// As in [`Note::Held`]. `None` for a session that is not in the log.
        left_at: Option<u64>,
        will: Option<Will<'a>>,
        stamp: Stamp,
        subscriptions: &'a [u8],
        /// One [`Addition::ScanBegun`] after the other.
        scans: &'a [u8],
    }
}

record! {
    /// The log's record of a store's place among those of its account.
    struct PartitionState {
        family: u64,
        count: u8,
        /// Above `count` while the account is being spread.
        target: u8,
        /// The senders that have finished, one bit each.
        received: u32,
        /// The messages before this one are older than the last spreading.
        since: u64,
        /// How many runs of the first store have stamped claims.
        runs: u32,
    }
}

record! {
    /// The first store's [`PartitionState`], and the index of the store that is to give now.
    struct Plan {
        family: u64,
        count: u8,
        target: u8,
        sender: u8,
        wants_report: bool,
    }
}

record! {
    /// The [`PartitionState`] of a further store.
    struct Report {
        index: u8,
        family: u64,
        target: u8,
        received: u32,
        wants_plan: bool,
    }
}

record! {
    /// A message between two session stores of one account. It travels in [`Part`]s.
    enum Sibling {
        Plan = 0 { plan: Plan },
        Report = 1 { report: Report },
        /// The copy of a message of another JetStream, for the store of its topic.
        Copy = 2 { content: Content<'a> },
    }
}

record! {
    /// An agent's request. `Publish` to `Unsubscribe` get one [`News::Answer`] each.
    ///
    /// `made_at` is the time of day of a request that has waited for its channel, or 0.
    enum Request {
        /// `alone_since`: when a server that was cut off has accepted the connection, or 0.
        Claim = 0 { claim: Claim<'a>, alone_since: Added<u64> },
        /// The connection has ended. `will` is to be published, or only stored if a server that was
        /// cut off has published it.
        Leave = 1 {
            token: u64, id: &'a [u8], expiry_seconds: u32, will: Option<Will<'a>>,
            is_published: Added<bool>, made_at: Added<u64>
        },
        /// `id` is that of a QoS 2 message of a persistent session, or 0. With one, the session
        /// store also publishes the message, once, with the reply subject `reply`.
        Publish = 2 {
            token: u64, id: u16, content: Content<'a>, reply: Added<&'a [u8]>, made_at: Added<u64>
        },
        Release = 3 { token: u64, id: u16 },
        /// With `wants_retained`, [`News::Scanned`] follows those messages.
        Subscribe = 4 { token: u64, subscription: Subscription<'a>, wants_retained: bool },
        Unsubscribe = 5 { token: u64, group: &'a [u8], pattern: &'a [u8] },
        /// `PUBREC` has come for a delivery.
        Received = 6 { token: u64, id: u16 },
        Done = 7 { token: u64, id: u16 },
        /// The connection has room: after a [`News::Mark`], or by a new limit unless that is 0.
        Drained = 8 { token: u64, in_flight_max: Added<u16> },
        /// A NATS client wants the session store to store and to publish a message. `is_unheard`:
        /// it has no subscriber, and the client wants "no responders" unless it is stored.
        Inject = 9 {
            reply: &'a [u8], content: Content<'a>, is_unheard: Added<bool>, made_at: Added<u64>
        },
        /// The agent has this version of the filters. With the time of its own clock, it asks for a
        /// lease. Only after [`Briefing::Welcome`].
        Renew = 10 { version: u64, asked_at: Option<u64> },
        /// The claim at a further store. It has a clean start unless the first one had the session.
        Join = 11 { claim: Claim<'a>, join: Join<'a> },
        /// One of several stores may begin to send messages.
        Resume = 12 { token: u64 },
        /// A retained message of QoS 0 that has waited while the layout has changed.
        Retain = 13 { content: Content<'a>, made_at: Added<u64> },
        /// The requests of the store with the index `from`, which gives to a new one.
        GiveSession = 14 { from: u8, transferred: TransferredSession<'a> },
        GiveRetained = 15 { from: u8, content: Content<'a> },
        Given = 16 { from: u8 },
        /// Answers [`Briefing::Barrier`]. The first one on a channel asks to get those.
        PassBarrier = 17 {},
    }
}

record! {
    /// A pattern whose messages may be queued. `is_lasting`: also for a session that outlives its
    /// connection, or for a shared subscription.
    struct QueuedFilter<'a> {
        pattern: &'a [u8],
        is_lasting: bool,
    }
}

record! {
    /// A message from the session store for an agent itself. It travels among [`News`], so it has
    /// other kinds.
    enum Briefing {
        /// Begins a channel. `witness` names this run of the session store.
        Welcome = 64 { store_id: u64, witness: u64 },
        /// `all` has one [`QueuedFilter`] after the other, and replaces those so far.
        Filters = 65 { version: u64, all: &'a [u8] },
        Added = 66 { version: u64, filter: QueuedFilter<'a> },
        Removed = 67 { filter: QueuedFilter<'a> },
        /// The lease that was asked for at this time.
        Granted = 68 { asked_at: u64 },
        /// A scan for retained messages waits for the requests that the agent has made so far.
        Barrier = 69 {},
    }
}

record! {
    /// A message to all agents of a session store, while that is out of reach.
    enum Notice {
        /// A device has connected at this time of day. `id` is the hash of its client id.
        Connected = 0 { id: u64, since: u64, token: u64 },
        LacksFilters = 1 { agent: u64 },
        /// The answer: one [`QueuedFilter`] after the other.
        Filters = 2 { agent: u64, store_id: u64, all: &'a [u8] },
    }
}

record! {
    /// A message from the session store to a connection.
    enum News {
        /// `subscriptions` has one [`Subscription`] after the other. So many `scans` of an earlier
        /// connection go on, and each ends with [`News::Scanned`]. `can_queue`: the session store
        /// knows the option of a subscription that asks for a queue. Each of several stores has a
        /// `grant`.
        Granted = 0 {
            handle: u64, store_id: u64, has_session: bool, scans: u32, subscriptions: &'a [u8],
            can_queue: Added<bool>, grant: Added<Option<Grant<'a>>>
        },
        /// The connection does not hold its session. With a reason code of MQTT 5.
        Dismissed = 1 { handle: u64, reason: u8 },
        /// The answer to the next `count` requests of the connection.
        Answer = 2 { handle: u64, reason: u8, count: u32 },
        Deliver = 3 { handle: u64, delivery: Delivery<'a> },
        Release = 4 { handle: u64, id: u16 },
        /// Retained and repeated messages go on when the client has taken those so far.
        Mark = 5 { handle: u64 },
        Scanned = 6 { handle: u64 },
        /// A shared subscription of the connection has a queue, which it must ask for too.
        Join = 7 { handle: u64, group: &'a [u8], pattern: &'a [u8] },
        /// A further store lacks the session that is to be resumed.
        Missing = 8 { handle: u64 },
        /// The session has no [`Lag`] any more.
        CaughtUp = 9 { handle: u64 },
    }
}

record! {
    /// A change of a persistent session. Its state is a run of these.
    enum Note {
        /// `left_at` is 0 while a connection holds it. Times are nanoseconds since the Unix epoch.
        Held = 0 {
            id: &'a [u8], token: u64, terms: SessionSettings, left_at: u64, will: Option<Will<'a>>
        },
        /// It gets the messages from the sequence `since` on.
        Subscribed = 1 { subscription: Subscription<'a>, since: u64 },
        Unsubscribed = 2 { group: &'a [u8], pattern: &'a [u8] },
        /// Its queue has no message before this one.
        Passed = 3 { next: u64 },
        Sent = 4 { sent: Sent },
        Released = 5 { id: u16 },
        Done = 6 { id: u16 },
        /// The client has published a message of QoS 2, and has yet to release it.
        Accepted = 7 { id: u16 },
        Freed = 8 { id: u16 },
        /// A shared subscription has got a message back from a member, or has passed the first such
        /// message on.
        Returned = 9 { sequence: u64 },
        Retaken = 10 {},
    }
}

/// No shared subscription has this name. So older versions ignore a [`Note::Unsubscribed`] with it,
/// whose pattern is an [`Addition`].
pub const ADDITION: &[u8] = b" ";

record! {
    /// A change of a persistent session that older versions do not know.
    enum Addition {
        /// The session is to get the retained messages from `next` on, for a subscription that was
        /// made at the sequence `since`.
        ScanBegun = 0 { subscription: Subscription<'a>, since: u64, next: u64 },
        /// The first of these scans has sent the messages before `next`.
        ScanPassed = 1 { next: u64 },
        /// The first scan for this pattern is over.
        ScanEnded = 2 { pattern: &'a [u8] },
        Stamped = 3 { stamp: Stamp },
    }
}

impl Content<'_> {
    pub fn bytes(&self) -> usize {
        self.subject.len() + self.headers.len() + self.payload.len()
    }
}

impl News<'_> {
    pub fn handle(&self) -> u64 {
        let (News::Granted { handle, .. }
        | News::Dismissed { handle, .. }
        | News::Answer { handle, .. }
        | News::Deliver { handle, .. }
        | News::Release { handle, .. }
        | News::Join { handle, .. }
        | News::Mark { handle }
        | News::Missing { handle }
        | News::CaughtUp { handle }
        | News::Scanned { handle }) = *self;
        handle
    }
}

/// A record in memory of its own.
pub fn packed<'a>(record: &impl Record<'a>) -> Box<[u8]> {
    let mut bytes = Vec::new();
    record.write(&mut bytes);
    bytes.into()
}

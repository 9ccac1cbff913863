//! Fixed limits of core messaging, each with its reason: those of shards, routing, outboxes,
//! imports, surveys and traces.
//!
//! This is not every limit. Most others, such as those of JetStream and MQTT, are constants beside
//! the code that enforces them. The defaults of options are in `config`.

use std::time::Duration;

/// Shards of one process. Every two of them share a pair of lanes; 64 covers today's single-socket
/// machines.
pub const SHARDS_MAX: usize = 64;

/// Bytes of a subject or a pattern, and the most that `max_control_line` may be: tables and lanes
/// keep such a length in 16 bits.
///
/// The limit also holds for subjects that come from elsewhere: the result of a mapping or an
/// import, the destination of a trace. A message with a longer subject is not delivered, and a
/// longer pattern is refused.
pub const SUBJECT_BYTES_MAX: usize = u16::MAX as usize;

/// File descriptors that are not for clients: monitoring, reloads and the reopening of the log need
/// them. If the process may open few, a sixteenth of them is kept back. The store and the routes
/// get further ones.
pub const DESCRIPTORS_RESERVED: u64 = 16;

/// Subjects whose answer one shard caches. An entry is one cache line: 16 MiB in all, and 4 MiB for
/// the table that finds them.
pub const CACHED_SUBJECTS_MAX: usize = 1 << 18;

/// Bytes that all cached answers of one shard may take, including subjects and the names and heads
/// of recipients. [`CACHED_SUBJECTS_MAX`] subjects of usual length with one recipient each fit.
pub const CACHED_BYTES_MAX: usize = 48 * 1024 * 1024;

/// Below this number of answers, an answer is cached when its subject is asked for the first time.
/// Above it, only the second time: replies and many other messages go to subjects that are used
/// once.
pub const CACHED_AT_ONCE: usize = 4096;

/// Answers for longer subjects are not cached.
pub const CACHED_SUBJECT_BYTES_MAX: usize = 512;

/// How often a shard frees memory that it does not need. Cached answers that were not used for half
/// a minute go.
pub const GIVE_BACK_EVERY: Duration = Duration::from_secs(1);

/// Entries for which a scratch list keeps its memory from one look-up to the next.
pub const SCRATCH_KEPT: usize = 1 << 14;

/// Bytes of rendered message heads in one answer: 100,000 of the usual length fit. The heads of
/// further subscriptions are rendered at each delivery.
pub const RENDERED_HEADS_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Members of a queue group on one shard that an answer lists one by one. Only one of them gets a
/// message, so listing more would cost much more than delivering it.
pub const GROUP_MEMBERS_LISTED: usize = 128;

/// Queue groups of one pattern in one account. Each group gets every message, so a publish to this
/// many takes some two milliseconds. nats-server has no limit.
pub const QUEUE_GROUPS_MAX: usize = 16_384;

/// Equal subscriptions of one connection. Each gets its own copy of a message, and the shard does
/// not interrupt the delivery of one message: this many copies take a millisecond. nats-server has
/// no limit.
pub const TWINS_MAX: usize = 1 << 16;

/// Nodes of the pattern trie that one look-up may visit in one layer of an account: a millisecond
/// at most. A million patterns `device.<id>.*` need 4 nodes. Only patterns that combine literals
/// and `*` in more than a dozen tokens reach the limit. nats-server has none.
pub const WALK_NODES_MAX: usize = 16_384;

/// Tokens that the wildcard subscriptions of one connection may have beyond the first [`DEEP_FROM`]
/// of each. Every shard keeps some 100 bytes for each such token, so a subscription of 4 KiB would
/// take 200 KiB. nats-server has no limit.
pub const DEEP_TOKENS_MAX: usize = 1 << 16;
pub const DEEP_FROM: usize = 32;

/// Parcels that a lane holds. With [`PARCEL_BYTES`] this limits how much of one shard's output
/// another one has not read yet: 1 MiB, and one payload per parcel.
pub const LANE_PARCELS: usize = 16;

/// A parcel of this size is pushed at once, not at the end of the turn: then it is still in the
/// processor's cache.
pub const PARCEL_BYTES: usize = 64 * 1024;

/// When the messages on a lane mean this much work for their reader, the shard that sent them reads
/// no more from its clients: the reader handles everything on its lanes before it reads from its
/// own clients again. A quarter of a millisecond.
pub const PARCEL_STEPS: usize = 32_768;

/// How often a message is handed on because the chosen member of a queue group has left. Then it is
/// dropped and counted. Each hand-over is one lane trip. With members that came and went every
/// millisecond on four shards, a limit of 3 lost one message in 40,000, and 100 lost none.
pub const QUEUE_HOPS_MAX: u8 = 100;

/// An outbox of this size is flushed in the middle of a turn, while it is still in the processor's
/// cache.
pub const OUTBOX_FLUSH_BYTES: usize = 64 * 1024;

/// Bytes after which an outbox starts a new batch. One batch is one send.
pub const BATCH_BYTES: usize = 64 * 1024;

/// Shared tails in one batch: each costs two of the 1,024 slices that one send may name.
pub const BATCH_SPLICES: usize = 500;

/// Initial capacity of a batch.
pub const BATCH_START_BYTES: usize = 1024;

/// Empty batch buffers that a shard keeps for reuse.
pub const BATCHES_SPARE: usize = 64;

/// A message's tail of at least this size is shared between outboxes and lanes, not copied into
/// each.
pub const SHARED_TAIL_BYTES: usize = 4096;

/// Bytes an outbox may hold before it slows the publishers that fill it.
pub const OUTBOX_SHARE_BYTES: usize = 512 * 1024;

/// How long a publisher is paused at most while its consumer is far from its limit.
pub const PAUSE: Duration = Duration::from_millis(1);

/// Near that limit, a publisher waits a millisecond for so many bytes. That is 6.5 MB/s, as in
/// nats-server, which waits 10 ms for each read of 64 KiB.
pub const STALL_BYTES_A_MILLI: u64 = 6554;

/// The longest of these waits, in milliseconds.
pub const STALL_MILLIS_MAX: u8 = 200;

/// How long a publisher is paused at most while a shard is behind with sending its messages.
pub const PAUSE_LONG: Duration = Duration::from_secs(1);

/// How long a consumer may pause its publishers in all without reading anything itself.
pub const PAUSE_CREDIT_MAX: Duration = Duration::from_millis(20);

/// Bytes that a consumer must read before it may cause one more pause. A consumer that reads 500
/// MB/s can slow its publishers down to its own pace; one that reads 10 MB/s pauses them for 2 % of
/// the time.
pub const PAUSE_EARNED_BY_BYTES: usize = 512 * 1024;

/// Connections that a shard looks at in one turn for the monitor: some 50 µs when none of them is
/// in the cache.
pub const SURVEYED_CONNECTIONS: u32 = 1024;

/// Accounts that a shard describes in one turn for the monitor.
pub const SURVEYED_ACCOUNTS: usize = 1024;

/// Connections that a shard describes in full in one turn for the monitor.
pub const SURVEYED_RECORDS: usize = 256;

/// Subscriptions that a shard looks at in one turn for the monitor, and how many of them it
/// describes.
pub const SURVEYED_SUBSCRIPTIONS: u32 = 4096;
pub const SURVEYED_SUBSCRIPTION_RECORDS: usize = 512;
/// Bytes of subjects, queue names and identifiers that these descriptions may take in one turn.
pub const SURVEYED_SUBSCRIPTION_BYTES: usize = 256 * 1024;
/// Bytes of patterns, and of a request's filter, that a shard compares in one turn for the monitor.
pub const SURVEYED_COMPARED_BYTES: usize = 256 * 1024;

/// Subscriptions whose subjects a shard splits into tokens in one turn for the monitor, and how
/// many subscribers of one subject it describes.
pub const SURVEYED_SUBJECTS: u32 = 1024;
pub const SURVEYED_SUBSCRIBERS: usize = 32;

/// Streams, and consumers of one stream, that a shard describes in one turn for the monitor.
pub const SURVEYED_STREAMS: usize = 64;
pub const SURVEYED_CONSUMERS: usize = 64;
/// Rows of failures on one page.
pub const SURVEYED_FAILURES: usize = 64;
/// Subjects, sources and entries of metadata that count as one more of these streams.
pub const SURVEYED_ENTRIES: usize = 128;

/// Subscriptions that are kept of one closed connection, and the bytes that they may take.
pub const CLOSED_SUBSCRIPTIONS_MAX: usize = 1000;
pub const CLOSED_SUBSCRIPTIONS_BYTES_MAX: usize = 256 * 1024;
/// Bytes that the subscriptions of all closed connections of one shard may take: 100,000 of the
/// usual length fit.
pub const CLOSED_SUBSCRIPTIONS_OF_ALL_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Bytes that a closed connection may take on average, without its subscriptions. Half of this is
/// usual. If clients have long names or long certificate chains, fewer closed connections are kept
/// than `max_closed_clients` says.
pub const CLOSED_CONNECTION_BYTES: usize = 1024;

/// Paused publishers that one outbox keeps a list of. Pauses of further ones end by timeout.
pub const FEEDERS_MAX: usize = 64;

/// Service imports that one request may pass through. At one more, the request ends as if it had no
/// responders (nats-server: 1,024). Each step is a frame on the shard's stack.
pub const IMPORT_CHAIN_MAX: usize = 32;

/// Accounts that a message, and the responses and measurements that it causes, may be in at once:
/// the depth of the stack. A measurement may itself be a request that is measured.
pub const CROSSINGS_NESTED_MAX: usize = 2 * IMPORT_CHAIN_MAX;

/// Steps that one message may spend in crossing to other accounts, with all that it causes: 4,096
/// crossings of a small message, some 10 ms. Chains that fork at each step would take hours.
/// Further requests end as if they had no responders, and are counted.
pub const CROSSINGS_STEPS_MAX: usize = 1 << 22;

/// Responses to requests through service imports that one shard waits for. At each of these limits,
/// a further request of the account ends as if it had no responders, and is counted. Other accounts
/// are not affected.
pub const RESPONSES_AWAITED_MAX: usize = 1 << 20;
/// Bytes that awaited responses may take on one shard, for one importing account and for all.
pub const RESPONSES_OF_ACCOUNT_BYTES_MAX: usize = 32 << 20;
pub const RESPONSES_BYTES_MAX: usize = 256 << 20;
/// Bytes of an awaited response without its reply subject.
pub const RESPONSE_BYTES: usize = 200;

/// Bytes of requests to the server's own services in a second, on one shard: for one account, and
/// for all. That is thousands of small requests. Further ones end as if they had no responders, and
/// are counted.
pub const SYSTEM_REQUESTS_OF_ACCOUNT_BYTES_MAX: u64 = 1 << 20;
pub const SYSTEM_REQUESTS_BYTES_MAX: u64 = 8 << 20;
/// Bytes that each such request counts in addition to its own.
pub const SYSTEM_REQUEST_BYTES: u64 = 256;

/// Awaited responses that are searched when a wildcard subscription ends: some 10 µs, and thousands
/// of subscriptions may end at once. If more are awaited, each ends at its threshold instead.
pub const RESPONSES_SEARCHED_MAX: usize = 256;

/// Parcels that may wait for full lanes. Beyond that, responses that need a second lane are dropped
/// and counted.
pub const RELAYED_PARCELS_MAX: usize = 64;

/// Bytes that are kept from a client while its password is being compared. The shard does not read
/// from the client meanwhile, and its receive buffers hold half as much in all: whatever has
/// arrived before fits.
pub const UNPROVEN_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Passwords that wait to be compared. At 60 ms each, the last one from one address would wait for
/// half a minute, which is longer than any client waits.
pub const PASSWORD_CHECKS_MAX: usize = 512;

/// Changes in the number of clients of accounts that wait to be reported to the system services.
/// These report that many in some ten milliseconds. Beyond the limit, only the last change of each
/// account is kept.
pub const ACCOUNT_CHANGES_MAX: usize = 1024;

/// Traced messages of one shard that wait for the reports of other shards, and the bytes that they
/// may take.
pub const TRACES_WAITING_MAX: usize = 1024;
pub const TRACES_WAITING_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Bytes that one shard reports of one traced message: some 2,500 deliveries, which take a
/// millisecond to describe. And bytes that all shards together report. Of further deliveries only
/// the number is reported.
pub const TRACE_PART_BYTES_MAX: usize = 256 * 1024;
pub const TRACE_BYTES_MAX: usize = 1024 * 1024;
/// Bytes of a message's headers that are searched for tracing, and shown.
pub const TRACE_HEADERS_BYTES_MAX: usize = 16 * 1024;
/// Bytes up to which a trace event is compressed. That takes a fraction of a millisecond; larger
/// events would take a shard too long.
pub const TRACE_COMPRESSED_BYTES_MAX: usize = 64 * 1024;

/// Subjects for which a connection with permissions caches whether it may publish to them (as
/// nats-server does), and the bytes that they may take. A subject that takes more than a sixteenth
/// of the bytes is not cached.
pub const REMEMBERED_SUBJECTS_MAX: usize = 128;
pub const REMEMBERED_SUBJECTS_BYTES_MAX: usize = 16 * 1024;

/// Reply subjects that a connection with `allow_responses` remembers, and the bytes that they may
/// take. The newest ones, up to half of each limit, are never forgotten early. nats-server limits
/// only their age.
pub const REMEMBERED_REPLIES_MAX: usize = 1 << 16;
pub const REMEMBERED_REPLIES_BYTES_MAX: usize = 8 << 20;
/// Bytes that each of them takes in addition to its own.
pub const REMEMBERED_REPLY_BYTES: usize = 64;

/// Steps of work (`base::budget`) that one turn spends on received bytes: about half a millisecond.
/// Fan-out to thousands of connections takes longer, because their sends count only by their bytes.
pub const INGEST_STEPS: u32 = 65_536;

/// Bytes of shared tails that one turn sends before outboxes with more have to wait: about two
/// milliseconds.
pub const SEND_BYTES: usize = 4 * 1024 * 1024;

/// Bytes of large messages that one turn sends while outboxes wait. They have left the processor's
/// cache, and the kernel needs new pages for them, so they take several times as long.
pub const SEND_BYTES_BEHIND: usize = 3 * 512 * 1024;

/// Bytes that one of the waiting outboxes sends before the next one does: the usual `max_payload`.
pub const SEND_HELPING_BYTES: usize = 1024 * 1024;

/// Steps that one turn spends on parcels from other shards: about half a millisecond.
pub const DRAIN_STEPS: u32 = 65_536;

/// Steps that one connection gets in a turn before the next one is served. The rest of its bytes
/// waits until all others had their share.
pub const HELPING_STEPS: u32 = 16_384;

/// If one piece of work makes a helping this long, the next turn only serves quiet clients.
pub const LONG_HELPING_STEPS: u32 = 2 * INGEST_STEPS;

/// Steps that one turn spends on chores: about a quarter of a millisecond.
pub const CHORE_STEPS: u32 = 32_768;

/// The budget of a shard that was started without one.
pub const BUDGET_UNLIMITED: u32 = u32::MAX;

/// Subscriptions of a connection that can move to another shard. The move ends and makes all of
/// them in one step, which takes about a millisecond then.
pub const MOVED_SUBSCRIPTIONS_MAX: usize = 2048;

/// The same for a link. It has the subscriptions of a whole server, and there are few such links.
pub const MOVED_LINK_SUBSCRIPTIONS_MAX: usize = 4 * MOVED_SUBSCRIPTIONS_MAX;

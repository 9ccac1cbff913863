//! The lines of `src` that can end the process: `expect`, `unwrap`, `panic!`, `unreachable!` and
//! `assert!`.
//!
//! No message may end the broker. So each of these lines was checked: can bytes from a client,
//! another program, a file or the environment reach it?
//!
//! Other risks have other guards. A cast that may cut a number needs a reason (clippy). Code that
//! indexes bytes from outside has a target in `tests/fuzz`. Arithmetic does not end a release
//! build, and lengths from outside are limited first (`src/base/limits.rs`).

/// A file, the number of such lines, and why no input reaches them.
pub(crate) const PANICS: &[(&str, usize, &str)] = &[
    (
        "src/auth/nonce.rs",
        1,
        "it reads the base64 text that it has just written",
    ),
    (
        "src/auth/permissions.rs",
        1,
        "the configuration's reader refuses subjects that are no patterns",
    ),
    (
        "src/base/slab.rs",
        4,
        "keys are the slab's own: a late completion or parcel asks with `get`",
    ),
    (
        "src/claims/token.rs",
        1,
        "the letters of an encoding are constants",
    ),
    (
        "src/config/file.rs",
        1,
        "the reader compares a value with the shape in the option's row first",
    ),
    (
        "src/config/file/values.rs",
        2,
        "these rows have readers of their own, or no key",
    ),
    (
        "src/config/language/parser.rs",
        2,
        "the parser opens the file's map itself, and reads a key before its value",
    ),
    (
        "src/interest/changes.rs",
        2,
        "the import has made a `Pattern` of the same text before",
    ),
    ("src/interest/epochs.rs", 1, "the length is a constant"),
    (
        "src/interest/fanout.rs",
        2,
        "a `Subject` and the rendered heads of an answer have limits in bytes",
    ),
    (
        "src/interest/groups.rs",
        1,
        "a group is listed at its pattern as long as it exists",
    ),
    (
        "src/interest/patterns.rs",
        1,
        "the text was that of a `Pattern` when it came in",
    ),
    (
        "src/interest/reload.rs",
        1,
        "the pattern is that of a subscription",
    ),
    (
        "src/interest/space.rs",
        1,
        "the number has been cut to 32 bits",
    ),
    (
        "src/interest/subscribers.rs",
        1,
        "groups of a pattern are limited far below 2^32",
    ),
    (
        "src/interest/trie.rs",
        3,
        "the node was found in the line before, or is that of a pattern that was added",
    ),
    (
        "src/mesh/drain.rs",
        5,
        "parcels that were counted stay on their lane until this shard takes them",
    ),
    (
        "src/mesh/mod.rs",
        1,
        "interest names shards of this process, and never this one",
    ),
    (
        "src/mesh/parcel.rs",
        2,
        "payloads and subjects have limits far below 4 GiB; announcements have no payload",
    ),
    ("src/mesh/parcel/head.rs", 1, "control lines are limited"),
    (
        "src/mesh/parcel/unpacking.rs",
        4,
        "shards pack the items, and check lengths and counts when they do",
    ),
    (
        "src/protocol/route/greeting.rs",
        1,
        "texts, numbers and lists can always be written as JSON",
    ),
    (
        "src/session/client_event.rs",
        1,
        "the types have text keys only, which JSON can always hold",
    ),
    (
        "src/protocol/info.rs",
        1,
        "the types have text keys only, which JSON can always hold",
    ),
    (
        "src/protocol/message.rs",
        1,
        "the parser takes nine digits of a length at most",
    ),
    (
        "src/tracing/event.rs",
        3,
        "the types have text keys only, which JSON can always hold",
    ),
    (
        "src/services/requests.rs",
        1,
        "the types have text keys only, which JSON can always hold",
    ),
    (
        "src/services/remote_latency.rs",
        2,
        "the types have text keys only, which JSON can always hold",
    ),
    (
        "src/services/latency.rs",
        1,
        "the types have text keys only, which JSON can always hold",
    ),
    (
        "src/tracing/mod.rs",
        1,
        "shards report a trace with the weight that they got, and it waits for all of that",
    ),
    (
        "src/router/mod.rs",
        1,
        "the other shard has made a `Pattern` of the same bytes",
    ),
    (
        "src/router/receiving.rs",
        1,
        "the other shard has made a `Subject` of the same bytes",
    ),
    (
        "src/services/replies.rs",
        1,
        "there are no more thresholds than exports in the configuration",
    ),
    (
        "src/runtime/ring/buffers.rs",
        4,
        "the layout is a constant, and the kernel reports no more than a buffer holds",
    ),
    (
        "src/runtime/inbox.rs",
        1,
        "the part was found in the line before",
    ),
    (
        "src/logger/output.rs",
        1,
        "the writer asks whether the output is syslog",
    ),
    (
        "src/runtime/pump/sending.rs",
        2,
        "the kernel reports a send once, and until then the load is in flight",
    ),
    (
        "src/runtime/pump/shard_io.rs",
        1,
        "a socket is there until its session is over and nothing is in flight",
    ),
    (
        "src/runtime/ring.rs",
        1,
        "what is sent through the ring is limited to `RING_SEND_MAX`",
    ),
    (
        "src/shard/moving.rs",
        1,
        "the pattern was one on the shard that the subscription comes from",
    ),
    (
        "src/shard/slots.rs",
        4,
        "the driver closes a socket once, after its session, and releases its slot once",
    ),
    (
        "src/supervisor/mod.rs",
        1,
        "only the listed signals are caught",
    ),
    (
        "src/wire/tls/record.rs",
        3,
        "what is sent is cut into records of 16 KiB; a received length is checked before",
    ),
    (
        "src/wire/websocket/codec.rs",
        1,
        "any bytes can be compressed",
    ),
    (
        "src/base/log.rs",
        1,
        "the prefix is the length of the text at an earlier time",
    ),
    (
        "src/base/rng.rs",
        1,
        "groups without members are left out, and other bounds are constants or checked",
    ),
    (
        "src/config/file/gathered.rs",
        3,
        "the accounts are those of the running server, and the first two are built in",
    ),
    (
        "src/config/flags.rs",
        1,
        "each flag was stored once before, when it was read",
    ),
    ("src/config/table/row.rs", 1, "defaults are constants"),
    (
        "src/mesh/parcel/packing.rs",
        1,
        "only single messages have a shared tail",
    ),
    (
        "src/router/outbox.rs",
        3,
        "the shard opens a slot once, and the driver gives each batch back once",
    ),
    (
        "src/router/outbox/moving.rs",
        1,
        "the driver moves a connection when nothing of it is in flight",
    ),
    (
        "src/runtime/ring/events.rs",
        1,
        "a process cannot have so many descriptors",
    ),
    (
        "src/runtime/socket.rs",
        1,
        "a socket ends when the kernel has reported its send",
    ),
    (
        "src/session/member.rs",
        1,
        "a client's subscriptions end before it logs in again",
    ),
];

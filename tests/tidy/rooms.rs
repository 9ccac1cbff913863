//! Which folder of `src` may use which.

/// The folders of `src` ("rooms"), lowest first. A room uses only rooms of earlier lines;
/// [`WITHIN_A_LINE`] has the exceptions. Future rooms are listed too.
pub(crate) const LINES: &[(&[&str], &str)] = &[
    (
        &["base"],
        "everything else uses it, so it knows nothing of NATS",
    ),
    (
        &["subject"],
        "it checks subjects and patterns, for clients and for the configuration",
    ),
    (
        &["claims"],
        "it reads signed tokens; the rooms above decide which signers they trust",
    ),
    (
        &["model"],
        "it holds plain values, so that a configuration file and a JWT can make the same ones",
    ),
    (
        &["config"],
        "it reads flags and files; it does not know how shards use the values",
    ),
    (
        &["protocol", "wire"],
        "they know bytes and operations, but neither their sender nor their effect",
    ),
    (
        &["events"],
        "it has the JSON that all events share; the rooms above make the events and publish them",
    ),
    (
        &["interest", "account", "auth"],
        "they answer questions about subscribers and permissions; they send nothing",
    ),
    (
        &["cluster"],
        "it decides which servers get links, sans-IO; `peering` drives it",
    ),
    (
        &["lanes", "router"],
        "they bring messages from a publisher to outboxes and lanes; they do not know sessions",
    ),
    (
        &["tracing", "services"],
        "they take the messages that the router hands over: into their traces, and into other accounts",
    ),
    (
        &["jetstream"],
        "it has the streams of an account; sessions bring it messages, and it knows none of them",
    ),
    (
        &["session"],
        "it serves one peer; it knows neither other sessions nor the shard",
    ),
    (
        &["shard"],
        "it is one core's state machine, sans-IO: the simulator must be able to drive it without a kernel",
    ),
    (
        &["account_loader"],
        "it makes accounts of tokens for the settings of shards; it fetches nothing itself",
    ),
    (
        &["logger"],
        "it writes lines on a thread of its own; shards give their lines to their driver",
    ),
    (
        &["runtime"],
        "it drives shards; orders for it come as directives",
    ),
    (
        &["monitor", "system", "lookup", "http", "peering"],
        "they read snapshots and emit directives",
    ),
    (
        &["top"],
        "it is a program of its own, which reads a server's monitoring pages",
    ),
    (
        &["supervisor"],
        "it starts and stops everything, and only the binary starts it",
    ),
    (
        &["health"],
        "it is a program of its own, which asks a running server",
    ),
];

/// Allowed uses between two rooms of one line.
pub(crate) const WITHIN_A_LINE: &[(&str, &str, &str)] = &[
    (
        "system",
        "monitor",
        "its answers are the monitor's pages, made by the same code",
    ),
    (
        "router",
        "lanes",
        "a delivery to another shard is an item in the open parcel of its lane",
    ),
    (
        "services",
        "tracing",
        "a trace tells how its message goes from account to account",
    ),
    (
        "interest",
        "account",
        "a stream import is interest in the exporting account",
    ),
];

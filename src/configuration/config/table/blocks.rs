//! The table rows for the fields of blocks: users, permissions, accounts, TLS.
//!
//! *Control path.* No I/O. The part of a key before the dot is its *section*, which names a type of
//! block wherever that block appears in a file. If a field has several keys, parsers and
//! documentation use the first.

use super::refused::{ignored, key, switch};
use super::row::{
    Effect, Expected, Group, OptionKind, Reload, Row, Seconds, Shape, ValueType, of_kind,
};
use std::time::Duration;

pub(super) const TEXT: Shape = Shape {
    sorts: &[ValueType::Text],
    shown: "a text",
};
pub(super) const MAP: Shape = Shape {
    sorts: &[ValueType::Map],
    shown: "a map",
};
pub(super) const LIST: Shape = Shape {
    sorts: &[ValueType::List],
    shown: "a list",
};
pub(super) const LIST_OR_MAP: Shape = Shape {
    sorts: &[ValueType::List, ValueType::Map],
    shown: "a map or a list of names",
};
pub(super) const SWITCH_TEXT_OR_MAP: Shape = Shape {
    sorts: &[ValueType::Boolean, ValueType::Text, ValueType::Map],
    shown: "enabled, disabled or a map",
};
const TEXT_OR_INTEGER: Shape = Shape {
    sorts: &[ValueType::Text, ValueType::Integer],
    shown: "a name or a number",
};
const SWITCH: Shape = Shape {
    sorts: &[ValueType::Boolean],
    shown: "true or false",
};
const INTEGER: Shape = Shape {
    sorts: &[ValueType::Integer],
    shown: "a whole number",
};
const ADDRESS: Shape = Shape {
    sorts: &[ValueType::Text, ValueType::Integer],
    shown: "a port or host:port",
};
pub(super) const ADDRESS_OR_MAP: Shape = Shape {
    sorts: &[ValueType::Text, ValueType::Integer, ValueType::Map],
    shown: "a port, host:port or a map",
};
const SIZE: Shape = Shape {
    sorts: &[ValueType::Integer],
    shown: "a size such as 512k or 8MB",
};
const SIZE_OR_TEXT: Shape = Shape {
    sorts: &[ValueType::Integer, ValueType::Text],
    shown: "a size such as 512k or 8MB",
};
const DURATION: Shape = Shape {
    sorts: &[ValueType::Text, ValueType::Integer],
    shown: "a duration such as \"2m\"",
};
const DURATION_OR_ALWAYS: Shape = Shape {
    sorts: &[ValueType::Text, ValueType::Integer],
    shown: "always, or a duration such as \"2m\"",
};
pub(super) const TEXTS: Shape = Shape {
    sorts: &[ValueType::Text, ValueType::List],
    shown: "a text or a list of texts",
};
const SUBJECTS: Shape = Shape {
    sorts: &[ValueType::Text, ValueType::List],
    shown: "a subject or a list of subjects",
};
const RULES: Shape = Shape {
    sorts: &[ValueType::Text, ValueType::List, ValueType::Map],
    shown: "a subject, a list of subjects, or a map with allow and deny",
};
const SWITCH_OR_SUBJECTS: Shape = Shape {
    sorts: &[ValueType::Boolean, ValueType::Text, ValueType::List],
    shown: "true, false, a subject or a list of subjects",
};
const SWITCH_OR_MAP: Shape = Shape {
    sorts: &[ValueType::Boolean, ValueType::Map],
    shown: "true, false or a map",
};
const SUBJECT_OR_MAP: Shape = Shape {
    sorts: &[ValueType::Text, ValueType::Map],
    shown: "a subject or a map",
};
pub(super) const TEXT_OR_MAP: Shape = Shape {
    sorts: &[ValueType::Text, ValueType::Map],
    shown: "a text or a map",
};
const PERCENT: Shape = Shape {
    sorts: &[ValueType::Integer, ValueType::Text],
    shown: "a number of 1 to 100, or a percentage in quotes",
};

const PERCENT_OR_NONE: Shape = Shape {
    sorts: &[ValueType::Integer, ValueType::Text],
    shown: "a number of 0 to 100, or a percentage in quotes",
};

const MODE_OR_MAP: Shape = Shape {
    sorts: &[ValueType::Boolean, ValueType::Text, ValueType::Map],
    shown: "a mode, true, false or a map",
};
const SECONDS: Shape = Shape {
    sorts: &[ValueType::Integer, ValueType::Float, ValueType::Text],
    shown: "a duration such as \"2s\", or seconds",
};
/// A peer timeout may be a bare number of seconds. The warning above one hour catches `2m` without
/// quotes, which is the number two million.
const SILENCE: Seconds = Seconds::Plain {
    unwarned_max: Duration::from_secs(3600),
};
const SWITCH_OR_TEXT: Shape = Shape {
    sorts: &[ValueType::Boolean, ValueType::Text],
    shown: "true, false, auto or a duration in quotes",
};

/// A row for one field of a block. Each key has the form `section.key`, and `heading` is where the
/// documentation lists it.
const fn part(
    heading: &'static str,
    keys: &'static [&'static str],
    shape: Shape,
    help: &'static str,
) -> Row {
    Row {
        group: Group::Part(heading),
        keys,
        help,
        reload: Reload::Elsewhere(Effect::Applied),
        ..of_kind(OptionKind::Part(shape))
    }
}

impl Row {
    const fn default(self, default: &'static str) -> Row {
        Row { default, ..self }
    }

    const fn seconds(self, seconds: Seconds) -> Row {
        Row { seconds, ..self }
    }

    /// Marks the field as not reloadable. The enclosing block's row does the comparison.
    const fn refused(self) -> Row {
        Row {
            reload: Reload::Elsewhere(Effect::Refused),
            ..self
        }
    }
}

/// The documentation's headings, in order.
pub const HEADINGS: &[&str] = &[
    USER,
    PERMISSIONS,
    ACCOUNT,
    EXPORT,
    IMPORT,
    MAPPING,
    RESOLVER,
    CALLOUT,
    OIDC,
    JETSTREAM,
    TLS,
    WEBSOCKET,
    MQTT,
    GATEWAY,
    CONSOLE,
    CLUSTER,
    GATEWAYS,
    LEAFNODES,
    REMOTE,
    PROXIES,
];

const USER: &str = "A user, in `users`";
const PERMISSIONS: &str = "Permissions";
const ACCOUNT: &str = "An account, in `accounts`";
const EXPORT: &str = "An export, in `exports`";
const IMPORT: &str = "An import, in `imports`";
const MAPPING: &str = "A destination, in `mappings`";
const GATEWAY: &str = "HTTP gateway, in `http_gateway`";
const CONSOLE: &str = "The console, in `console`";
const CALLOUT: &str = "Auth callout, in `authorization { auth_callout }`";
const OIDC: &str = "An issuer, in `authorization { oidc }`";
const RESOLVER: &str = "A resolver, in `resolver`";
const JETSTREAM: &str = "JetStream of the server, in `jetstream`";
const TLS: &str = "TLS, in `tls`";
const WEBSOCKET: &str = "WebSocket, in `websocket`";
const MQTT: &str = "MQTT, in `mqtt`";
const CLUSTER: &str = "Cluster, in `cluster`";
const GATEWAYS: &str = "Gateways, in `gateway`";
const LEAFNODES: &str = "Leaf nodes, in `leafnodes`";
const REMOTE: &str = "A remote, in `leafnodes { remotes }`";
const PROXIES: &str = "Proxies";
const FLOW: &str = "Rate limits and slow consumers";

const NO_CONSUMERS: &str = "MQTT sessions have no consumers";
const NO_SNAPSHOTS: &str = "the catalog of streams compacts itself";

/// The fields of all blocks.
#[rustfmt::skip] // As in the table.
pub static BLOCKS: &[Row] = &[
    part(USER, &["user.user", "user.username"], TEXT, "Name"),
    part(USER, &["user.password", "user.pass"], TEXT, "Password, or its bcrypt hash"),
    part(USER, &["user.nkey"], TEXT, "Public nkey of the user (`U…`), instead of name and password"),
    part(USER, &["user.permissions", "user.permission", "user.authorization"], MAP,
        "What the user may do (default: everything)"),
    part(USER, &["user.allowed_connection_types", "user.connection_types", "user.clients"], TEXTS,
        "How the user may connect: `STANDARD`, `WEBSOCKET`, `LEAFNODE`, `LEAFNODE_WS`, `MQTT`, `MQTT_WS`, `IN_PROCESS`, `HTTP` \
         (default: any way)"),
    part(USER, &["user.proxy_required"], SWITCH, "Whether the client must come through a trusted proxy"),
    part(USER, &["user.peer_user"], TEXT_OR_INTEGER,
        "Instead of a password: the Linux user (name or number) whose processes may log in as this user over the Unix socket"),
    part(USER, &["user.peer_group"], TEXT_OR_INTEGER,
        "Instead of a password, or in addition to `peer_user`: the Linux group that the process must be in"),

    part(PERMISSIONS, &["permissions.publish", "permissions.pub", "permissions.import"], RULES,
        "Subjects that may be published to"),
    part(PERMISSIONS, &["permissions.subscribe", "permissions.sub", "permissions.export"], RULES,
        "Subjects that may be subscribed to; `orders.> workers` allows it in the queue group `workers` only"),
    part(PERMISSIONS, &["permissions.allow_responses", "permissions.publish_allow_responses"], SWITCH_OR_MAP,
        "Whether the client may reply to messages that it received; without `publish` it may publish nothing else"),
    part(PERMISSIONS, &["permissions.streams"], MAP,
        "Grants: for each name of a stream, a list of rights or a map with the rights as keys; only Trunkline has them"),
    part(PERMISSIONS, &["permissions.buckets"], MAP, "The same for key-value buckets"),
    part(PERMISSIONS, &["permissions.object_stores"], MAP, "The same for object stores"),
    part(PERMISSIONS, &["grant.read"], SWITCH_OR_SUBJECTS,
        "In a grant: gets, watchers and ephemeral consumers, for all or for these subjects or keys"),
    part(PERMISSIONS, &["grant.consume"], SWITCH_OR_SUBJECTS, "In a grant: durable consumers, with their acks"),
    part(PERMISSIONS, &["grant.write"], SWITCH_OR_SUBJECTS, "In a grant: publishes, puts and deletes of keys or objects"),
    part(PERMISSIONS, &["grant.manage"], SWITCH_OR_SUBJECTS,
        "In a grant: creating, changing, purging and deleting the stream and any of its consumers"),
    part(PERMISSIONS, &["rules.allow"], SUBJECTS, "In `publish` and `subscribe`: allowed subjects (default: all)"),
    part(PERMISSIONS, &["rules.deny"], SUBJECTS, "In `publish` and `subscribe`: denied subjects, even if `allow` lists them"),
    part(PERMISSIONS, &["responses.max", "responses.max_msgs", "responses.max_messages", "responses.max_responses"],
        INTEGER, "In `allow_responses`: how many replies to each message; below 0, any number").default("1"),
    part(PERMISSIONS, &["responses.expires", "responses.expiration", "responses.ttl"], TEXT,
        "In `allow_responses`: how long replies are allowed; below 0, without end").default("2m"),

    part(ACCOUNT, &["account.users"], LIST, "Users of the account"),
    part(ACCOUNT, &["account.exports"], LIST, "Subjects that other accounts may import"),
    part(ACCOUNT, &["account.imports"], LIST, "Subjects that are imported from other accounts"),
    part(ACCOUNT, &["account.mappings", "account.maps"], MAP,
        "Subject mappings for published messages: from one subject to another, or to a list of weighted destinations"),
    part(ACCOUNT, &["account.nkey"], TEXT, "Public nkey of the account (`A…`)"),
    part(ACCOUNT, &["account.default_permissions"], MAP, "Default permissions for the account's users that have none"),
    part(ACCOUNT, &["account.stamp_sender"], SWITCH,
        "Whether each message of a client gets the header `Nats-Sender` with its user; only Trunkline has it").default("false"),
    part(ACCOUNT, &["account.limits"], MAP, "Limits of the account: a map with the next four keys"),
    part(ACCOUNT, &["limits.max_connections", "limits.max_conn"], INTEGER,
        "Connections of the account at one time, -1 for any number").default("-1"),
    part(ACCOUNT, &["limits.max_subscriptions", "limits.max_subs"], INTEGER,
        "Subscriptions of one connection, -1 for any number").default("-1"),
    part(ACCOUNT, &["limits.max_payload", "limits.max_pay"], INTEGER, "Largest message, -1 for the server's limit").default("-1"),
    part(ACCOUNT, &["limits.max_leafnodes", "limits.max_leafs"], INTEGER, "Leaf nodes, -1 for any number").default("-1"),
    part(ACCOUNT, &["account.msg_trace", "account.trace_dest"], SUBJECT_OR_MAP,
        "Subject for traces of messages with a sampled `traceparent` header; or a map with the next two keys"),
    part(ACCOUNT, &["trace.dest"], TEXT, "In `msg_trace`: the subject"),
    part(ACCOUNT, &["trace.sampling"], PERCENT, "In `msg_trace`: the percentage of these messages that is traced").default("100"),
    part(ACCOUNT, &["account.jetstream"], SWITCH_TEXT_OR_MAP, "Whether the account has JetStream, or a map with its limits: the next keys")
        .default("disabled"),
    part(ACCOUNT, &["account_jetstream.max_memory", "account_jetstream.max_mem", "account_jetstream.mem", "account_jetstream.memory"], SIZE,
        "In `jetstream`: bytes of all memory streams, -1 for any number").default("-1"),
    part(ACCOUNT, &["account_jetstream.max_file", "account_jetstream.max_store", "account_jetstream.max_disk", "account_jetstream.store",
        "account_jetstream.disk"], SIZE, "In `jetstream`: bytes of all file streams, -1 for any number").default("-1"),
    part(ACCOUNT, &["account_jetstream.max_streams", "account_jetstream.streams"], INTEGER,
        "In `jetstream`: streams, -1 for any number").default("-1"),
    part(ACCOUNT, &["account_jetstream.max_consumers", "account_jetstream.consumers"], INTEGER,
        "In `jetstream`: consumers of one stream, -1 for any number").default("-1"),
    part(ACCOUNT, &["account_jetstream.max_ack_pending"], INTEGER,
        "In `jetstream`: messages that one consumer may have without an ack, -1 for any number").default("-1"),
    part(ACCOUNT, &["account_jetstream.max_bytes_required", "account_jetstream.max_stream_bytes", "account_jetstream.max_bytes"], SWITCH,
        "In `jetstream`: whether each stream needs a `max_bytes`").default("false"),
    part(ACCOUNT, &["account_jetstream.memory_max_stream_bytes", "account_jetstream.mem_max_stream_bytes"], SIZE,
        "In `jetstream`: largest `max_bytes` of a memory stream, -1 for any").default("-1"),
    part(ACCOUNT, &["account_jetstream.disk_max_stream_bytes", "account_jetstream.store_max_stream_bytes"], SIZE,
        "In `jetstream`: largest `max_bytes` of a file stream, -1 for any").default("-1"),
    part(ACCOUNT, &["account_jetstream.durability"], TEXT,
        "In `jetstream`: `flushed` or `written`, unless the metadata of a stream says otherwise (default: as the server says)"),
    part(ACCOUNT, &["account_jetstream.consistent_reads"], SWITCH,
        "In `jetstream`: whether direct gets are consistent, unless the metadata of their stream says otherwise (default: as the server says)"),
    ignored(&["account_jetstream.cluster_traffic"], Expected::Text, "replication always uses the system account"),

    part(EXPORT, &["export.stream"], TEXT, "Subjects whose messages other accounts may receive"),
    part(EXPORT, &["export.service"], TEXT, "Or subjects to which other accounts may send requests"),
    part(EXPORT, &["export.accounts"], TEXTS, "Accounts that may import it (default: all)"),
    part(EXPORT, &["export.account_token_position"], INTEGER,
        "Position, counted from 1, of the token that must be the name of the importing account; the subject has a `*` there"),
    part(EXPORT, &["export.response_type", "export.response"], TEXT,
        "Of a service: one response to a request (`singleton`), or several (`stream`, `chunked`)").default("singleton"),
    part(EXPORT, &["export.response_threshold", "export.threshold", "export.response_max_time", "export.response_time"],
        TEXT, "Of a service: how long the server waits for a response").default("2m"),
    part(EXPORT, &["export.latency"], SUBJECT_OR_MAP, "Of a service: subject for latency measurements; or a map with the next two keys"),
    part(EXPORT, &["latency.subject"], TEXT, "In `latency`: the subject"),
    part(EXPORT, &["latency.sampling"], PERCENT,
        "In `latency`: the percentage of requests that is measured; or `headers`, for requests whose headers ask for it").default("100"),
    part(EXPORT, &["export.allow_trace"], SWITCH, "Of a service: whether message traces continue in this account"),

    part(IMPORT, &["import.stream"], MAP, "Messages that another account exports: a map with the account and the subject"),
    part(IMPORT, &["import.service"], MAP, "Or a service that another account exports: a map with the account and the subject"),
    part(IMPORT, &["origin.account"], TEXT, "In `stream` and `service`: the exporting account"),
    part(IMPORT, &["origin.subject"], TEXT, "In `stream` and `service`: the subject in the exporting account"),
    part(IMPORT, &["import.to"], TEXT,
        "The subject in this account; `$1` or `{{wildcard(1)}}` stands for the first wildcard (default: the same subject)"),
    part(IMPORT, &["import.prefix"], TEXT, "Of a stream: a prefix for the subject, instead of `to`"),
    part(IMPORT, &["import.share"], SWITCH, "Of a service: whether the exporting account sees the requester's identity"),
    part(IMPORT, &["import.allow_trace"], SWITCH, "Of a stream: whether message traces continue in this account"),

    part(MAPPING, &["destination.destination", "destination.dest"], TEXT,
        "The new subject; `$1` stands for the first wildcard, and there are functions such as `{{partition(10,1)}}`"),
    part(MAPPING, &["destination.weight"], PERCENT_OR_NONE, "Percentage of the messages; the rest keeps its subject"),
    part(MAPPING, &["destination.cluster"], TEXT, "Only on servers of this cluster"),

    part(RESOLVER, &["resolver.type"], TEXT, "`full`: all tokens are in files of a directory; `cache`: some are; or `memory`").refused(),
    part(RESOLVER, &["resolver.dir"], TEXT, "The directory").refused(),
    part(RESOLVER, &["resolver.allow_delete"], SWITCH, "Whether `$SYS.REQ.CLAIMS.DELETE` deletes accounts").default("false").refused(),
    part(RESOLVER, &["resolver.hard_delete"], SWITCH, "Whether the file of a deleted account is removed, and not renamed").default("false").refused(),
    part(RESOLVER, &["resolver.limit"], INTEGER, "Maximum files in the directory (default: unlimited; 1000 for a cache)").refused(),
    part(RESOLVER, &["resolver.interval"], TEXT, "Of a full resolver in a cluster: how often it asks the other servers for newer tokens").default("1m").refused(),
    part(RESOLVER, &["resolver.timeout"], TEXT, "Of a cache: how long the server waits for a token that it has asked for").default("1.9s").refused(),
    part(RESOLVER, &["resolver.ttl"], TEXT, "Of a cache: how long a file stays valid after its last use (default: forever)").refused(),
    part(RESOLVER, &["resolver_tls.ca_file"], TEXT, "In `resolver_tls`: file with trusted CAs (default: the system's CAs)").refused(),
    part(RESOLVER, &["resolver_tls.cert_file"], TEXT, "In `resolver_tls`: file with the certificate that the server presents").refused(),
    part(RESOLVER, &["resolver_tls.key_file"], TEXT, "In `resolver_tls`: file with its private key").refused(),
    part(RESOLVER, &["resolver_tls.insecure"], SWITCH, "In `resolver_tls`: whether any certificate is accepted").default("false").refused(),
    part(RESOLVER, &["resolver_tls.timeout"], SECONDS, "In `resolver_tls`: no effect, as in nats-server"),
    part(RESOLVER, &["resolver_tls.verify"], SWITCH, "In `resolver_tls`: no effect; only `insecure` turns the check off"),

    part(OIDC, &["oidc.issuer"], TEXT, "The claim `iss` of its tokens, and the URL for discovery"),
    part(OIDC, &["oidc.audience"], TEXTS, "The claim `aud` must have one of these; required"),
    part(OIDC, &["oidc.algorithms"], TEXTS,
        "Accepted signatures: `RS256`, `RS384`, `RS512`, `PS256`, `PS384`, `PS512`, `ES256`, `ES384`, `EdDSA`").default("RS256"),
    part(OIDC, &["oidc.keys_url"], TEXT, "URL of its JSON Web Key Set (default: by discovery)"),
    part(OIDC, &["oidc.keys_file"], TEXT, "File with its JSON Web Key Set, instead of a URL"),
    part(OIDC, &["oidc.ca_file"], TEXT, "CAs for HTTPS to the issuer (default: the system's CAs)"),
    part(OIDC, &["oidc.token_file"], TEXT, "File with a bearer token for the requests to the issuer, as Kubernetes requires"),
    part(OIDC, &["oidc.name_claim"], TEXT, "The claim with the name of the user").default("sub"),
    part(OIDC, &["oidc.name_prefix"], TEXT, "Prefix for each name, to distinguish the users of several issuers"),
    part(OIDC, &["oidc.rules"], LIST, "Who may log in: maps with the next four keys. The first matching rule applies"),
    part(OIDC, &["oidc_rule.claims"], MAP, "In a rule: claims, each with the value or the values of which it must have one"),
    part(OIDC, &["oidc_rule.account"], TEXT, "In a rule: the account").default("$G"),
    part(OIDC, &["oidc_rule.permissions"], MAP,
        "In a rule: permissions and grants, with `{{name}}` and `{{claim(NAME)}}` (default: those of the account)"),
    part(OIDC, &["oidc_rule.allowed_connection_types"], TEXTS, "In a rule: how its users may connect (default: any way)"),

    part(CALLOUT, &["callout.issuer"], TEXT, "Public account nkey with which the service signs users").refused(),
    part(CALLOUT, &["callout.auth_users", "callout.users"], LIST, "Names or nkeys of the service's own users; the server checks them itself").refused(),
    part(CALLOUT, &["callout.account", "callout.acc"], TEXT, "Account in which the service listens").default("$G").refused(),
    part(CALLOUT, &["callout.xkey", "callout.key"], TEXT, "Public xkey of the service; with it, requests are encrypted").refused(),
    part(CALLOUT, &["callout.allowed_accounts"], LIST,
        "Accounts whose configured users are delegated; the server checks the users of others itself (default: all)").refused(),

    part(JETSTREAM, &["jetstream.enabled", "jetstream.enable"], SWITCH, "Whether the server has JetStream").default("true"),
    part(JETSTREAM, &["jetstream.store_dir", "jetstream.store", "jetstream.storedir"], TEXT,
        "Directory for streams and consumers; it can also stand outside of the block").default("/tmp/trunkline").refused(),
    part(JETSTREAM, &["jetstream.max_memory_store", "jetstream.max_mem_store", "jetstream.max_mem"], SIZE_OR_TEXT,
        "Bytes of all memory streams (default: a quarter of `memory_limit`, or what the accounts' limits add up to). A reload cannot lower it"),
    part(JETSTREAM, &["jetstream.max_file_store", "jetstream.max_file"], SIZE_OR_TEXT,
        "Bytes of all file streams (default: three quarters of the free space of the disk). A reload cannot lower it"),
    part(JETSTREAM, &["jetstream.max_cache"], SIZE_OR_TEXT,
        "Bytes of memory for the messages of all file streams (default: 1/32 of `memory_limit`)"),
    part(JETSTREAM, &["jetstream.max_index"], SIZE_OR_TEXT,
        "Bytes of memory for the indexes of all streams (default: a quarter of `memory_limit`)"),
    part(JETSTREAM, &["jetstream.max_asset_memory"], SIZE_OR_TEXT,
        "Bytes of memory for all streams and consumers themselves (default: up to a quarter of `memory_limit`)"),
    part(JETSTREAM, &["jetstream.durability"], TEXT,
        "Whether a message is acknowledged when it is `flushed` to the disks of a majority, or already when it is `written` to their kernels. An account or the metadata of a stream can say otherwise").default("flushed"),
    part(JETSTREAM, &["jetstream.sync_interval", "jetstream.sync"], DURATION_OR_ALWAYS,
        "When written data goes to stable storage: before it is acknowledged (`always`), or at this interval. It has no effect in a cluster, or beside `durability`").default("always").refused(),
    part(JETSTREAM, &["jetstream.domain"], TEXT, "Name of this server's JetStream: clients also reach it at `$JS.<domain>.API`").refused(),
    part(JETSTREAM, &["jetstream.extension_hint"], TEXT,
        "`will_extend` lets a leaf node without JetStream and without a domain ask its hub through the system account. `no_extend` lets a leaf node keep its JetStream although the hub has its domain").refused(),
    part(JETSTREAM, &["jetstream.unique_tag"], TEXT,
        "In a cluster: the replicas of a stream go to servers that differ in the tag with this prefix, such as `az:`").refused(),
    part(JETSTREAM, &["jetstream.peer_timeout"], SECONDS,
        "In a cluster: another server counts as down when its process has said nothing for so long; at least 1s").default("4s")
        .seconds(SILENCE),
    part(JETSTREAM, &["jetstream.unreachable_timeout"], SECONDS,
        "In a cluster: another server counts as down when its machine has acknowledged no packet for so long; at least 1s").default("1s")
        .seconds(SILENCE),
    part(JETSTREAM, &["jetstream.on_lost_majority"], TEXT,
        "In a cluster, when most servers have come back without their data: `wait` for an operator, or `continue` from the best copy that is left, and report the loss. Give all servers the same value").default("wait"),
    part(JETSTREAM, &["jetstream.rebalance"], SWITCH,
        "In a cluster: whether replicas and leaders move by themselves, until the servers are about even. Give all servers the same value").default("false"),
    part(JETSTREAM, &["jetstream.rebalance_rate"], SIZE_OR_TEXT,
        "The bytes of replicas that rebalancing moves in a second, on average").default("32MB"),
    part(JETSTREAM, &["jetstream.consistent_reads"], SWITCH,
        "Whether direct gets are consistent, unless their account or the metadata of their stream says otherwise. Give all servers of a cluster the same value").default("false"),
    part(JETSTREAM, &["jetstream.strict"], SWITCH, "Whether requests with unknown fields are refused").default("true").refused(),
    part(JETSTREAM, &["jetstream.limits"], MAP, "Limits of each stream and consumer: a map with the next keys"),
    part(JETSTREAM, &["jetstream_limits.max_ack_pending"], INTEGER,
        "In `limits`: messages that a consumer may have without an ack; 0, any number").default("0"),
    part(JETSTREAM, &["jetstream_limits.max_request_batch"], INTEGER,
        "In `limits`: messages that one pull request may ask for; 0, any number").default("0"),
    part(JETSTREAM, &["jetstream_limits.duplicate_window"], DURATION,
        "In `limits`: longest time for which a stream remembers message ids; 0, any").default("0"),
    part(JETSTREAM, &["jetstream_limits.default_max_consumers"], INTEGER,
        "In `limits`: consumers of a stream, if neither the stream nor its account has a limit; -1, any number").default("1000"),
    part(JETSTREAM, &["jetstream_limits.max_ha_assets"], INTEGER,
        "In `limits`: streams with several replicas that one server of a cluster may have; 0, any number").default("0"),
    part(JETSTREAM, &["jetstream_limits.batch"], MAP, "In `limits`: limits of atomic and fast batches, a map with the next keys; 0 is the default"),
    part(JETSTREAM, &["jetstream_batch.max_inflight_per_stream"], INTEGER,
        "In `batch`: open batches of a stream, of each of the two kinds (default: 50 atomic and 1,000 fast ones)"),
    part(JETSTREAM, &["jetstream_batch.max_inflight_total"], INTEGER, "In `batch`: the same for all streams together (default: any number)"),
    part(JETSTREAM, &["jetstream_batch.max_msgs"], INTEGER, "In `batch`: messages of an atomic batch").default("1000"),
    part(JETSTREAM, &["jetstream_batch.timeout"], DURATION, "In `batch`: how long a batch waits for its next message").default("10s"),
    part(JETSTREAM, &["jetstream.max_buffered_size"], SIZE_OR_TEXT, "No effect: a stream pauses its publishers when backlogged"),
    part(JETSTREAM, &["jetstream.max_buffered_msgs"], INTEGER, "No effect, like the previous key"),
    part(JETSTREAM, &["jetstream.request_queue_limit"], INTEGER, "No effect, like the previous key"),
    part(JETSTREAM, &["jetstream.info_queue_limit"], INTEGER, "No effect, like the previous key"),
    part(JETSTREAM, &["jetstream.encryption_key", "jetstream.key", "jetstream.ek"], TEXT,
        "Encrypts the files of streams. Without this key they cannot be read").refused(),
    part(JETSTREAM, &["jetstream.prev_encryption_key", "jetstream.prev_key", "jetstream.prev_ek"], TEXT,
        "The previous key, for one start after `key` has changed").refused(),
    part(JETSTREAM, &["jetstream.cipher"], TEXT, "For new files: `chacha` or `aes`").default("chacha").refused(),
    part(JETSTREAM, &["jetstream.archive"], MAP, "Keeps a continuous archive of all streams in an S3 bucket; a map with the next keys").refused(),
    part(JETSTREAM, &["jetstream_archive.url"], TEXT, "In `archive`: the bucket and the prefix, such as `s3://backups/nats`").refused(),
    part(JETSTREAM, &["jetstream_archive.region"], TEXT, "In `archive`: the region of the bucket. It may be left out with an `endpoint`").refused(),
    part(JETSTREAM, &["jetstream_archive.endpoint"], TEXT, "In `archive`: the URL of a store other than Amazon S3").refused(),
    part(JETSTREAM, &["jetstream_archive.addressing_style"], TEXT, "In `archive`: `virtual` puts the bucket name in the host name, and `path` in the URL path. An `endpoint` uses `path` by default").refused(),
    part(JETSTREAM, &["jetstream_archive.server_side_encryption"], TEXT, "In `archive`: asks the store to encrypt each object: `AES256`, `aws:kms` or `aws:kms:dsse`").refused(),
    part(JETSTREAM, &["jetstream_archive.kms_key_id"], TEXT, "In `archive`: the key for `aws:kms`, in place of the default of the store").refused(),
    part(JETSTREAM, &["jetstream_archive.ca_file"], TEXT, "In `archive`: the CAs for that store's certificate, instead of the system's").refused(),
    part(JETSTREAM, &["jetstream_archive.credentials"], TEXT, "In `archive`: where they come from: `environment`, `web_identity`, `container` or `instance`").default("environment").refused(),
    part(JETSTREAM, &["jetstream_archive.key"], TEXT, "In `archive`: encrypts all objects. Without this key they cannot be restored").refused(),
    part(JETSTREAM, &["jetstream_archive.interval"], TEXT, "In `archive`: the time between two restore points, from 1s to 1h").default("10s").refused(),
    part(JETSTREAM, &["jetstream_archive.history"], TEXT, "In `archive`: how far back a restore can go; at least 1d").default("7d").refused(),
    key(&["jetstream.tpm"]),
    ignored(&["jetstream.max_outstanding_catchup"], Expected::Size, "each replica that catches up has a fixed limit"),
    ignored(&["jetstream.meta_compact"], Expected::Integer, NO_SNAPSHOTS),
    ignored(&["jetstream.meta_compact_size"], Expected::Size, NO_SNAPSHOTS),
    ignored(&["jetstream.meta_compact_sync"], Expected::Boolean, NO_SNAPSHOTS),
    ignored(&["jetstream.max_concurrent_io"], Expected::Integer, "the store chooses the number of its threads itself"),

    part(TLS, &["tls.cert_file"], TEXT, "File with the server's certificate, followed by intermediate ones (PEM)"),
    part(TLS, &["tls.key_file"], TEXT, "File with the private key of the certificate (PEM)"),
    part(TLS, &["tls.certs", "tls.certificates"], LIST,
        "Instead of `cert_file` and `key_file`: several certificates. Each client gets the first compatible one"),
    part(TLS, &["certificate.cert_file"], TEXT, "In `certs`: file with a certificate"),
    part(TLS, &["certificate.key_file"], TEXT, "In `certs`: file with its private key"),
    part(TLS, &["tls.ca_file"], TEXT, "File with the CAs that must have issued client certificates (PEM; default: the system's CAs)"),
    part(TLS, &["tls.crl_file"], TEXT, "File with the revocation lists of the CAs in `ca_file` (PEM or DER)"),
    part(TLS, &["tls.watch_files"], SWITCH, "Whether changed certificates, keys, CAs and revocation lists are applied without a reload")
        .default("false"),
    part(TLS, &["tls.verify"], SWITCH, "Whether clients must have a certificate").default("false"),
    part(TLS, &["tls.verify_and_map"], SWITCH, "The same, and the name in the certificate decides which user the client is")
        .default("false").refused(),
    part(TLS, &["tls.timeout"], SECONDS, "Time that a handshake may take; at most an hour. In `websocket`, the default is its `handshake_timeout`").default("2s")
        .seconds(Seconds::Plain { unwarned_max: Duration::MAX }),
    part(TLS, &["tls.handshake_first", "tls.first", "tls.immediate"], SWITCH_OR_TEXT,
        "Whether TLS begins before `INFO`. A duration: the server waits so long for a handshake, then sends `INFO`; `auto` is `50ms`").default("false"),
    part(TLS, &["tls.min_version"], TEXT, "Oldest version of TLS: `1.2` or `1.3`, in quotes").default("1.2"),
    part(TLS, &["tls.cipher_suites"], LIST, "Cipher suites of TLS 1.2, in order of preference; `trunkline --help_tls` lists them (default: all)"),
    part(TLS, &["tls.allow_insecure_cipher_suites"], SWITCH, "No effect: there are no insecure cipher suites")
        .default("false"),
    part(TLS, &["tls.curve_preferences"], LIST, "Curves, in order of preference; `trunkline --help_tls` lists them (default: all)"),
    part(TLS, &["tls.pinned_certs"], LIST,
        "Public keys that client certificates may have: the SHA-256 of each (DER), in hexadecimal (default: any)"),
    part(TLS, &["tls.connection_rate_limit"], INTEGER, "Handshakes that may begin in a second; 0, any number").default("0")
        .refused(),
    part(TLS, &["tls.verify_cert_and_check_known_urls"], SWITCH, "In `cluster` and `gateway` only: whether the certificate of a server must name the host of a configured URL")
        .default("false"),
    part(TLS, &["tls.insecure"], SWITCH, "Whether any certificate of a dialled server is accepted"),
    key(&["tls.cert_store"]),
    key(&["tls.cert_match_by"]),
    key(&["tls.cert_match"]),
    key(&["tls.ca_certs_match"]),
    switch(&["tls.cert_match_skip_invalid"]),
    switch(&["tls.ocsp_peer"]),

    part(WEBSOCKET, &["websocket.listen"], ADDRESS, "WebSocket listen address as host:port").refused(),
    part(WEBSOCKET, &["websocket.host", "websocket.net"], TEXT, "Address for WebSocket clients").default("0.0.0.0").refused(),
    part(WEBSOCKET, &["websocket.port"], INTEGER, "Port for WebSocket clients, -1 for any free port (default: none)").refused(),
    part(WEBSOCKET, &["websocket.advertise"], TEXT, "Address that other servers advertise to clients").refused(),
    part(WEBSOCKET, &["websocket.tls"], MAP, "TLS of this port; its keys are above"),
    part(WEBSOCKET, &["websocket.no_tls"], SWITCH, "Whether the port may work without `tls`").default("false").refused(),
    part(WEBSOCKET, &["websocket.same_origin"], SWITCH, "Whether only pages from the address of this port may connect")
        .default("false").refused(),
    part(WEBSOCKET, &["websocket.allowed_origins", "websocket.allowed_origin", "websocket.allow_origins", "websocket.allow_origin",
        "websocket.origins", "websocket.origin"], TEXTS,
        "Origins whose pages may connect, such as `https://example.com` (default: all)").refused(),
    part(WEBSOCKET, &["websocket.compression", "websocket.compress"], SWITCH, "Whether clients may ask for compressed messages")
        .default("false").refused(),
    part(WEBSOCKET, &["websocket.http2"], SWITCH, "Whether clients with TLS may use HTTP/2 (RFC 8441); only Trunkline has it").default("false").refused(),
    part(WEBSOCKET, &["websocket.handshake_timeout"], DURATION, "Time that TLS and the request may take together").default("10s")
        .seconds(Seconds::Plain { unwarned_max: Duration::MAX }).refused(),
    part(WEBSOCKET, &["websocket.authorization", "websocket.authentication"], MAP,
        "One user or token for WebSocket clients, instead of the server's: a map with the next four keys").refused(),
    part(WEBSOCKET, &["websocket_authorization.user", "websocket_authorization.username"], TEXT, "In `authorization`: name").refused(),
    part(WEBSOCKET, &["websocket_authorization.password", "websocket_authorization.pass"], TEXT, "In `authorization`: password").refused(),
    part(WEBSOCKET, &["websocket_authorization.token"], TEXT, "In `authorization`: a token instead of a name and a password").refused(),
    part(WEBSOCKET, &["websocket_authorization.timeout"], SECONDS, "In `authorization`: timeout for client authentication")
        .seconds(Seconds::Plain { unwarned_max: Duration::MAX }).refused(),
    part(WEBSOCKET, &["websocket.no_auth_user"], TEXT, "User of WebSocket clients that connect without credentials").refused(),
    part(WEBSOCKET, &["websocket.jwt_cookie"], TEXT, "Cookie with the JWT of the user, in operator mode").refused(),
    part(WEBSOCKET, &["websocket.user_cookie"], TEXT, "Cookie with the name of the user, for clients that send none").refused(),
    part(WEBSOCKET, &["websocket.pass_cookie"], TEXT, "Cookie with the password").refused(),
    part(WEBSOCKET, &["websocket.token_cookie"], TEXT, "Cookie with the token").refused(),
    part(WEBSOCKET, &["websocket.headers"], MAP, "Additional headers of the response that accepts a client, with their values").refused(),
    part(WEBSOCKET, &["websocket.ping_interval"], DURATION, "Interval between PINGs to an idle WebSocket client (default: the server's)").refused(),

    part(MQTT, &["mqtt.listen"], ADDRESS, "MQTT listen address as host:port").refused(),
    part(MQTT, &["mqtt.host", "mqtt.net"], TEXT, "Address for MQTT clients").default("0.0.0.0").refused(),
    part(MQTT, &["mqtt.port"], INTEGER, "Port for MQTT clients, -1 for any free port (default: none)").refused(),
    part(MQTT, &["mqtt.tls"], MAP, "TLS of this port; its keys are above"),
    part(MQTT, &["mqtt.authorization", "mqtt.authentication"], MAP,
        "One user or token for MQTT clients, instead of the server's: a map with the next four keys").refused(),
    part(MQTT, &["mqtt_authorization.user", "mqtt_authorization.username"], TEXT, "In `authorization`: name").refused(),
    part(MQTT, &["mqtt_authorization.password", "mqtt_authorization.pass"], TEXT, "In `authorization`: password").refused(),
    part(MQTT, &["mqtt_authorization.token"], TEXT, "In `authorization`: a token, which clients send as their password").refused(),
    part(MQTT, &["mqtt_authorization.timeout"], SECONDS, "In `authorization`: timeout for client authentication")
        .seconds(Seconds::Plain { unwarned_max: Duration::MAX }).refused(),
    part(MQTT, &["mqtt.no_auth_user"], TEXT, "User of MQTT clients that connect without credentials").refused(),
    part(MQTT, &["mqtt.ack_wait", "mqtt.ackwait"], DURATION,
        "Time after which a persistent session of 3.1.1 gets unacknowledged messages again").default("30s"),
    part(MQTT, &["mqtt.js_api_timeout", "mqtt.api_timeout"], DURATION, "Time that a client waits for the stream of sessions").default("5s"),
    part(MQTT, &["mqtt.max_ack_pending", "mqtt.max_pending", "mqtt.max_inflight"], INTEGER,
        "Unacknowledged messages of QoS 1 and 2 that a client may have").default("1024"),
    part(MQTT, &["mqtt.js_domain"], TEXT, "Domain with the stream of sessions, for a leaf node without JetStream").refused(),
    part(MQTT, &["mqtt.stream_replicas"], INTEGER, "Replicas of a new stream of sessions (default: one for each entry of `routes`, at most 3)"),
    part(MQTT, &["mqtt.session_stores"], INTEGER, "Streams over which the topics of each account are spread, at most 32. The number cannot be lowered; only Trunkline has it")
        .default("1"),
    part(MQTT, &["mqtt.reject_qos2_publish"], SWITCH, "Whether a client that publishes with QoS 2 is closed").default("false"),
    part(MQTT, &["mqtt.downgrade_qos2_subscribe"], SWITCH, "Whether subscriptions get QoS 1 at most").default("false"),
    part(MQTT, &["mqtt.max_session_bytes"], SIZE, "Bytes in the queue of one session, beyond which its oldest messages are dropped; only Trunkline has it")
        .default("1GB"),
    part(MQTT, &["mqtt.max_session_expiry"], DURATION, "Maximum time that a session outlives its connection; only Trunkline has it (default: no limit)"),
    ignored(&["mqtt.consumer_replicas"], Expected::Integer, NO_CONSUMERS),
    ignored(&["mqtt.consumer_memory_storage"], Expected::Boolean, NO_CONSUMERS),
    part(MQTT, &["mqtt.consumer_inactive_threshold", "mqtt.consumer_auto_cleanup"], DURATION, "Has no effect; see `max_session_expiry`"),

    part(GATEWAY, &["http_gateway.listen"], ADDRESS, "Address and port, or a port on all addresses; -1 for a free port").refused(),
    part(GATEWAY, &["http_gateway.tls"], MAP, "TLS of this port; its keys are above"),
    part(GATEWAY, &["http_gateway.no_tls"], SWITCH, "Whether the port may work without `tls`").default("false").refused(),
    part(GATEWAY, &["http_gateway.allowed_origins"], TEXTS,
        "Origins whose pages may send requests, such as `https://example.com` (default: none)").refused(),

    part(CONSOLE, &["console.listen"], ADDRESS, "Address and port, or a port on 127.0.0.1; -1 for a free port").refused(),
    part(CONSOLE, &["console.tls"], MAP, "TLS of this port; its keys are above"),
    part(CONSOLE, &["console.allowed_origins"], TEXTS,
        "URLs with a host name under which browsers open the console, such as `https://console.example.com` for a reverse proxy \
        (default: only IP addresses, `localhost` and the host in `listen`)"),

    part(CLUSTER, &["cluster.name"], TEXT, "Name of the cluster, the same on all of its servers (default: the servers agree on one)").refused(),
    part(CLUSTER, &["cluster.listen"], ADDRESS, "Route listen address as host:port").refused(),
    part(CLUSTER, &["cluster.host", "cluster.net"], TEXT, "Address for routes").default("0.0.0.0").refused(),
    part(CLUSTER, &["cluster.port"], INTEGER, "Port for routes, -1 for any free port (default: none)").refused(),
    part(CLUSTER, &["cluster.routes"], LIST, "URLs of servers to dial, such as `nats-route://user:password@host:6222`; the others are discovered"),
    part(CLUSTER, &["cluster.advertise", "cluster.cluster_advertise"], TEXT, "Address at which other servers reach this port"),
    part(CLUSTER, &["cluster.no_advertise"], SWITCH, "Whether the addresses of servers are kept from clients").default("false"),
    part(CLUSTER, &["cluster.connect_retries"], INTEGER, "How often a server that is not in `routes` is dialled again; 0, for ten minutes").default("0"),
    part(CLUSTER, &["cluster.connect_backoff"], SWITCH, "Whether the pause between dials of a server in `routes` grows from 1 to 30 seconds").default("false"),
    part(CLUSTER, &["cluster.authorization"], MAP, "How other servers log in: a map with the next keys"),
    part(CLUSTER, &["cluster_authorization.user", "cluster_authorization.username"], TEXT, "In `authorization`: name"),
    part(CLUSTER, &["cluster_authorization.password", "cluster_authorization.pass"], TEXT, "In `authorization`: password, or its bcrypt hash"),
    part(CLUSTER, &["cluster_authorization.timeout"], SECONDS, "In `authorization`: time within which a server must log in").default("2s")
        .seconds(Seconds::Plain { unwarned_max: Duration::from_secs(60) }),
    part(CLUSTER, &["cluster_authorization.permissions", "cluster_authorization.default_permissions", "cluster_authorization.default_permission"], MAP,
        "In `authorization`: the legacy location of `permissions`"),
    part(CLUSTER, &["cluster_authorization.users"], LIST, "In `authorization`: an error, as in nats-server"),
    part(CLUSTER, &["cluster_authorization.token"], TEXT, "In `authorization`: an error, as in nats-server"),
    part(CLUSTER, &["cluster_authorization.auth_callout", "cluster_authorization.auth_hook"], MAP, "In `authorization`: an error, as in nats-server"),
    part(CLUSTER, &["cluster.permissions"], MAP, "Subjects that this server asks other servers for (`import`), and sends to them (`export`)"),
    part(CLUSTER, &["cluster.tls"], MAP, "TLS of routes, with certificates on both ends; its keys are above"),
    part(CLUSTER, &["cluster.pool_size"], INTEGER, "Connections to each other server, which share the accounts; -1, one for all").default("3"),
    part(CLUSTER, &["cluster.accounts"], TEXTS, "Accounts with dedicated connections, besides the system account"),
    part(CLUSTER, &["cluster.compression"], MODE_OR_MAP,
        "`off`, `accept`, `s2_fast`, `s2_better`, `s2_best` or `s2_auto`, for new connections; or a map with the next two keys")
        .default("accept"),
    part(CLUSTER, &["compression.mode"], TEXT, "In `compression`: the mode"),
    part(CLUSTER, &["compression.rtt_thresholds", "compression.thresholds", "compression.rtts", "compression.rtt"], LIST,
        "In `compression`: `s2_auto` compresses if a round trip takes longer than the first duration (default: 10ms)"),
    part(CLUSTER, &["cluster.ping_interval"], DURATION, "Time between PINGs to a server; at most 30s (default: the server's, at most 5s)"),
    part(CLUSTER, &["cluster.ping_max"], INTEGER, "Unanswered PINGs before a route is closed as stale (default: the server's)"),
    part(CLUSTER, &["cluster.write_deadline"], DURATION, "Time that writes to a route may stall before it is closed (default: the server's)"),
    part(CLUSTER, &["cluster.write_timeout"], TEXT, "No effect: a route stays open while writes progress"),
    part(CLUSTER, &["cluster.accept_clients_after"], TEXT,
        "`synced`: at the start, clients wait up to 5s for the subscriptions of the servers in `routes`; only Trunkline has it").default("at_once"),
    part(CLUSTER, &["cluster.max_pending"], SIZE, "Bytes waiting for one route at which its messages are dropped; only Trunkline has it").default("256MB"),
    part(CLUSTER, &["cluster.max_interest"], SIZE, "Memory for the subscriptions that one route announces; only Trunkline has it").default("1GB"),

    part(GATEWAYS, &["gateway.name"], TEXT, "Name of this cluster").refused(),
    part(GATEWAYS, &["gateway.listen"], ADDRESS, "Gateway listen address as host:port").refused(),
    part(GATEWAYS, &["gateway.host", "gateway.net"], TEXT, "Address for gateways").default("0.0.0.0").refused(),
    part(GATEWAYS, &["gateway.port"], INTEGER, "Port for gateways, -1 for any free port").refused(),
    part(GATEWAYS, &["gateway.advertise"], TEXT, "Address at which other clusters reach this port"),
    part(GATEWAYS, &["gateway.gateways"], LIST, "Clusters to dial: maps with the next three keys. The others are discovered"),
    part(GATEWAYS, &["remote_gateway.name"], TEXT, "In `gateways`: name of the cluster"),
    part(GATEWAYS, &["remote_gateway.urls", "remote_gateway.url"], TEXTS, "In `gateways`: URLs such as `nats://user:password@host:7222`"),
    part(GATEWAYS, &["remote_gateway.tls"], MAP, "In `gateways`: TLS for connecting to this cluster (default: that of the block)"),
    part(GATEWAYS, &["gateway.reject_unknown_cluster", "gateway.reject_unknown"], SWITCH, "Whether only the clusters in `gateways` get connections")
        .default("false"),
    part(GATEWAYS, &["gateway.connect_retries"], INTEGER, "How often a cluster that is not in `gateways` is dialled again").default("0"),
    part(GATEWAYS, &["gateway.connect_backoff"], SWITCH, "Whether the pause between dials grows from 1 to 30 seconds").default("false"),
    part(GATEWAYS, &["gateway.authorization"], MAP, "How other clusters log in: a map with the next keys"),
    part(GATEWAYS, &["gateway_authorization.user", "gateway_authorization.username"], TEXT, "In `authorization`: name"),
    part(GATEWAYS, &["gateway_authorization.password", "gateway_authorization.pass"], TEXT, "In `authorization`: password, or its bcrypt hash"),
    part(GATEWAYS, &["gateway_authorization.timeout"], SECONDS, "In `authorization`: time within which a server must log in").default("2s")
        .seconds(Seconds::Plain { unwarned_max: Duration::from_secs(60) }),
    part(GATEWAYS, &["gateway_authorization.users"], LIST, "In `authorization`: an error, as in nats-server"),
    part(GATEWAYS, &["gateway_authorization.token"], TEXT, "In `authorization`: an error, as in nats-server"),
    part(GATEWAYS, &["gateway_authorization.auth_callout", "gateway_authorization.auth_hook"], MAP, "In `authorization`: an error, as in nats-server"),
    part(GATEWAYS, &["gateway.tls"], MAP, "TLS of gateways, with certificates on both ends; its keys are above"),
    part(GATEWAYS, &["gateway.write_deadline"], DURATION, "Time that writes to a gateway may stall before it is closed (default: the server's)"),
    part(GATEWAYS, &["gateway.write_timeout"], TEXT, "No effect: a gateway stays open while writes progress"),

    part(LEAFNODES, &["leafnodes.listen"], ADDRESS, "Leaf node listen address as host:port").refused(),
    part(LEAFNODES, &["leafnodes.host", "leafnodes.net"], TEXT, "Address for leaf nodes").default("0.0.0.0").refused(),
    part(LEAFNODES, &["leafnodes.port"], INTEGER, "Port for leaf nodes, -1 for any free port (default: none)").refused(),
    part(LEAFNODES, &["leafnodes.advertise", "leafnodes.leafnode_advertise"], TEXT, "Address at which leaf nodes reach this port"),
    part(LEAFNODES, &["leafnodes.no_advertise"], SWITCH, "Whether the address of this server is kept from leaf nodes").default("false"),
    part(LEAFNODES, &["leafnodes.tls"], MAP, "TLS of this port; its keys are above"),
    part(LEAFNODES, &["leafnodes.authorization"], MAP, "How leaf nodes log in: a map with the next keys (default: as clients do)"),
    part(LEAFNODES, &["leaf_authorization.user", "leaf_authorization.username"], TEXT, "In `authorization`: name"),
    part(LEAFNODES, &["leaf_authorization.password", "leaf_authorization.pass"], TEXT, "In `authorization`: password, or its bcrypt hash"),
    part(LEAFNODES, &["leaf_authorization.nkey"], TEXT, "In `authorization`: public nkey (`U…`), instead of name and password"),
    part(LEAFNODES, &["leaf_authorization.account"], TEXT, "In `authorization`: account of this user; on a server without users, of all leaf nodes")
        .default("$G"),
    part(LEAFNODES, &["leaf_authorization.timeout"], SECONDS, "In `authorization`: time within which a leaf node must log in").default("2s")
        .seconds(Seconds::Plain { unwarned_max: Duration::from_secs(60) }),
    part(LEAFNODES, &["leaf_authorization.proxy_required"], SWITCH, "In `authorization`: whether its users must come through a trusted proxy"),
    part(LEAFNODES, &["leaf_authorization.users"], LIST, "In `authorization`: several users, each a map with the next four keys"),
    part(LEAFNODES, &["leaf_user.user", "leaf_user.username"], TEXT, "In `users`: name"),
    part(LEAFNODES, &["leaf_user.password", "leaf_user.pass"], TEXT, "In `users`: password, or its bcrypt hash"),
    part(LEAFNODES, &["leaf_user.account"], TEXT, "In `users`: account").default("$G"),
    part(LEAFNODES, &["leaf_user.proxy_required"], SWITCH, "In `users`: whether the leaf node must come through a trusted proxy"),
    part(LEAFNODES, &["leafnodes.min_version", "leafnodes.minimum_version"], TEXT, "Minimum leaf node version, 2.8.0 or later (default: any)"),
    part(LEAFNODES, &["leafnodes.compression"], MODE_OR_MAP, "For accepted leaf nodes; as in `cluster`").default("s2_auto"),
    part(LEAFNODES, &["leafnodes.isolate_leafnode_interest", "leafnodes.isolate"], SWITCH,
        "Whether the subscriptions of a leaf node are kept from other leaf nodes").default("false"),
    part(LEAFNODES, &["leafnodes.write_deadline"], DURATION, "Time that writes to a leaf node may stall before it is closed (default: the server's)"),
    part(LEAFNODES, &["leafnodes.write_timeout"], TEXT, "No effect: a leaf node stays open while writes progress"),
    part(LEAFNODES, &["leafnodes.max_pending"], SIZE, "Bytes that may wait for one leaf node; only Trunkline has it").default("64MB"),
    part(LEAFNODES, &["leafnodes.max_interest"], SIZE, "Memory for the subscriptions that one leaf node announces; only Trunkline has it").default("512MB"),
    part(LEAFNODES, &["leafnodes.remotes"], LIST, "Servers to dial as a leaf node; their keys are below"),
    part(LEAFNODES, &["leafnodes.reconnect", "leafnodes.reconnect_delay", "leafnodes.reconnect_interval"], DURATION,
        "Shortest pause between dials of a remote. While the hub answers but gives no link, it grows to 30 times as much, up to 30s").default("1s"),
    part(LEAFNODES, &["leafnodes.dial_timeout"], DURATION, "Time for connecting to a remote").default("1s"),

    part(REMOTE, &["remote.urls", "remote.url"], TEXTS,
        "URLs of one cluster, such as `nats-leaf://user:password@host:7422`; `tls://`, `ws://` and `wss://` work too"),
    part(REMOTE, &["remote.no_randomize", "remote.dont_randomize"], SWITCH, "Whether the URLs are tried in their order").default("false"),
    part(REMOTE, &["remote.ignore_discovered_servers"], SWITCH, "Whether only these URLs are dialled, and no other servers of their cluster").default("false"),
    part(REMOTE, &["remote.account", "remote.local"], TEXT, "The account of this server that is connected").default("$G"),
    part(REMOTE, &["remote.credentials", "remote.creds"], TEXT, "File with a user's JWT and seed. It is read on each connection attempt"),
    part(REMOTE, &["remote.nkey", "remote.seed"], TEXT, "Seed of a user (`SU…`), instead of `credentials`"),
    part(REMOTE, &["remote.tls"], MAP, "TLS for outbound connections; its keys are above. A certificate is optional"),
    part(REMOTE, &["remote.hub"], SWITCH, "Whether this server is the hub, although it dials").default("false"),
    part(REMOTE, &["remote.deny_imports", "remote.deny_import"], SUBJECTS, "Subjects that this server does not accept from the remote"),
    part(REMOTE, &["remote.deny_exports", "remote.deny_export"], SUBJECTS, "Subjects that this server does not send to the remote"),
    part(REMOTE, &["remote.isolate_leafnode_interest", "remote.isolate"], SWITCH,
        "Whether the subscriptions of other leaf nodes are kept from the remote").default("false"),
    part(REMOTE, &["remote.request_isolation"], SWITCH, "Whether the remote is asked to keep back those of its other leaf nodes").default("false"),
    part(REMOTE, &["remote.compression"], MODE_OR_MAP, "As in `cluster`").default("s2_auto"),
    part(REMOTE, &["remote.ws_no_masking", "remote.websocket_no_masking"], SWITCH, "Whether WebSocket frames are unmasked, if the remote agrees")
        .default("false"),
    part(REMOTE, &["remote.ws_compression", "remote.ws_compress", "remote.websocket_compression", "remote.websocket_compress"], SWITCH,
        "Turns `compression` off, for proxies that read the frames of a WebSocket. Trunkline does not deflate them"),
    part(REMOTE, &["remote.jetstream_cluster_migrate", "remote.js_cluster_migrate"], SWITCH_OR_MAP,
        "No effect: streams keep their leaders while the connection is down"),
    part(REMOTE, &["remote.dial_timeout"], DURATION, "Connection timeout (default: that of the block)"),
    part(REMOTE, &["remote.first_info_timeout"], DURATION, "Time within which the remote must send its `INFO`").default("1s"),
    part(REMOTE, &["remote.disabled"], SWITCH, "Whether the remote is not dialled").default("false"),
    part(REMOTE, &["remote.proxy"], MAP, "An HTTP proxy to connect through: a map with the next keys"),
    part(REMOTE, &["remote_proxy.url"], TEXT, "In `proxy`: `http://host:port` or `https://host:port`"),
    part(REMOTE, &["remote_proxy.username"], TEXT, "In `proxy`: name"),
    part(REMOTE, &["remote_proxy.password"], TEXT, "In `proxy`: password"),
    part(REMOTE, &["remote_proxy.timeout"], DURATION, "In `proxy`: timeout for connecting and for its response (default: `dial_timeout`)"),
    part(REMOTE, &["remote_proxy.tls"], MAP, "In `proxy`: TLS of an `https://` proxy"),

    part(PROXIES, &["proxies.trusted"], LIST, "Trusted proxies: maps with the `key` of each"),
    part(PROXIES, &["proxy.key", "proxy.public_key"], TEXT, "The proxy's public nkey"),

    part(FLOW, &["rate_limits.connection"], MAP, "Rate limit of each individual connection"),
    part(FLOW, &["rate_limits.users"], MAP, "Names of users, each with a rate limit for all its connections"),
    part(FLOW, &["rate_limits.accounts"], MAP, "Names of accounts, each with a rate limit for all its connections"),
    part(FLOW, &["rate.msgs"], INTEGER, "In a rate: messages per second (default: no limit)"),
    part(FLOW, &["rate.bytes"], SIZE, "In a rate: bytes per second (default: no limit)"),
    part(FLOW, &["slow_consumers.users"], MAP, "Names of users, each with `close`, `drop_oldest` or `keep_last`"),
    part(FLOW, &["slow_consumers.accounts"], MAP, "The same for accounts; a user's own policy takes precedence"),
];

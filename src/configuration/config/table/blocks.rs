//! The table rows for the fields of blocks: users, permissions, accounts, TLS.
//!
//! *Control path.* No I/O. The part of a key before the dot is its *section*, which names a type of
//! block wherever that block appears in a file. If a field has several keys, parsers and
//! documentation use the first.

use super::refused::{ignored, key, switch};
use super::row::{
    BareNumber, Group, IgnoredType, OptionKind, Reload, ReloadEffect, Row, Shape, ValueType,
    blank_row,
};
use std::time::Duration;

pub(super) const TEXT: Shape = Shape {
    types: &[ValueType::Text],
    description: "a text",
};
pub(super) const MAP: Shape = Shape {
    types: &[ValueType::Map],
    description: "a map",
};
pub(super) const LIST: Shape = Shape {
    types: &[ValueType::List],
    description: "a list",
};
pub(super) const LIST_OR_MAP: Shape = Shape {
    types: &[ValueType::List, ValueType::Map],
    description: "a map or a list of names",
};
pub(super) const SWITCH_TEXT_OR_MAP: Shape = Shape {
    types: &[ValueType::Boolean, ValueType::Text, ValueType::Map],
    description: "enabled, disabled or a map",
};
const TEXT_OR_INTEGER: Shape = Shape {
    types: &[ValueType::Text, ValueType::Integer],
    description: "a name or a number",
};
const SWITCH: Shape = Shape {
    types: &[ValueType::Boolean],
    description: "true or false",
};
const INTEGER: Shape = Shape {
    types: &[ValueType::Integer],
    description: "a whole number",
};
const ADDRESS: Shape = Shape {
    types: &[ValueType::Text, ValueType::Integer],
    description: "a port or host:port",
};
pub(super) const ADDRESS_OR_MAP: Shape = Shape {
    types: &[ValueType::Text, ValueType::Integer, ValueType::Map],
    description: "a port, host:port or a map",
};
const SIZE: Shape = Shape {
    types: &[ValueType::Integer],
    description: "a size such as 512k or 8MB",
};
const SIZE_OR_TEXT: Shape = Shape {
    types: &[ValueType::Integer, ValueType::Text],
    description: "a size such as 512k or 8MB",
};
const DURATION: Shape = Shape {
    types: &[ValueType::Text, ValueType::Integer],
    description: "a duration such as \"2m\"",
};
const DURATION_OR_ALWAYS: Shape = Shape {
    types: &[ValueType::Text, ValueType::Integer],
    description: "always, or a duration such as \"2m\"",
};
pub(in crate::config) const TEXTS: Shape = Shape {
    types: &[ValueType::Text, ValueType::List],
    description: "a text or a list of texts",
};
const SUBJECTS: Shape = Shape {
    types: &[ValueType::Text, ValueType::List],
    description: "a subject or a list of subjects",
};
const RULES: Shape = Shape {
    types: &[ValueType::Text, ValueType::List, ValueType::Map],
    description: "a subject, a list of subjects, or a map with allow and deny",
};
const SWITCH_OR_SUBJECTS: Shape = Shape {
    types: &[ValueType::Boolean, ValueType::Text, ValueType::List],
    description: "true, false, a subject or a list of subjects",
};
const SWITCH_OR_MAP: Shape = Shape {
    types: &[ValueType::Boolean, ValueType::Map],
    description: "true, false or a map",
};
const SUBJECT_OR_MAP: Shape = Shape {
    types: &[ValueType::Text, ValueType::Map],
    description: "a subject or a map",
};
pub(super) const TEXT_OR_MAP: Shape = Shape {
    types: &[ValueType::Text, ValueType::Map],
    description: "a text or a map",
};
const PERCENT: Shape = Shape {
    types: &[ValueType::Integer, ValueType::Text],
    description: "a number of 1 to 100, or a percentage in quotes",
};

const PERCENT_OR_ZERO: Shape = Shape {
    types: &[ValueType::Integer, ValueType::Text],
    description: "a number of 0 to 100, or a percentage in quotes",
};

const MODE_OR_MAP: Shape = Shape {
    types: &[ValueType::Boolean, ValueType::Text, ValueType::Map],
    description: "a mode, true, false or a map",
};
const SECONDS: Shape = Shape {
    types: &[ValueType::Integer, ValueType::Float, ValueType::Text],
    description: "a duration such as \"2s\", or seconds",
};
/// A peer timeout may be a bare number of seconds. The warning above one hour catches `2m` without
/// quotes, which is the number two million.
const PEER_TIMEOUT_SECONDS: BareNumber = BareNumber::Plain {
    warn_above: Duration::from_secs(3600),
};
const SWITCH_OR_TEXT: Shape = Shape {
    types: &[ValueType::Boolean, ValueType::Text],
    description: "true, false, auto or a duration in quotes",
};

/// A row for one field of a block. Each key has the form `section.key`, and `heading` is where the
/// documentation lists it.
const fn field_row(
    heading: &'static str,
    keys: &'static [&'static str],
    shape: Shape,
    help: &'static str,
) -> Row {
    Row {
        group: Group::Part(heading),
        keys,
        help,
        reload: Reload::Delegated(ReloadEffect::Applied),
        ..blank_row(OptionKind::Part(shape))
    }
}

impl Row {
    const fn default(self, default: &'static str) -> Row {
        Row { default, ..self }
    }

    const fn seconds(self, seconds: BareNumber) -> Row {
        Row { seconds, ..self }
    }

    /// Marks the field as not reloadable. The enclosing block's row does the comparison.
    const fn not_reloadable(self) -> Row {
        Row {
            reload: Reload::Delegated(ReloadEffect::Rejected),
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
    FLOW,
    RESOLVER,
    CALLOUT,
    OIDC,
    JETSTREAM,
    TLS,
    WEBSOCKET,
    MQTT,
    HTTP_GATEWAY,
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
const HTTP_GATEWAY: &str = "HTTP gateway, in `http_gateway`";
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
    field_row(USER, &["user.user", "user.username"], TEXT, "Name"),
    field_row(USER, &["user.password", "user.pass"], TEXTS, "Password, or its bcrypt hash; during a rotation, a list of two"),
    field_row(USER, &["user.nkey"], TEXT, "Public nkey of the user (`U…`), instead of name and password"),
    field_row(USER, &["user.permissions", "user.permission", "user.authorization"], MAP,
        "What the user may do (default: everything)"),
    field_row(USER, &["user.allowed_connection_types", "user.connection_types", "user.clients"], TEXTS,
        "How the user may connect: `STANDARD`, `WEBSOCKET`, `LEAFNODE`, `LEAFNODE_WS`, `MQTT`, `MQTT_WS`, `IN_PROCESS`, `HTTP` \
         (default: any way)"),
    field_row(USER, &["user.proxy_required"], SWITCH, "Whether the client must come through a trusted proxy"),
    field_row(USER, &["user.peer_user"], TEXT_OR_INTEGER,
        "Instead of a password: the Linux user (name or number) whose processes may log in as this user over the Unix socket"),
    field_row(USER, &["user.peer_group"], TEXT_OR_INTEGER,
        "Instead of a password, or in addition to `peer_user`: the Linux group that the process must be in"),

    field_row(PERMISSIONS, &["permissions.publish", "permissions.pub", "permissions.import"], RULES,
        "Subjects that may be published to"),
    field_row(PERMISSIONS, &["permissions.subscribe", "permissions.sub", "permissions.export"], RULES,
        "Subjects that may be subscribed to; `orders.> workers` allows it in the queue group `workers` only"),
    field_row(PERMISSIONS, &["permissions.allow_responses", "permissions.publish_allow_responses"], SWITCH_OR_MAP,
        "Whether the client may reply to messages that it received; without `publish` it may publish nothing else"),
    field_row(PERMISSIONS, &["permissions.streams"], MAP,
        "Grants: for each name of a stream, a list of rights or a map with the rights as keys; only Trunkline has them"),
    field_row(PERMISSIONS, &["permissions.buckets"], MAP, "The same for key-value buckets"),
    field_row(PERMISSIONS, &["permissions.object_stores"], MAP, "The same for object stores"),
    field_row(PERMISSIONS, &["grant.read"], SWITCH_OR_SUBJECTS,
        "In a grant: gets, watchers and ephemeral consumers, for all or for these subjects or keys"),
    field_row(PERMISSIONS, &["grant.consume"], SWITCH_OR_SUBJECTS, "In a grant: durable consumers, with their acks"),
    field_row(PERMISSIONS, &["grant.write"], SWITCH_OR_SUBJECTS, "In a grant: publishes, puts and deletes of keys or objects"),
    field_row(PERMISSIONS, &["grant.manage"], SWITCH_OR_SUBJECTS,
        "In a grant: creating, changing, purging and deleting the stream and any of its consumers"),
    field_row(PERMISSIONS, &["rules.allow"], SUBJECTS, "In `publish` and `subscribe`: allowed subjects (default: all)"),
    field_row(PERMISSIONS, &["rules.deny"], SUBJECTS, "In `publish` and `subscribe`: denied subjects, even if `allow` lists them"),
    field_row(PERMISSIONS, &["responses.max", "responses.max_msgs", "responses.max_messages", "responses.max_responses"],
        INTEGER, "In `allow_responses`: how many replies to each message; below 0, any number").default("1"),
    field_row(PERMISSIONS, &["responses.expires", "responses.expiration", "responses.ttl"], TEXT,
        "In `allow_responses`: how long replies are allowed; below 0, without end").default("2m"),

    field_row(ACCOUNT, &["account.users"], LIST, "Users of the account"),
    field_row(ACCOUNT, &["account.exports"], LIST, "Subjects that other accounts may import"),
    field_row(ACCOUNT, &["account.imports"], LIST, "Subjects that are imported from other accounts"),
    field_row(ACCOUNT, &["account.mappings", "account.maps"], MAP,
        "Subject mappings for published messages: from one subject to another, or to a list of weighted destinations"),
    field_row(ACCOUNT, &["account.nkey"], TEXT, "Public nkey of the account (`A…`)"),
    field_row(ACCOUNT, &["account.default_permissions"], MAP, "Default permissions for the account's users that have none"),
    field_row(ACCOUNT, &["account.stamp_sender"], SWITCH,
        "Whether each message of a client gets the header `Nats-Sender` with its user; only Trunkline has it").default("false"),
    field_row(ACCOUNT, &["account.limits"], MAP, "Limits of the account: a map with the next four keys"),
    field_row(ACCOUNT, &["limits.max_connections", "limits.max_conn"], INTEGER,
        "Connections of the account at one time, -1 for any number").default("-1"),
    field_row(ACCOUNT, &["limits.max_subscriptions", "limits.max_subs"], INTEGER,
        "Subscriptions of one connection, -1 for any number").default("-1"),
    field_row(ACCOUNT, &["limits.max_payload", "limits.max_pay"], INTEGER, "Largest message, -1 for the server's limit").default("-1"),
    field_row(ACCOUNT, &["limits.max_leafnodes", "limits.max_leafs"], INTEGER, "Leaf nodes, -1 for any number").default("-1"),
    field_row(ACCOUNT, &["account.msg_trace", "account.trace_dest"], SUBJECT_OR_MAP,
        "Subject for traces of messages with a sampled `traceparent` header; or a map with the next two keys"),
    field_row(ACCOUNT, &["trace.dest"], TEXT, "In `msg_trace`: the subject"),
    field_row(ACCOUNT, &["trace.sampling"], PERCENT, "In `msg_trace`: the percentage of these messages that is traced").default("100"),
    field_row(ACCOUNT, &["account.jetstream"], SWITCH_TEXT_OR_MAP, "Whether the account has JetStream, or a map with its limits: the next keys")
        .default("disabled"),
    field_row(ACCOUNT, &["account_jetstream.max_memory", "account_jetstream.max_mem", "account_jetstream.mem", "account_jetstream.memory"], SIZE,
        "In `jetstream`: bytes of all memory streams, -1 for any number").default("-1"),
    field_row(ACCOUNT, &["account_jetstream.max_file", "account_jetstream.max_store", "account_jetstream.max_disk", "account_jetstream.store",
        "account_jetstream.disk"], SIZE, "In `jetstream`: bytes of all file streams, -1 for any number").default("-1"),
    field_row(ACCOUNT, &["account_jetstream.max_streams", "account_jetstream.streams"], INTEGER,
        "In `jetstream`: streams, -1 for any number").default("-1"),
    field_row(ACCOUNT, &["account_jetstream.max_consumers", "account_jetstream.consumers"], INTEGER,
        "In `jetstream`: consumers of one stream, -1 for any number").default("-1"),
    field_row(ACCOUNT, &["account_jetstream.max_ack_pending"], INTEGER,
        "In `jetstream`: messages that one consumer may have without an ack, -1 for any number").default("-1"),
    field_row(ACCOUNT, &["account_jetstream.max_bytes_required", "account_jetstream.max_stream_bytes", "account_jetstream.max_bytes"], SWITCH,
        "In `jetstream`: whether each stream needs a `max_bytes`").default("false"),
    field_row(ACCOUNT, &["account_jetstream.memory_max_stream_bytes", "account_jetstream.mem_max_stream_bytes"], SIZE,
        "In `jetstream`: largest `max_bytes` of a memory stream, -1 for any").default("-1"),
    field_row(ACCOUNT, &["account_jetstream.disk_max_stream_bytes", "account_jetstream.store_max_stream_bytes"], SIZE,
        "In `jetstream`: largest `max_bytes` of a file stream, -1 for any").default("-1"),
    field_row(ACCOUNT, &["account_jetstream.durability"], TEXT,
        "In `jetstream`: `flushed` or `written`, unless the metadata of a stream says otherwise (default: as the server says)"),
    field_row(ACCOUNT, &["account_jetstream.consistent_reads"], SWITCH,
        "In `jetstream`: whether direct gets are consistent, unless the metadata of their stream says otherwise (default: as the server says)"),
    ignored(&["account_jetstream.cluster_traffic"], IgnoredType::Text, "replication always uses the system account"),

    field_row(EXPORT, &["export.stream"], TEXT, "Subjects whose messages other accounts may receive"),
    field_row(EXPORT, &["export.service"], TEXT, "Or subjects to which other accounts may send requests"),
    field_row(EXPORT, &["export.accounts"], TEXTS, "Accounts that may import it (default: all)"),
    field_row(EXPORT, &["export.account_token_position"], INTEGER,
        "Position, counted from 1, of the token that must be the name of the importing account; the subject has a `*` there"),
    field_row(EXPORT, &["export.response_type", "export.response"], TEXT,
        "Of a service: one response to a request (`singleton`), or several (`stream`, `chunked`)").default("singleton"),
    field_row(EXPORT, &["export.response_threshold", "export.threshold", "export.response_max_time", "export.response_time"],
        TEXT, "Of a service: how long the server waits for a response").default("2m"),
    field_row(EXPORT, &["export.latency"], SUBJECT_OR_MAP, "Of a service: subject for latency measurements; or a map with the next two keys"),
    field_row(EXPORT, &["latency.subject"], TEXT, "In `latency`: the subject"),
    field_row(EXPORT, &["latency.sampling"], PERCENT,
        "In `latency`: the percentage of requests that is measured; or `headers`, for requests whose headers ask for it").default("100"),
    field_row(EXPORT, &["export.allow_trace"], SWITCH, "Of a service: whether message traces continue in this account"),

    field_row(IMPORT, &["import.stream"], MAP, "Messages that another account exports: a map with the account and the subject"),
    field_row(IMPORT, &["import.service"], MAP, "Or a service that another account exports: a map with the account and the subject"),
    field_row(IMPORT, &["origin.account"], TEXT, "In `stream` and `service`: the exporting account"),
    field_row(IMPORT, &["origin.subject"], TEXT, "In `stream` and `service`: the subject in the exporting account"),
    field_row(IMPORT, &["import.to"], TEXT,
        "The subject in this account; `$1` or `{{wildcard(1)}}` stands for the first wildcard (default: the same subject)"),
    field_row(IMPORT, &["import.prefix"], TEXT, "Of a stream: a prefix for the subject, instead of `to`"),
    field_row(IMPORT, &["import.share"], SWITCH, "Of a service: whether the exporting account sees the requester's identity"),
    field_row(IMPORT, &["import.allow_trace"], SWITCH, "Of a stream: whether message traces continue in this account"),

    field_row(MAPPING, &["destination.destination", "destination.dest"], TEXT,
        "The new subject; `$1` stands for the first wildcard, and there are functions such as `{{partition(10,1)}}`"),
    field_row(MAPPING, &["destination.weight"], PERCENT_OR_ZERO, "Percentage of the messages; the rest keeps its subject"),
    field_row(MAPPING, &["destination.cluster"], TEXT, "Only on servers of this cluster"),

    field_row(RESOLVER, &["resolver.type"], TEXT, "`full`: all tokens are in files of a directory; `cache`: some are; or `memory`").not_reloadable(),
    field_row(RESOLVER, &["resolver.dir"], TEXT, "The directory").not_reloadable(),
    field_row(RESOLVER, &["resolver.allow_delete"], SWITCH, "Whether `$SYS.REQ.CLAIMS.DELETE` deletes accounts").default("false").not_reloadable(),
    field_row(RESOLVER, &["resolver.hard_delete"], SWITCH, "Whether the file of a deleted account is removed, and not renamed").default("false").not_reloadable(),
    field_row(RESOLVER, &["resolver.limit"], INTEGER, "Maximum files in the directory (default: unlimited; 1000 for a cache)").not_reloadable(),
    field_row(RESOLVER, &["resolver.interval"], TEXT, "Of a full resolver in a cluster: how often it asks the other servers for newer tokens").default("1m").not_reloadable(),
    field_row(RESOLVER, &["resolver.timeout"], TEXT, "Of a cache: how long the server waits for a token that it has asked for").default("1.9s").not_reloadable(),
    field_row(RESOLVER, &["resolver.ttl"], TEXT, "Of a cache: how long a file stays valid after its last use (default: forever)").not_reloadable(),
    field_row(RESOLVER, &["resolver_tls.ca_file"], TEXT, "In `resolver_tls`: file with trusted CAs (default: the system's CAs)").not_reloadable(),
    field_row(RESOLVER, &["resolver_tls.cert_file"], TEXT, "In `resolver_tls`: file with the certificate that the server presents").not_reloadable(),
    field_row(RESOLVER, &["resolver_tls.key_file"], TEXT, "In `resolver_tls`: file with its private key").not_reloadable(),
    field_row(RESOLVER, &["resolver_tls.insecure"], SWITCH, "In `resolver_tls`: whether any certificate is accepted").default("false").not_reloadable(),
    field_row(RESOLVER, &["resolver_tls.timeout"], SECONDS, "In `resolver_tls`: no effect, as in nats-server"),
    field_row(RESOLVER, &["resolver_tls.verify"], SWITCH, "In `resolver_tls`: no effect; only `insecure` turns the check off"),

    field_row(OIDC, &["oidc.issuer"], TEXT, "The claim `iss` of its tokens, and the URL for discovery"),
    field_row(OIDC, &["oidc.audience"], TEXTS, "The claim `aud` must have one of these; required"),
    field_row(OIDC, &["oidc.algorithms"], TEXTS,
        "Accepted signatures: `RS256`, `RS384`, `RS512`, `PS256`, `PS384`, `PS512`, `ES256`, `ES384`, `EdDSA`").default("RS256"),
    field_row(OIDC, &["oidc.keys_url"], TEXT, "URL of its JSON Web Key Set (default: by discovery)"),
    field_row(OIDC, &["oidc.keys_file"], TEXT, "File with its JSON Web Key Set, instead of a URL"),
    field_row(OIDC, &["oidc.ca_file"], TEXT, "CAs for HTTPS to the issuer (default: the system's CAs)"),
    field_row(OIDC, &["oidc.token_file"], TEXT, "File with a bearer token for the requests to the issuer, as Kubernetes requires"),
    field_row(OIDC, &["oidc.name_claim"], TEXT, "The claim with the name of the user").default("sub"),
    field_row(OIDC, &["oidc.name_prefix"], TEXT, "Prefix for each name, to distinguish the users of several issuers"),
    field_row(OIDC, &["oidc.rules"], LIST, "Who may log in: maps with the next four keys. The first matching rule applies"),
    field_row(OIDC, &["oidc_rule.claims"], MAP, "In a rule: claims, each with the value or the values of which it must have one"),
    field_row(OIDC, &["oidc_rule.account"], TEXT, "In a rule: the account").default("$G"),
    field_row(OIDC, &["oidc_rule.permissions"], MAP,
        "In a rule: permissions and grants, with `{{name}}` and `{{claim(NAME)}}` (default: those of the account)"),
    field_row(OIDC, &["oidc_rule.allowed_connection_types"], TEXTS, "In a rule: how its users may connect (default: any way)"),

    field_row(CALLOUT, &["callout.issuer"], TEXT, "Public account nkey with which the service signs users").not_reloadable(),
    field_row(CALLOUT, &["callout.auth_users", "callout.users"], LIST, "Names or nkeys of the service's own users; the server checks them itself").not_reloadable(),
    field_row(CALLOUT, &["callout.account", "callout.acc"], TEXT, "Account in which the service listens").default("$G").not_reloadable(),
    field_row(CALLOUT, &["callout.xkey", "callout.key"], TEXT, "Public xkey of the service; with it, requests are encrypted").not_reloadable(),
    field_row(CALLOUT, &["callout.allowed_accounts"], LIST,
        "Accounts whose configured users are delegated; the server checks the users of others itself (default: all)").not_reloadable(),

    field_row(JETSTREAM, &["jetstream.enabled", "jetstream.enable"], SWITCH, "Whether the server has JetStream").default("true"),
    field_row(JETSTREAM, &["jetstream.store_dir", "jetstream.store", "jetstream.storedir"], TEXT,
        "Directory for streams and consumers; it can also stand outside of the block").default("~/.local/share/trunkline").not_reloadable(),
    field_row(JETSTREAM, &["jetstream.max_memory_store", "jetstream.max_mem_store", "jetstream.max_mem"], SIZE_OR_TEXT,
        "Bytes of all memory streams (default: a quarter of `memory_limit`, or what the accounts' limits add up to). A reload cannot lower it"),
    field_row(JETSTREAM, &["jetstream.max_file_store", "jetstream.max_file"], SIZE_OR_TEXT,
        "Bytes of all file streams (default: three quarters of the free space of the disk). A reload cannot lower it"),
    field_row(JETSTREAM, &["jetstream.max_cache"], SIZE_OR_TEXT,
        "Bytes of memory for the messages of all file streams (default: 1/32 of `memory_limit`)"),
    field_row(JETSTREAM, &["jetstream.max_index"], SIZE_OR_TEXT,
        "Bytes of memory for the indexes of all streams (default: a quarter of `memory_limit`)"),
    field_row(JETSTREAM, &["jetstream.max_asset_memory"], SIZE_OR_TEXT,
        "Bytes of memory for all streams and consumers themselves (default: up to a quarter of `memory_limit`)"),
    field_row(JETSTREAM, &["jetstream.durability"], TEXT,
        "Whether a message is acknowledged when it is `flushed` to the disks of a majority, or already when it is `written` to their kernels. An account or the metadata of a stream can say otherwise").default("flushed"),
    field_row(JETSTREAM, &["jetstream.sync_interval", "jetstream.sync"], DURATION_OR_ALWAYS,
        "When written data goes to stable storage: before it is acknowledged (`always`), or at this interval. It has no effect in a cluster, or beside `durability`").default("always").not_reloadable(),
    field_row(JETSTREAM, &["jetstream.domain"], TEXT, "Name of this server's JetStream: clients also reach it at `$JS.<domain>.API`").not_reloadable(),
    field_row(JETSTREAM, &["jetstream.extension_hint"], TEXT,
        "`will_extend` lets a leaf node without JetStream and without a domain ask its hub through the system account. `no_extend` lets a leaf node keep its JetStream although the hub has its domain").not_reloadable(),
    field_row(JETSTREAM, &["jetstream.unique_tag"], TEXT,
        "In a cluster: the replicas of a stream go to servers that differ in the tag with this prefix, such as `az:`").not_reloadable(),
    field_row(JETSTREAM, &["jetstream.peer_timeout"], SECONDS,
        "In a cluster: another server counts as down when its process has said nothing for so long; at least 1s").default("4s")
        .seconds(PEER_TIMEOUT_SECONDS),
    field_row(JETSTREAM, &["jetstream.unreachable_timeout"], SECONDS,
        "In a cluster: another server counts as down when its machine has acknowledged no packet for so long; at least 1s").default("1s")
        .seconds(PEER_TIMEOUT_SECONDS),
    field_row(JETSTREAM, &["jetstream.on_lost_majority"], TEXT,
        "In a cluster, when most servers have come back without their data: `wait` for an operator, or `continue` from the best copy that is left, and report the loss. Give all servers the same value").default("wait"),
    field_row(JETSTREAM, &["jetstream.rebalance"], SWITCH,
        "In a cluster: whether replicas and leaders move by themselves, until the servers are about even. Give all servers the same value").default("false"),
    field_row(JETSTREAM, &["jetstream.rebalance_rate"], SIZE_OR_TEXT,
        "The bytes of replicas that rebalancing moves per second, on average").default("32MB"),
    field_row(JETSTREAM, &["jetstream.consistent_reads"], SWITCH,
        "Whether direct gets are consistent, unless their account or the metadata of their stream says otherwise. Give all servers of a cluster the same value").default("false"),
    field_row(JETSTREAM, &["jetstream.strict"], SWITCH, "Whether requests with unknown fields are rejected").default("true").not_reloadable(),
    field_row(JETSTREAM, &["jetstream.limits"], MAP, "Limits of each stream and consumer: a map with the next keys"),
    field_row(JETSTREAM, &["jetstream_limits.max_ack_pending"], INTEGER,
        "In `limits`: messages that a consumer may have without an ack; 0, any number").default("0"),
    field_row(JETSTREAM, &["jetstream_limits.max_request_batch"], INTEGER,
        "In `limits`: messages that one pull request may ask for; 0, any number").default("0"),
    field_row(JETSTREAM, &["jetstream_limits.duplicate_window"], DURATION,
        "In `limits`: longest time for which a stream remembers message ids; 0, any").default("0"),
    field_row(JETSTREAM, &["jetstream_limits.default_max_consumers"], INTEGER,
        "In `limits`: consumers of a stream, if neither the stream nor its account has a limit; -1, any number").default("1000"),
    field_row(JETSTREAM, &["jetstream_limits.max_ha_assets"], INTEGER,
        "In `limits`: streams with several replicas that one server of a cluster may have; 0, any number").default("0"),
    field_row(JETSTREAM, &["jetstream_limits.batch"], MAP, "In `limits`: limits of atomic and fast batches, a map with the next keys; 0 is the default"),
    field_row(JETSTREAM, &["jetstream_batch.max_inflight_per_stream"], INTEGER,
        "In `batch`: open batches of a stream, of each of the two kinds (default: 50 atomic and 1,000 fast ones)"),
    field_row(JETSTREAM, &["jetstream_batch.max_inflight_total"], INTEGER, "In `batch`: the same for all streams together (default: any number)"),
    field_row(JETSTREAM, &["jetstream_batch.max_msgs"], INTEGER, "In `batch`: messages of an atomic batch").default("1000"),
    field_row(JETSTREAM, &["jetstream_batch.timeout"], DURATION, "In `batch`: how long a batch waits for its next message").default("10s"),
    field_row(JETSTREAM, &["jetstream.max_buffered_size"], SIZE_OR_TEXT, "No effect: a stream pauses its publishers when backlogged"),
    field_row(JETSTREAM, &["jetstream.max_buffered_msgs"], INTEGER, "No effect, like the previous key"),
    field_row(JETSTREAM, &["jetstream.request_queue_limit"], INTEGER, "No effect, like the previous key"),
    field_row(JETSTREAM, &["jetstream.info_queue_limit"], INTEGER, "No effect, like the previous key"),
    field_row(JETSTREAM, &["jetstream.encryption_key", "jetstream.key", "jetstream.ek"], TEXT,
        "Encrypts the files of streams. Without this key they cannot be read").not_reloadable(),
    field_row(JETSTREAM, &["jetstream.prev_encryption_key", "jetstream.prev_key", "jetstream.prev_ek"], TEXT,
        "The previous key, for one start after `key` has changed").not_reloadable(),
    field_row(JETSTREAM, &["jetstream.cipher"], TEXT, "For new files: `chacha` or `aes`").default("chacha").not_reloadable(),
    field_row(JETSTREAM, &["jetstream.archive"], MAP, "Keeps a continuous archive of all streams in an S3 bucket; a map with the next keys").not_reloadable(),
    field_row(JETSTREAM, &["jetstream_archive.url"], TEXT, "In `archive`: the bucket and the prefix, such as `s3://backups/nats`").not_reloadable(),
    field_row(JETSTREAM, &["jetstream_archive.region"], TEXT, "In `archive`: the region of the bucket. It may be left out with an `endpoint`").not_reloadable(),
    field_row(JETSTREAM, &["jetstream_archive.endpoint"], TEXT, "In `archive`: the URL of a store other than Amazon S3").not_reloadable(),
    field_row(JETSTREAM, &["jetstream_archive.addressing_style"], TEXT, "In `archive`: `virtual` puts the bucket name in the host name, and `path` in the URL path. An `endpoint` uses `path` by default").not_reloadable(),
    field_row(JETSTREAM, &["jetstream_archive.server_side_encryption"], TEXT, "In `archive`: asks the store to encrypt each object: `AES256`, `aws:kms` or `aws:kms:dsse`").not_reloadable(),
    field_row(JETSTREAM, &["jetstream_archive.kms_key_id"], TEXT, "In `archive`: the key for `aws:kms`, in place of the default of the store").not_reloadable(),
    field_row(JETSTREAM, &["jetstream_archive.ca_file"], TEXT, "In `archive`: the CAs for that store's certificate, instead of the system's").not_reloadable(),
    field_row(JETSTREAM, &["jetstream_archive.credentials"], TEXT, "In `archive`: where they come from: `environment`, `web_identity`, `container` or `instance`").default("environment").not_reloadable(),
    field_row(JETSTREAM, &["jetstream_archive.key"], TEXT, "In `archive`: encrypts all objects. Without this key they cannot be restored").not_reloadable(),
    field_row(JETSTREAM, &["jetstream_archive.interval"], TEXT, "In `archive`: the time between two restore points, from 1s to 1h").default("10s").not_reloadable(),
    field_row(JETSTREAM, &["jetstream_archive.history"], TEXT, "In `archive`: how far back a restore can go; at least 1d").default("7d").not_reloadable(),
    key(&["jetstream.tpm"]),
    ignored(&["jetstream.max_outstanding_catchup"], IgnoredType::Size, "each replica that catches up has a fixed limit"),
    ignored(&["jetstream.meta_compact"], IgnoredType::Integer, NO_SNAPSHOTS),
    ignored(&["jetstream.meta_compact_size"], IgnoredType::Size, NO_SNAPSHOTS),
    ignored(&["jetstream.meta_compact_sync"], IgnoredType::Boolean, NO_SNAPSHOTS),
    ignored(&["jetstream.max_concurrent_io"], IgnoredType::Integer, "the store chooses the number of its threads itself"),

    field_row(TLS, &["tls.cert_file"], TEXT, "File with the server's certificate, followed by intermediate ones (PEM)"),
    field_row(TLS, &["tls.key_file"], TEXT, "File with the private key of the certificate (PEM)"),
    field_row(TLS, &["tls.certs", "tls.certificates"], LIST,
        "Instead of `cert_file` and `key_file`: several certificates. Each client gets the first compatible one"),
    field_row(TLS, &["certificate.cert_file"], TEXT, "In `certs`: file with a certificate"),
    field_row(TLS, &["certificate.key_file"], TEXT, "In `certs`: file with its private key"),
    field_row(TLS, &["tls.ca_file"], TEXT, "File with the CAs that must have issued client certificates (PEM; default: the system's CAs)"),
    field_row(TLS, &["tls.crl_file"], TEXT, "File with the revocation lists of the CAs in `ca_file` (PEM or DER)"),
    field_row(TLS, &["tls.watch_files"], SWITCH, "Whether changed certificates, keys, CAs and revocation lists are applied without a reload")
        .default("false"),
    field_row(TLS, &["tls.verify"], SWITCH, "Whether clients must have a certificate").default("false"),
    field_row(TLS, &["tls.verify_and_map"], SWITCH, "The same, and the name in the certificate decides which user the client is")
        .default("false").not_reloadable(),
    field_row(TLS, &["tls.timeout"], SECONDS, "Time that a handshake may take; at most an hour. In `websocket`, the default is its `handshake_timeout`").default("2s")
        .seconds(BareNumber::Plain { warn_above: Duration::MAX }),
    field_row(TLS, &["tls.handshake_first", "tls.first", "tls.immediate"], SWITCH_OR_TEXT,
        "Whether TLS begins before `INFO`. A duration: the server waits so long for a handshake, then sends `INFO`; `auto` is `50ms`").default("false"),
    field_row(TLS, &["tls.min_version"], TEXT, "Oldest version of TLS: `1.2` or `1.3`, in quotes").default("1.2"),
    field_row(TLS, &["tls.cipher_suites"], LIST, "Cipher suites of TLS 1.2, in order of preference; `trunkline --help_tls` lists them (default: all)"),
    field_row(TLS, &["tls.allow_insecure_cipher_suites"], SWITCH, "No effect: there are no insecure cipher suites")
        .default("false"),
    field_row(TLS, &["tls.curve_preferences"], LIST, "Curves, in order of preference; `trunkline --help_tls` lists them (default: all)"),
    field_row(TLS, &["tls.pinned_certs"], LIST,
        "Public keys that client certificates may have: the SHA-256 of each (DER), in hexadecimal (default: any)"),
    field_row(TLS, &["tls.connection_rate_limit"], INTEGER, "Maximum number of handshakes per second; 0 for no limit").default("0")
        .not_reloadable(),
    field_row(TLS, &["tls.verify_cert_and_check_known_urls"], SWITCH, "In `cluster` and `gateway` only: whether the certificate of a server must name the host of a configured URL")
        .default("false"),
    field_row(TLS, &["tls.insecure"], SWITCH, "Whether any certificate of a dialled server is accepted"),
    key(&["tls.cert_store"]),
    key(&["tls.cert_match_by"]),
    key(&["tls.cert_match"]),
    key(&["tls.ca_certs_match"]),
    switch(&["tls.cert_match_skip_invalid"]),
    switch(&["tls.ocsp_peer"]),

    field_row(WEBSOCKET, &["websocket.listen"], ADDRESS, "WebSocket listen address as host:port").not_reloadable(),
    field_row(WEBSOCKET, &["websocket.host", "websocket.net"], TEXT, "Address for WebSocket clients").default("0.0.0.0").not_reloadable(),
    field_row(WEBSOCKET, &["websocket.port"], INTEGER, "Port for WebSocket clients, -1 for any free port (default: none)").not_reloadable(),
    field_row(WEBSOCKET, &["websocket.advertise"], TEXT, "Address that other servers advertise to clients").not_reloadable(),
    field_row(WEBSOCKET, &["websocket.tls"], MAP, "TLS of this port; its keys are above"),
    field_row(WEBSOCKET, &["websocket.no_tls"], SWITCH, "Whether the port may work without `tls`").default("false").not_reloadable(),
    field_row(WEBSOCKET, &["websocket.same_origin"], SWITCH, "Whether only pages from the address of this port may connect")
        .default("false").not_reloadable(),
    field_row(WEBSOCKET, &["websocket.allowed_origins", "websocket.allowed_origin", "websocket.allow_origins", "websocket.allow_origin",
        "websocket.origins", "websocket.origin"], TEXTS,
        "Origins whose pages may connect, such as `https://example.com` (default: all)").not_reloadable(),
    field_row(WEBSOCKET, &["websocket.compression", "websocket.compress"], SWITCH, "Whether clients may ask for compressed messages")
        .default("false").not_reloadable(),
    field_row(WEBSOCKET, &["websocket.http2"], SWITCH, "Whether clients with TLS may use HTTP/2 (RFC 8441); only Trunkline has it").default("false").not_reloadable(),
    field_row(WEBSOCKET, &["websocket.handshake_timeout"], DURATION, "Time that TLS and the request may take together").default("10s")
        .seconds(BareNumber::Plain { warn_above: Duration::MAX }).not_reloadable(),
    field_row(WEBSOCKET, &["websocket.authorization", "websocket.authentication"], MAP,
        "One user or token for WebSocket clients, instead of the server's: a map with the next four keys").not_reloadable(),
    field_row(WEBSOCKET, &["websocket_authorization.user", "websocket_authorization.username"], TEXT, "In `authorization`: name").not_reloadable(),
    field_row(WEBSOCKET, &["websocket_authorization.password", "websocket_authorization.pass"], TEXT, "In `authorization`: password").not_reloadable(),
    field_row(WEBSOCKET, &["websocket_authorization.token"], TEXT, "In `authorization`: a token instead of a name and a password").not_reloadable(),
    field_row(WEBSOCKET, &["websocket_authorization.timeout"], SECONDS, "In `authorization`: timeout for client authentication")
        .seconds(BareNumber::Plain { warn_above: Duration::MAX }).not_reloadable(),
    field_row(WEBSOCKET, &["websocket.no_auth_user"], TEXT, "User of WebSocket clients that connect without credentials").not_reloadable(),
    field_row(WEBSOCKET, &["websocket.jwt_cookie"], TEXT, "Cookie with the JWT of the user, in operator mode").not_reloadable(),
    field_row(WEBSOCKET, &["websocket.user_cookie"], TEXT, "Cookie with the name of the user, for clients that send none").not_reloadable(),
    field_row(WEBSOCKET, &["websocket.pass_cookie"], TEXT, "Cookie with the password").not_reloadable(),
    field_row(WEBSOCKET, &["websocket.token_cookie"], TEXT, "Cookie with the token").not_reloadable(),
    field_row(WEBSOCKET, &["websocket.headers"], MAP, "Additional headers of the response that accepts a client, with their values").not_reloadable(),
    field_row(WEBSOCKET, &["websocket.ping_interval"], DURATION, "Interval between PINGs to an idle WebSocket client (default: the server's)").not_reloadable(),

    field_row(MQTT, &["mqtt.listen"], ADDRESS, "MQTT listen address as host:port").not_reloadable(),
    field_row(MQTT, &["mqtt.host", "mqtt.net"], TEXT, "Address for MQTT clients").default("0.0.0.0").not_reloadable(),
    field_row(MQTT, &["mqtt.port"], INTEGER, "Port for MQTT clients, -1 for any free port (default: none)").not_reloadable(),
    field_row(MQTT, &["mqtt.tls"], MAP, "TLS of this port; its keys are above"),
    field_row(MQTT, &["mqtt.authorization", "mqtt.authentication"], MAP,
        "One user or token for MQTT clients, instead of the server's: a map with the next four keys").not_reloadable(),
    field_row(MQTT, &["mqtt_authorization.user", "mqtt_authorization.username"], TEXT, "In `authorization`: name").not_reloadable(),
    field_row(MQTT, &["mqtt_authorization.password", "mqtt_authorization.pass"], TEXT, "In `authorization`: password").not_reloadable(),
    field_row(MQTT, &["mqtt_authorization.token"], TEXT, "In `authorization`: a token, which clients send as their password").not_reloadable(),
    field_row(MQTT, &["mqtt_authorization.timeout"], SECONDS, "In `authorization`: timeout for client authentication")
        .seconds(BareNumber::Plain { warn_above: Duration::MAX }).not_reloadable(),
    field_row(MQTT, &["mqtt.no_auth_user"], TEXT, "User of MQTT clients that connect without credentials").not_reloadable(),
    field_row(MQTT, &["mqtt.ack_wait", "mqtt.ackwait"], DURATION,
        "Time after which a persistent session of 3.1.1 gets unacknowledged messages again").default("30s"),
    field_row(MQTT, &["mqtt.js_api_timeout", "mqtt.api_timeout"], DURATION, "Time that a client waits for the stream of sessions").default("5s"),
    field_row(MQTT, &["mqtt.max_ack_pending", "mqtt.max_pending", "mqtt.max_inflight"], INTEGER,
        "Unacknowledged messages of QoS 1 and 2 that a client may have").default("1024"),
    field_row(MQTT, &["mqtt.js_domain"], TEXT, "Domain with the stream of sessions, for a leaf node without JetStream").not_reloadable(),
    field_row(MQTT, &["mqtt.stream_replicas"], INTEGER, "Replicas of a new stream of sessions (default: one for each entry of `routes`, at most 3)"),
    field_row(MQTT, &["mqtt.session_stores"], INTEGER, "Streams over which the topics of each account are spread, at most 32. The number cannot be lowered; only Trunkline has it")
        .default("1"),
    field_row(MQTT, &["mqtt.reject_qos2_publish"], SWITCH, "Whether a client that publishes with QoS 2 is closed").default("false"),
    field_row(MQTT, &["mqtt.downgrade_qos2_subscribe"], SWITCH, "Whether subscriptions get QoS 1 at most").default("false"),
    field_row(MQTT, &["mqtt.max_session_bytes"], SIZE, "Bytes in the queue of one session, beyond which its oldest messages are dropped; only Trunkline has it")
        .default("1GB"),
    field_row(MQTT, &["mqtt.max_session_expiry"], DURATION, "Maximum time that a session outlives its connection; only Trunkline has it (default: no limit)"),
    ignored(&["mqtt.consumer_replicas"], IgnoredType::Integer, NO_CONSUMERS),
    ignored(&["mqtt.consumer_memory_storage"], IgnoredType::Boolean, NO_CONSUMERS),
    field_row(MQTT, &["mqtt.consumer_inactive_threshold", "mqtt.consumer_auto_cleanup"], DURATION, "Has no effect; see `max_session_expiry`"),

    field_row(HTTP_GATEWAY, &["http_gateway.listen"], ADDRESS, "Address and port, or a port on all addresses; -1 for a free port").not_reloadable(),
    field_row(HTTP_GATEWAY, &["http_gateway.tls"], MAP, "TLS of this port; its keys are above"),
    field_row(HTTP_GATEWAY, &["http_gateway.no_tls"], SWITCH, "Whether the port may work without `tls`").default("false").not_reloadable(),
    field_row(HTTP_GATEWAY, &["http_gateway.allowed_origins"], TEXTS,
        "Origins whose pages may send requests, such as `https://example.com` (default: none)").not_reloadable(),

    field_row(CONSOLE, &["console.listen"], ADDRESS, "Address and port, or a port on 127.0.0.1; -1 for a free port").not_reloadable(),
    field_row(CONSOLE, &["console.tls"], MAP, "TLS of this port; its keys are above"),
    field_row(CONSOLE, &["console.allowed_origins"], TEXTS,
        "URLs with a host name under which browsers open the console, such as `https://console.example.com` for a reverse proxy \
        (default: only IP addresses, `localhost` and the host in `listen`)"),

    field_row(CLUSTER, &["cluster.name"], TEXT, "Name of the cluster, the same on all of its servers (default: the servers agree on one)").not_reloadable(),
    field_row(CLUSTER, &["cluster.listen"], ADDRESS, "Route listen address as host:port").not_reloadable(),
    field_row(CLUSTER, &["cluster.host", "cluster.net"], TEXT, "Address for routes").default("0.0.0.0").not_reloadable(),
    field_row(CLUSTER, &["cluster.port"], INTEGER, "Port for routes, -1 for any free port (default: none)").not_reloadable(),
    field_row(CLUSTER, &["cluster.routes"], LIST, "URLs of servers to dial, such as `nats-route://user:password@host:6222`; the others are discovered"),
    field_row(CLUSTER, &["cluster.advertise", "cluster.cluster_advertise"], TEXT, "Address at which other servers reach this port"),
    field_row(CLUSTER, &["cluster.no_advertise"], SWITCH, "Whether the addresses of servers are kept from clients").default("false"),
    field_row(CLUSTER, &["cluster.connect_retries"], INTEGER, "How often a server that is not in `routes` is dialled again; 0, for ten minutes").default("0"),
    field_row(CLUSTER, &["cluster.connect_backoff"], SWITCH, "Whether the pause between dials of a server in `routes` grows from 1 to 30 seconds").default("false"),
    field_row(CLUSTER, &["cluster.authorization"], MAP, "How other servers log in: a map with the next keys"),
    field_row(CLUSTER, &["cluster_authorization.user", "cluster_authorization.username"], TEXT, "In `authorization`: name"),
    field_row(CLUSTER, &["cluster_authorization.password", "cluster_authorization.pass"], TEXTS, "In `authorization`: password, or its bcrypt hash; during a rotation, a list of two, of which the first is sent"),
    field_row(CLUSTER, &["cluster_authorization.timeout"], SECONDS, "In `authorization`: time within which a server must log in").default("2s")
        .seconds(BareNumber::Plain { warn_above: Duration::from_secs(60) }),
    field_row(CLUSTER, &["cluster_authorization.permissions", "cluster_authorization.default_permissions", "cluster_authorization.default_permission"], MAP,
        "In `authorization`: the legacy location of `permissions`"),
    field_row(CLUSTER, &["cluster_authorization.users"], LIST, "In `authorization`: an error, as in nats-server"),
    field_row(CLUSTER, &["cluster_authorization.token"], TEXT, "In `authorization`: an error, as in nats-server"),
    field_row(CLUSTER, &["cluster_authorization.auth_callout", "cluster_authorization.auth_hook"], MAP, "In `authorization`: an error, as in nats-server"),
    field_row(CLUSTER, &["cluster.permissions"], MAP, "Subjects that this server asks other servers for (`import`), and sends to them (`export`)"),
    field_row(CLUSTER, &["cluster.tls"], MAP, "TLS of routes, with certificates on both ends; its keys are above"),
    field_row(CLUSTER, &["cluster.pool_size"], INTEGER, "Connections to each other server, which share the accounts; -1, one for all").default("3"),
    field_row(CLUSTER, &["cluster.accounts"], TEXTS, "Accounts with dedicated connections, besides the system account"),
    field_row(CLUSTER, &["cluster.compression"], MODE_OR_MAP,
        "`off`, `accept`, `s2_fast`, `s2_better`, `s2_best` or `s2_auto`, for new connections; or a map with the next two keys")
        .default("accept"),
    field_row(CLUSTER, &["compression.mode"], TEXT, "In `compression`: the mode"),
    field_row(CLUSTER, &["compression.rtt_thresholds", "compression.thresholds", "compression.rtts", "compression.rtt"], LIST,
        "In `compression`: `s2_auto` compresses if a round trip takes longer than the first duration (default: 10ms)"),
    field_row(CLUSTER, &["cluster.ping_interval"], DURATION, "Time between PINGs to a server; at most 30s (default: the server's, at most 5s)"),
    field_row(CLUSTER, &["cluster.ping_max"], INTEGER, "Unanswered PINGs before a route is closed as stale (default: the server's)"),
    field_row(CLUSTER, &["cluster.write_deadline"], DURATION, "Time that writes to a route may stall before it is closed (default: the server's)"),
    field_row(CLUSTER, &["cluster.write_timeout"], TEXT, "No effect: a route stays open while writes progress"),
    field_row(CLUSTER, &["cluster.accept_clients_after"], TEXT,
        "`synced`: at the start, clients wait up to 5s for the subscriptions of the servers in `routes`; only Trunkline has it").default("at_once"),
    field_row(CLUSTER, &["cluster.max_pending"], SIZE, "Bytes waiting for one route at which its messages are dropped; only Trunkline has it").default("256MB"),
    field_row(CLUSTER, &["cluster.max_interest"], SIZE, "Memory for the subscriptions that one route announces; only Trunkline has it").default("1GB"),

    field_row(GATEWAYS, &["gateway.name"], TEXT, "Name of this cluster").not_reloadable(),
    field_row(GATEWAYS, &["gateway.listen"], ADDRESS, "Gateway listen address as host:port").not_reloadable(),
    field_row(GATEWAYS, &["gateway.host", "gateway.net"], TEXT, "Address for gateways").default("0.0.0.0").not_reloadable(),
    field_row(GATEWAYS, &["gateway.port"], INTEGER, "Port for gateways, -1 for any free port").not_reloadable(),
    field_row(GATEWAYS, &["gateway.advertise"], TEXT, "Address at which other clusters reach this port"),
    field_row(GATEWAYS, &["gateway.gateways"], LIST, "Clusters to dial: maps with the next three keys. The others are discovered"),
    field_row(GATEWAYS, &["remote_gateway.name"], TEXT, "In `gateways`: name of the cluster"),
    field_row(GATEWAYS, &["remote_gateway.urls", "remote_gateway.url"], TEXTS, "In `gateways`: URLs such as `nats://user:password@host:7222`"),
    field_row(GATEWAYS, &["remote_gateway.tls"], MAP, "In `gateways`: TLS for connecting to this cluster (default: that of the block)"),
    field_row(GATEWAYS, &["gateway.reject_unknown_cluster", "gateway.reject_unknown"], SWITCH, "Whether only the clusters in `gateways` get connections")
        .default("false"),
    field_row(GATEWAYS, &["gateway.connect_retries"], INTEGER, "How often a cluster that is not in `gateways` is dialled again").default("0"),
    field_row(GATEWAYS, &["gateway.connect_backoff"], SWITCH, "Whether the pause between dials grows from 1 to 30 seconds").default("false"),
    field_row(GATEWAYS, &["gateway.authorization"], MAP, "How other clusters log in: a map with the next keys"),
    field_row(GATEWAYS, &["gateway_authorization.user", "gateway_authorization.username"], TEXT, "In `authorization`: name"),
    field_row(GATEWAYS, &["gateway_authorization.password", "gateway_authorization.pass"], TEXTS, "In `authorization`: password, or its bcrypt hash; during a rotation, a list of two, of which the first is sent"),
    field_row(GATEWAYS, &["gateway_authorization.timeout"], SECONDS, "In `authorization`: time within which a server must log in").default("2s")
        .seconds(BareNumber::Plain { warn_above: Duration::from_secs(60) }),
    field_row(GATEWAYS, &["gateway_authorization.users"], LIST, "In `authorization`: an error, as in nats-server"),
    field_row(GATEWAYS, &["gateway_authorization.token"], TEXT, "In `authorization`: an error, as in nats-server"),
    field_row(GATEWAYS, &["gateway_authorization.auth_callout", "gateway_authorization.auth_hook"], MAP, "In `authorization`: an error, as in nats-server"),
    field_row(GATEWAYS, &["gateway.tls"], MAP, "TLS of gateways, with certificates on both ends; its keys are above"),
    field_row(GATEWAYS, &["gateway.write_deadline"], DURATION, "Time that writes to a gateway may stall before it is closed (default: the server's)"),
    field_row(GATEWAYS, &["gateway.write_timeout"], TEXT, "No effect: a gateway stays open while writes progress"),

    field_row(LEAFNODES, &["leafnodes.listen"], ADDRESS, "Leaf node listen address as host:port").not_reloadable(),
    field_row(LEAFNODES, &["leafnodes.host", "leafnodes.net"], TEXT, "Address for leaf nodes").default("0.0.0.0").not_reloadable(),
    field_row(LEAFNODES, &["leafnodes.port"], INTEGER, "Port for leaf nodes, -1 for any free port (default: none)").not_reloadable(),
    field_row(LEAFNODES, &["leafnodes.advertise", "leafnodes.leafnode_advertise"], TEXT, "Address at which leaf nodes reach this port"),
    field_row(LEAFNODES, &["leafnodes.no_advertise"], SWITCH, "Whether the address of this server is kept from leaf nodes").default("false"),
    field_row(LEAFNODES, &["leafnodes.tls"], MAP, "TLS of this port; its keys are above"),
    field_row(LEAFNODES, &["leafnodes.authorization"], MAP, "How leaf nodes log in: a map with the next keys (default: as clients do)"),
    field_row(LEAFNODES, &["leaf_authorization.user", "leaf_authorization.username"], TEXT, "In `authorization`: name"),
    field_row(LEAFNODES, &["leaf_authorization.password", "leaf_authorization.pass"], TEXTS, "In `authorization`: password, or its bcrypt hash; during a rotation, a list of two"),
    field_row(LEAFNODES, &["leaf_authorization.nkey"], TEXT, "In `authorization`: public nkey (`U…`), instead of name and password"),
    field_row(LEAFNODES, &["leaf_authorization.account"], TEXT, "In `authorization`: account of this user; on a server without users, of all leaf nodes")
        .default("$G"),
    field_row(LEAFNODES, &["leaf_authorization.timeout"], SECONDS, "In `authorization`: time within which a leaf node must log in").default("2s")
        .seconds(BareNumber::Plain { warn_above: Duration::from_secs(60) }),
    field_row(LEAFNODES, &["leaf_authorization.proxy_required"], SWITCH, "In `authorization`: whether its users must come through a trusted proxy"),
    field_row(LEAFNODES, &["leaf_authorization.users"], LIST, "In `authorization`: several users, each a map with the next four keys"),
    field_row(LEAFNODES, &["leaf_user.user", "leaf_user.username"], TEXT, "In `users`: name"),
    field_row(LEAFNODES, &["leaf_user.password", "leaf_user.pass"], TEXTS, "In `users`: password, or its bcrypt hash; during a rotation, a list of two"),
    field_row(LEAFNODES, &["leaf_user.account"], TEXT, "In `users`: account").default("$G"),
    field_row(LEAFNODES, &["leaf_user.proxy_required"], SWITCH, "In `users`: whether the leaf node must come through a trusted proxy"),
    field_row(LEAFNODES, &["leafnodes.min_version", "leafnodes.minimum_version"], TEXT, "Minimum leaf node version, 2.8.0 or later (default: any)"),
    field_row(LEAFNODES, &["leafnodes.compression"], MODE_OR_MAP, "For accepted leaf nodes; as in `cluster`").default("s2_auto"),
    field_row(LEAFNODES, &["leafnodes.isolate_leafnode_interest", "leafnodes.isolate"], SWITCH,
        "Whether the subscriptions of a leaf node are kept from other leaf nodes").default("false"),
    field_row(LEAFNODES, &["leafnodes.write_deadline"], DURATION, "Time that writes to a leaf node may stall before it is closed (default: the server's)"),
    field_row(LEAFNODES, &["leafnodes.write_timeout"], TEXT, "No effect: a leaf node stays open while writes progress"),
    field_row(LEAFNODES, &["leafnodes.max_pending"], SIZE, "Bytes that may wait for one leaf node; only Trunkline has it").default("64MB"),
    field_row(LEAFNODES, &["leafnodes.max_interest"], SIZE, "Memory for the subscriptions that one leaf node announces; only Trunkline has it").default("512MB"),
    field_row(LEAFNODES, &["leafnodes.remotes"], LIST, "Servers to dial as a leaf node; their keys are below"),
    field_row(LEAFNODES, &["leafnodes.reconnect", "leafnodes.reconnect_delay", "leafnodes.reconnect_interval"], DURATION,
        "Shortest pause between dials of a remote. While the hub answers but gives no link, it grows to 30 times as much, up to 30s").default("1s"),
    field_row(LEAFNODES, &["leafnodes.dial_timeout"], DURATION, "Time for connecting to a remote").default("1s"),

    field_row(REMOTE, &["remote.urls", "remote.url"], TEXTS,
        "URLs of one cluster, such as `nats-leaf://user:password@host:7422`; `tls://`, `ws://` and `wss://` work too"),
    field_row(REMOTE, &["remote.no_randomize", "remote.dont_randomize"], SWITCH, "Whether the URLs are tried in their order").default("false"),
    field_row(REMOTE, &["remote.ignore_discovered_servers"], SWITCH, "Whether only these URLs are dialled, and no other servers of their cluster").default("false"),
    field_row(REMOTE, &["remote.account", "remote.local"], TEXT, "The account of this server that is connected").default("$G"),
    field_row(REMOTE, &["remote.credentials", "remote.creds"], TEXT, "File with a user's JWT and seed. It is read on each connection attempt"),
    field_row(REMOTE, &["remote.nkey", "remote.seed"], TEXT, "Seed of a user (`SU…`), instead of `credentials`"),
    field_row(REMOTE, &["remote.tls"], MAP, "TLS for outbound connections; its keys are above. A certificate is optional"),
    field_row(REMOTE, &["remote.hub"], SWITCH, "Whether this server is the hub, although it dials").default("false"),
    field_row(REMOTE, &["remote.deny_imports", "remote.deny_import"], SUBJECTS, "Subjects that this server does not accept from the remote"),
    field_row(REMOTE, &["remote.deny_exports", "remote.deny_export"], SUBJECTS, "Subjects that this server does not send to the remote"),
    field_row(REMOTE, &["remote.isolate_leafnode_interest", "remote.isolate"], SWITCH,
        "Whether the subscriptions of other leaf nodes are kept from the remote").default("false"),
    field_row(REMOTE, &["remote.request_isolation"], SWITCH, "Whether the remote is asked to keep back those of its other leaf nodes").default("false"),
    field_row(REMOTE, &["remote.compression"], MODE_OR_MAP, "As in `cluster`").default("s2_auto"),
    field_row(REMOTE, &["remote.ws_no_masking", "remote.websocket_no_masking"], SWITCH, "Whether WebSocket frames are unmasked, if the remote agrees")
        .default("false"),
    field_row(REMOTE, &["remote.ws_compression", "remote.ws_compress", "remote.websocket_compression", "remote.websocket_compress"], SWITCH,
        "Turns `compression` off, for proxies that read the frames of a WebSocket. Trunkline does not deflate them"),
    field_row(REMOTE, &["remote.jetstream_cluster_migrate", "remote.js_cluster_migrate"], SWITCH_OR_MAP,
        "No effect: streams keep their leaders while the connection is down"),
    field_row(REMOTE, &["remote.dial_timeout"], DURATION, "Connection timeout (default: that of the block)"),
    field_row(REMOTE, &["remote.first_info_timeout"], DURATION, "Time within which the remote must send its `INFO`").default("1s"),
    field_row(REMOTE, &["remote.disabled"], SWITCH, "Whether the remote is not dialled").default("false"),
    field_row(REMOTE, &["remote.proxy"], MAP, "An HTTP proxy to connect through: a map with the next keys"),
    field_row(REMOTE, &["remote_proxy.url"], TEXT, "In `proxy`: `http://host:port` or `https://host:port`"),
    field_row(REMOTE, &["remote_proxy.username"], TEXT, "In `proxy`: name"),
    field_row(REMOTE, &["remote_proxy.password"], TEXT, "In `proxy`: password"),
    field_row(REMOTE, &["remote_proxy.timeout"], DURATION, "In `proxy`: timeout for connecting and for its response (default: `dial_timeout`)"),
    field_row(REMOTE, &["remote_proxy.tls"], MAP, "In `proxy`: TLS of an `https://` proxy"),

    field_row(PROXIES, &["proxies.trusted"], LIST, "Trusted proxies: maps with the `key` of each"),
    field_row(PROXIES, &["proxy.key", "proxy.public_key"], TEXT, "The proxy's public nkey"),

    field_row(FLOW, &["rate_limits.connection"], MAP, "Rate limit of each individual connection"),
    field_row(FLOW, &["rate_limits.users"], MAP, "Names of users, each with a rate limit for all its connections"),
    field_row(FLOW, &["rate_limits.accounts"], MAP, "Names of accounts, each with a rate limit for all its connections"),
    field_row(FLOW, &["rate.msgs"], INTEGER, "In a rate: messages per second (default: no limit)"),
    field_row(FLOW, &["rate.bytes"], SIZE, "In a rate: bytes per second (default: no limit)"),
    field_row(FLOW, &["slow_consumers.users"], MAP, "Names of users, each with `close`, `drop_oldest` or `keep_last`"),
    field_row(FLOW, &["slow_consumers.accounts"], MAP, "The same for accounts; a user's own policy takes precedence"),
];

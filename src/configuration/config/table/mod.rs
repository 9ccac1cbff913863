//! The option table. Each row fully describes an option: field, type, flags, keys, range, default,
//! help text and reload behaviour.
//!
//! *Control path.* No I/O.
//!
//! - To add an option, add a row here and the code that uses its field. `declare` documents the
//!   syntax. In a row's setter, `draft` is the `OptionsBuilder`.
//! - The fields of blocks (users, accounts, TLS) have their rows in [`blocks`].
//! - The keys and flags of NATS Streaming have their rows in `streaming`.
//! - nats-server options that are rejected or ignored are in `refused`.

pub mod blocks;
mod builder;
mod compare;
mod declare;
mod refused;
mod row;
mod search;
mod streaming;
mod value;

use self::blocks::{ADDRESS_OR_MAP, LIST, LIST_OR_MAP, MAP, SWITCH_TEXT_OR_MAP, TEXT, TEXT_OR_MAP};
use self::declare::{options, row};
use self::row::Reload::{Applied, Custom, Delegated, Rejected};
use self::row::{
    MILLISECOND, address, block, integer, password, request, size, span, switch, text,
};
use self::value::{Shown, Store};
use super::cluster::{Cluster, RouteUrl};
use super::console::{self, Console};
use super::flow::{ByName, RateLimits, SlowPolicy};
use super::gateway::Gateway;
use super::host_port::HostPort;
use super::io::Io;
use super::jetstream::Jetstream;
use super::labels::Labels;
use super::leafnodes::Leafnodes;
use super::log::{LogFormat, RemoteSyslog};
use super::memory::MemoryBudget;
use super::mqtt::Mqtt;
use super::pin::Pin;
use super::placement::Placement;
use super::source::ConfigFile;
use super::streaming::Streaming;
use super::tls::Tls;
use super::websocket::{HttpGateway, Origin, Websocket};
use crate::model::{Account, Auth, Callout, OidcIssuer, Secret};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::ids::AccountId;
use trunkline_base::limits::{SHARDS_MAX, SUBJECT_BYTES_MAX};

pub(super) use blocks::TEXTS;
pub use builder::OptionsBuilder;
pub use row::{
    BareNumber, Group, IgnoredType, OptionKind, Reload, ReloadEffect, Request, Row, Shape,
    ValueError, ValueType, ZeroMeaning, parse_go_bool,
};
pub use search::{find_flag, find_key, is_section, may_be_quoted, rows};

pub(super) use builder::TlsFlags;
pub(super) use row::{format_duration_range, format_range};
pub(super) use streaming::STREAMING;

options! {
    /// The server's options. [`super::parse_command_line`] and [`super::FileRequest`] build
    /// validated options. [`Options::default`] returns nats-server's defaults.
    pub struct Options {
        // These fields are derived from several rows or blocks.
        /// The configuration file, if there is one.
        pub config_file: Option<ConfigFile>,
        /// Warnings about flags that have no effect.
        pub flag_notes: Vec<String>,
        /// Whether to listen on a TCP port. `false` if the host was given as `unix:…`.
        pub listens_on_tcp: bool,
        pub labels: Labels,
        pub auth: Auth,
        /// The host of the monitoring port. If empty, the client port's host is used.
        pub monitor_host: String,
        /// The cluster name, if there is no route port. It is reported to clients and used by
        /// mappings.
        pub cluster_name_without_port: Option<String>,
        /// The `domain` of a server that has no JetStream, but has a remote for its system account.
        /// Its clients use that domain's JetStream.
        pub joined_domain: Option<String>,
        /// Set if a server with neither JetStream nor a domain has `extension_hint: will_extend`.
        /// It forwards its clients' JetStream requests to a hub through the system account.
        pub asks_hub: bool,
        /// Whether a reload has disabled JetStream on a clustered server.
        pub was_replicated: bool,
        /// `memory_limit`, or the limit detected at startup.
        pub memory: MemoryBudget,
    }

    Server {
        // An address or a host name. nats-server listens on both IP families for `0.0.0.0` and for
        // `::`.
        host: String = text(|draft, text| {
            if !text.is_empty() {
                draft.options.host = without_brackets(text).to_owned();
            }
            Ok(())
        }) {
            help: "Bind to host address",
            flags: &["a", "addr", "net"], operand: "<host>", keys: &["host", "net"], default: "0.0.0.0",
            reload: Rejected("Host"),
            shown: Some(|options| match (&options.unix_socket, options.listens_on_tcp) {
                (Some(path), false) => format!("unix:{}", path.display()),
                _ => options.host.clone(),
            }),
        }
        // 0 lets the kernel choose.
        port: u16 = integer(PORT_RANGE, ZeroMeaning::Default) {
            help: "Port for clients, -1 for any free port",
            flags: &["p", "port"], operand: "<port>", keys: &["port"], default: "4222",
            reload: Rejected("Port"),
        }
        _ = address(|draft, host, port| {
            let host = if host.is_empty() { "0.0.0.0" } else { host };
            draft.options.host = host.to_owned();
            draft.options.port.store(port)
        }, PORT_RANGE) {
            help: "Client listen address as host:port, or unix:/path for a Unix socket only",
            keys: &["listen"], reload: Delegated(ReloadEffect::Rejected),
        }
        unix_socket: Option<PathBuf> = text() {
            help: "Unix socket for clients, as well as the port",
            flags: &["unix_socket"], operand: "<path>", keys: &["unix_socket"],
            reload: Rejected("UnixSocket"),
        }
        unix_socket_mode: u32 = text(|draft, text| {
            let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o777);
            draft.options.unix_socket_mode = mode.ok_or("expected permissions such as 0660")?;
            Ok(())
        }) {
            help: "Permissions of the Unix socket, in octal",
            flags: &["unix_socket_mode"], operand: "<mode>", keys: &["unix_socket_mode"], default: "0660",
            reload: Rejected("UnixSocketMode"),
            shown: Some(|options| format!("{:04o}", options.unix_socket_mode)),
        }
        unix_socket_group: Option<String> = text() {
            help: "Group of the Unix socket, by name or ID (default: the process's group)",
            flags: &["unix_socket_group"], operand: "<group>", keys: &["unix_socket_group"],
            reload: Rejected("UnixSocketGroup"),
        }
        server_name: Option<String> = text() {
            help: "Server name (default: auto)",
            flags: &["n", "name", "server_name"], operand: "<server_name>", keys: &["server_name"],
            reload: Rejected("ServerName"),
        }
        _ = block(TEXTS) {
            help: "Lowercase tags that `$SYS` requests can use to select servers",
            keys: &["server_tags"], reload: Custom("Tags", ReloadEffect::Applied, compare::tags),
        }
        _ = block(MAP) {
            help: "Key-value pairs that describe the server to its operators",
            keys: &["server_metadata"], reload: Custom("Metadata", ReloadEffect::Applied, compare::metadata),
        }
        pid_file: Option<PathBuf> = text() {
            help: "File to store PID",
            flags: &["P", "pid"], operand: "<file>", keys: &["pid_file", "pidfile"],
            reload: Custom("PidFile", ReloadEffect::Applied, compare::pid_file),
        }
        _ = request(Request::Signal) {
            help: "Send signal to a running process (ldm, stop, quit, term, reopen, reload);\n\
                   <pid> is a PID, the path of a PID file, or the start of a PID and *",
            flags: &["sl", "signal"], operand: "<signal>[=<pid>]",
        }
        client_advertise: Option<HostPort> = text() {
            help: "Client URL to advertise to other servers",
            flags: &["client_advertise"], operand: "<string>", keys: &["client_advertise"],
            reload: Custom("ClientAdvertise", ReloadEffect::Applied, compare::client_advertise),
        }
        ports_file_dir: Option<PathBuf> = text() {
            help: "Creates a ports file in the specified directory (<executable_name>_<pid>.ports)",
            flags: &["ports_file_dir"], operand: "<dir>", keys: &["ports_file_dir"],
            reload: Applied("PortsFileDir"),
        }
        lame_duck_duration: Duration = span(MILLISECOND..=DURATION_MAX) {
            help: "Time over which clients are closed in lame duck mode",
            flags: &["lame_duck_duration"], operand: "<duration>", keys: &["lame_duck_duration"],
            default: "2m", seconds: BareNumber::Rejected { min: LAME_DUCK_DURATION_MIN },
            reload: Rejected("LameDuckDuration"),
        }
        // Always shorter than `lame_duck_duration`.
        lame_duck_grace_period: Duration = span(MILLISECOND..=DURATION_MAX) {
            help: "Time before the first client is closed in lame duck mode",
            flags: &["lame_duck_grace_period"], operand: "<duration>", keys: &["lame_duck_grace_period"],
            default: "10s", seconds: BareNumber::Rejected { min: Duration::ZERO },
            reload: Rejected("LameDuckGracePeriod"),
        }
        no_header_support: bool = switch() {
            help: "Disable message header support",
            flags: &["no_header_support"], keys: &["no_header_support"],
            reload: Rejected("NoHeaderSupport"),
        }
        strict_compatibility: bool = switch() {
            help: "Omit Trunkline-specific fields unless a client requests them",
            flags: &["strict_compatibility"], keys: &["strict_compatibility"],
            reload: Applied("strict_compatibility"),
        }
        writes_v2_acks: bool = block(MAP) {
            help: "js_ack_fc_v2: true adds the domain and the account to the subjects of acks and flow control; other flags have no effect",
            keys: &["feature_flags"], reload: Custom("FeatureFlags", ReloadEffect::Rejected, compare::feature_flags),
        }
        no_fast_producer_stall: bool = switch() {
            help: "Do not throttle publishers that outpace their subscribers",
            flags: &["no_fast_producer_stall"], keys: &["no_fast_producer_stall"],
            reload: Custom("NoFastProducerStall", ReloadEffect::Applied, compare::fast_producer_stall),
        }
        _ = request(Request::Config) {
            help: "Configuration file; flags override it",
            flags: &["c", "config"], operand: "<file>",
        }
        _ = request(Request::Check) {
            help: "Test configuration and exit",
            flags: &["t"],
        }
        _ = request(Request::CheckReload) {
            help: "With -t: test a reload to this file; exit with 3 if it needs a restart",
            flags: &["test_reload"], operand: "<file>",
        }
    }

    Logging {
        log_file: Option<PathBuf> = text() {
            help: "File to redirect log output",
            flags: &["l", "log"], operand: "<file>", keys: &["log_file", "logfile"],
            reload: Applied("LogFile"),
        }
        logtime: bool = switch() {
            help: "Timestamp log entries",
            flags: &["T", "logtime"], keys: &["logtime"], default: "true",
            reload: Applied("Logtime"),
        }
        logtime_utc: bool = switch() {
            help: "Timestamps in UTC instead of local time",
            flags: &["logtime_utc"], keys: &["logtime_utc"],
            reload: Applied("LogtimeUTC"),
        }
        debug: bool = switch() {
            help: "Enable debugging output",
            flags: &["D", "debug"], keys: &["debug"],
            reload: Applied("Debug"),
        }
        trace: bool = switch() {
            help: "Trace the raw protocol",
            flags: &["V", "trace"], keys: &["trace"],
            reload: Applied("Trace"),
        }
        // Implies `trace`, as does `trace_headers`.
        trace_verbose: bool = switch(|draft, on| {
            draft.options.trace = on;
draft.options.trace_verbose = on;
            Ok(())
        }) {
            help: "The same as -V",
            flags: &["VV"], keys: &["trace_verbose"],
            reload: Applied("TraceVerbose"),
        }
        _ = switch(|draft, on| {
            draft.options.debug = on;
draft.options.trace = on;
            Ok(())
        }) {
            help: "Debug and trace",
            flags: &["DV"],
        }
        _ = switch(|draft, on| {
            let options = &mut draft.options;
            options.debug = on;
options.trace = on;
options.trace_verbose = on;
            Ok(())
        }) {
            help: "The same as -DV",
            flags: &["DVV"],
        }
        trace_headers: bool = switch(|draft, on| {
            draft.options.trace = on;
draft.options.trace_headers = on;
            Ok(())
        }) {
            help: "Trace the raw protocol, with headers but no payloads",
            flags: &["trace_headers"], keys: &["trace_headers"],
            reload: Applied("TraceHeaders"),
        }
        log_size_limit: u64 = size(-1..=i64::MAX, ZeroMeaning::Literal) {
            help: "Size at which the log file is rotated (default: never)",
            flags: &["log_size_limit"], operand: "<limit>", keys: &["log_size_limit", "logfile_size_limit"],
            reload: Rejected("LogSizeLimit"),
        }
        log_files_max: u32 = integer(-1..=INT32_MAX, ZeroMeaning::Literal) {
            help: "Log files to keep, including the active one (default: all)",
            keys: &["logfile_max_num", "log_max_num"],
            reload: Rejected("LogMaxFiles"),
        }
        syslog: bool = switch() {
            help: "Log to syslog",
            flags: &["s", "syslog"], keys: &["syslog"],
            reload: Applied("Syslog"),
        }
        remote_syslog: Option<RemoteSyslog> = text() {
            help: "Syslog server to log to (udp://127.0.0.1:514)",
            flags: &["r", "remote_syslog"], operand: "<url>", keys: &["remote_syslog"],
            reload: Applied("RemoteSyslog"),
        }
        log_format: LogFormat = text() {
            help: "Log format: text or JSON objects",
            flags: &["log_format"], operand: "<format>", keys: &["log_format"], default: "text",
            reload: Applied("LogFormat"),
        }
        // 0 means no limit.
        max_traced_msg_len: usize = integer(-1..=INT32_MAX, ZeroMeaning::Literal) {
            help: "Maximum printable length for traced messages (default: unlimited)",
            flags: &["max_traced_msg_len"], operand: "<len>", keys: &["max_traced_msg_len"],
            reload: Applied("MaxTracedMsgLen"),
        }
    }

    Jetstream {
        _ = switch(|draft, on| { draft.set_jetstream_enabled(on); Ok(()) }) {
            help: "Enable JetStream functionality",
            flags: &["js", "jetstream"],
        }
        // `None` without JetStream.
        jetstream: Option<Jetstream> = block(SWITCH_TEXT_OR_MAP) {
            help: "Enables or disables JetStream, or a map of its settings, which are below",
            keys: &["jetstream"], reload: Custom("JetStream", ReloadEffect::Applied, compare::jetstream),
        }
        _ = text(|draft, text| draft.store_dir.store(text)) {
            help: "Set the storage directory",
            flags: &["sd", "store_dir"], operand: "<dir>", keys: &["store_dir", "storedir"],
            reload: Delegated(ReloadEffect::Rejected),
        }
    }

    Streaming {
        // `None` unless NATS Streaming is enabled.
        streaming: Option<Arc<Streaming>> = block(MAP) {
            help: "Serves NATS Streaming clients and enables JetStream. So does each flag below, and the program name \
                   `nats-streaming-server`; then the keys may stand at the top level of a file without this block",
            keys: &["streaming"], reload: Custom("Streaming", ReloadEffect::Rejected, compare::streaming),
        }
    }

    Authorization {
        _ = text(|draft, text| draft.user.store(text)) {
            help: "User required for connections",
            flags: &["user"], operand: "<user>", keys: &["authorization.user", "authorization.username"],
            reload: Custom("Username", ReloadEffect::Applied, compare::user),
        }
        _ = password(|draft, password| draft.password = password) {
            help: "Password required for connections",
            flags: &["pass"], operand: "<password>", keys: &["authorization.password", "authorization.pass"],
            reload: Custom("Password", ReloadEffect::Applied, compare::password),
        }
        _ = text(|draft, text| { draft.token = Secret::new(text); Ok(()) }) {
            help: "Authorization token required for connections",
            flags: &["auth"], operand: "<token>", keys: &["authorization.token"],
            reload: Custom("Authorization", ReloadEffect::Applied, compare::token),
        }
        auth_timeout: Duration = span(|draft, span| {
            draft.auth_timeout = Some(span);
            Ok(())
        }, MILLISECOND..=DURATION_MAX) {
            help: "Timeout for client authentication",
            flags: &["auth_timeout"], operand: "<duration>", keys: &["authorization.timeout"],
            default: "2s", seconds: BareNumber::Plain { warn_above: MINUTE },
            reload: Custom("AuthTimeout", ReloadEffect::Applied, compare::auth_timeout),
        }
        _ = block(LIST) {
            help: "Several users instead of one; their keys are below",
            keys: &["authorization.users"], reload: Custom("Users", ReloadEffect::Applied, compare::users),
        }
        _ = block(MAP) {
            help: "Default permissions for users in this block that have none",
            keys: &["authorization.default_permissions", "authorization.default_permission", "authorization.permissions"],
            reload: Delegated(ReloadEffect::Applied),
        }
        auth_callout: Option<Callout> = block(MAP) {
            help: "An external authentication service; its keys are below",
            keys: &["authorization.auth_callout", "authorization.auth_hook"],
            reload: Custom("AuthCallout", ReloadEffect::Rejected, compare::auth_callout),
        }
        oidc: Vec<OidcIssuer> = block(LIST) {
            help: "OpenID Connect issuers whose tokens are accepted; their keys are below",
            keys: &["authorization.oidc"], reload: Custom("Oidc", ReloadEffect::Applied, compare::oidc),
        }
        proxy_required: bool = switch() {
            help: "Whether clients using the single user or the token must connect via a trusted proxy",
            keys: &["authorization.proxy_required"], reload: Rejected("ProxyRequired"),
        }
        no_auth_user: Option<String> = text() {
            help: "User for clients that connect without credentials",
            keys: &["no_auth_user"], reload: Custom("NoAuthUser", ReloadEffect::Rejected, compare::no_auth_user),
        }
        // Indexed by `AccountId`. `$G` and `$SYS` are always the first two.
        accounts: Vec<Account> = block(LIST_OR_MAP) {
            help: "Accounts, each with its own subject space: a map by name, or a list of names",
            keys: &["accounts"], reload: Custom("Accounts", ReloadEffect::Applied, compare::accounts),
        }
        _ = block(MAP) {
            help: "Subject mappings for messages in the global account: from a subject to another, or to a list of \
                   weighted destinations",
            keys: &["mappings", "maps"], reload: Delegated(ReloadEffect::Applied),
        }
        system_account: AccountId = block(TEXT) {
            help: "Account for the server's own events and services (default: $SYS)",
            keys: &["system_account", "system"], reload: Rejected("SystemAccount"),
            shown: Some(compare::system_account),
        }
        no_system_account: bool = switch() {
            help: "No system account, unless one is named",
            keys: &["no_system_account", "no_system", "no_sys_acc"], reload: Rejected("NoSystemAccount"),
        }
        _ = block(TEXTS) {
            help: "Operators whose accounts the server trusts: their JWTs, or paths of JWT files",
            keys: &["operator", "operators", "root", "roots", "root_operator", "root_operators"],
            reload: Custom("TrustedOperators", ReloadEffect::Rejected, compare::operators),
        }
        _ = block(TEXTS) {
            help: "Public nkeys of trusted operators, instead of their JWTs",
            keys: &["trusted_keys", "trusted"], reload: Custom("TrustedKeys", ReloadEffect::Rejected, compare::trusted_keys),
        }
        _ = block(TEXT_OR_MAP) {
            help: "Source of account JWTs: `MEMORY` for those in `resolver_preload`; `URL(…)`; or a map, for a directory",
            keys: &["resolver", "account_resolver", "accounts_resolver"],
            reload: Custom("AccountResolver", ReloadEffect::Rejected, compare::resolver),
        }
        _ = block(MAP) {
            help: "TLS for a resolver with an `https` URL; its keys are below",
            keys: &["resolver_tls"], reload: Delegated(ReloadEffect::Rejected),
        }
        _ = block(MAP) {
            help: "Account JWTs, keyed by the account's public nkey",
            keys: &["resolver_preload"], reload: Delegated(ReloadEffect::Applied),
        }
        _ = block(TEXTS) {
            help: "Accounts whose users may connect, by public nkey (default: all)",
            keys: &["resolver_pinned_accounts"], reload: Delegated(ReloadEffect::Applied),
        }
        _ = block(TEXT) {
            help: "Bearer JWT used for clients that present no JWT",
            keys: &["default_sentinel"], reload: Delegated(ReloadEffect::Applied),
        }
        // The public nkeys of the proxies.
        trusted_proxies: Vec<String> = block(MAP) {
            help: "Trusted proxies",
            keys: &["proxies"], reload: Custom("Proxies", ReloadEffect::Applied, compare::proxies),
        }
    }

    Tls {
        _ = switch(|draft, on| { draft.tls_flags.enabled = Some(on); Ok(()) }) {
            help: "Enable TLS, do not verify clients",
            flags: &["tls"],
        }
        _ = text(|draft, text| { draft.tls_flags.certificate = Some(text.into()); Ok(()) }) {
            help: "Server certificate file",
            flags: &["tlscert"], operand: "<file>",
        }
        _ = text(|draft, text| { draft.tls_flags.key = Some(text.into()); Ok(()) }) {
            help: "Private key for server certificate",
            flags: &["tlskey"], operand: "<file>",
        }
        _ = switch(|draft, on| { draft.tls_flags.verify = Some(on); Ok(()) }) {
            help: "Enable TLS, verify client certificates",
            flags: &["tlsverify"],
        }
        _ = text(|draft, text| { draft.tls_flags.ca_file = Some(text.into()); Ok(()) }) {
            help: "Client certificate CA for verification",
            flags: &["tlscacert"], operand: "<file>",
        }
        tls: Option<Tls> = block(MAP) {
            help: "TLS for clients; its keys are below",
            keys: &["tls"], reload: Custom("TLSConfig", ReloadEffect::Applied, compare::tls),
        }
        allow_non_tls: bool = switch() {
            help: "Accept plaintext connections as well as TLS",
            keys: &["allow_non_tls"], reload: Rejected("AllowNonTLS"),
        }
        // `None` without a port for WebSocket.
        websocket: Option<Websocket> = block(MAP) {
            help: "WebSocket for clients; its keys are below",
            keys: &["websocket", "ws"], reload: Custom("Websocket", ReloadEffect::Rejected, compare::websocket),
        }
        // `None` without a port for MQTT.
        mqtt: Option<Mqtt> = block(MAP) {
            help: "MQTT 3.1.1 and 5 for devices; its keys are below",
            keys: &["mqtt"], reload: Custom("MQTT", ReloadEffect::Applied, compare::mqtt),
        }
        http_gateway: Option<HttpGateway> = block(MAP) {
            help: "Publishing, requests and subscriptions over plain HTTP; its keys are below",
            keys: &["http_gateway"], reload: Custom("HttpGateway", ReloadEffect::Rejected, compare::http_gateway),
        }
        proxy_protocol: bool = switch() {
            help: "Connections start with a PROXY protocol header, version 1 or 2",
            keys: &["proxy_protocol"], reload: Rejected("ProxyProtocol"),
        }
    }

    Cluster {
        // `None` without a port for routes.
        cluster: Option<Cluster> = block(MAP) {
            help: "Routes to the other servers of a cluster; its keys are below",
            keys: &["cluster"], reload: Custom("Cluster", ReloadEffect::Applied, compare::cluster),
        }
        _ = text(|draft, text| draft.listen_for_routes(text)) {
            help: "Cluster URL for solicited routes",
            flags: &["cluster", "cluster_listen"], operand: "<cluster-url>",
        }
        _ = text(|draft, text| {
            let urls = text.split(',').filter(|url| !url.trim().is_empty());
            draft.cluster.routes = urls.map(RouteUrl::parse).collect::<Result<_, _>>()?;
            Ok(())
        }) {
            help: "Routes to solicit and connect",
            flags: &["routes"], operand: "<rurl-1, rurl-2>",
        }
        _ = text(|draft, text| draft.cluster.name.store(text)) {
            help: "Cluster Name, if not set one will be dynamically generated",
            flags: &["cluster_name"], operand: "<string>",
        }
        _ = switch(|draft, on| { draft.cluster.no_advertise = on; Ok(()) }) {
            help: "Do not advertise known cluster information to clients",
            flags: &["no_advertise"],
        }
        _ = text(|draft, text| draft.cluster.advertise.store(text)) {
            help: "Cluster URL to advertise to other servers",
            flags: &["cluster_advertise"], operand: "<string>",
        }
        _ = integer(|draft, retries| draft.cluster.connect_retries.store(retries), 0..=INT32_MAX, ZeroMeaning::Literal) {
            help: "For implicit routes, number of connect retries",
            flags: &["connect_retries"], operand: "<number>",
        }
        // `None` without a port for gateways.
        gateway: Option<Gateway> = block(MAP) {
            help: "Gateways to other clusters; its keys are below",
            keys: &["gateway"], reload: Custom("Gateway", ReloadEffect::Applied, compare::gateway),
        }
        // `None` without a port for leaf nodes and without a list of remotes.
        leafnodes: Option<Leafnodes> = block(MAP) {
            help: "A port for leaf nodes, and hubs to dial; its keys are below",
            keys: &["leafnodes", "leaf"], reload: Custom("LeafNode", ReloadEffect::Applied, compare::leafnodes),
        }
        // Keyed by account name.
        default_js_domains: BTreeMap<String, String> = block(MAP) {
            help: "For accounts without JetStream: the domain that receives their requests; if empty, requests can cross leaf nodes",
            keys: &["default_js_domain"], reload: Custom("JsAccDefaultDomain", ReloadEffect::Rejected, compare::default_js_domains),
        }
    }

    Limits {
        // Includes the headers. At most `max_pending`.
        max_payload: u32 = size(1..=INT32_MAX, ZeroMeaning::Default) {
            help: "Maximum message size",
            flags: &["max_payload"], operand: "<size>", keys: &["max_payload"], default: "1MB",
            reload: Applied("MaxPayload"),
        }
        max_pending: usize = size(1..=i64::MAX, ZeroMeaning::Default) {
            help: "Pending bytes at which a slow consumer is disconnected",
            flags: &["max_pending"], operand: "<size>", keys: &["max_pending"], default: "64MB",
            reload: Rejected("MaxPending"),
        }
        slow_consumers: ByName<SlowPolicy> = block(MAP) {
            help: "Users and accounts whose slow consumers drop messages but stay connected",
            keys: &["slow_consumers"], reload: Custom("SlowConsumers", ReloadEffect::Applied, compare::slow_consumers),
        }
        rate_limits: RateLimits = block(MAP) {
            help: "Per-second publish limits for a connection, user or account",
            keys: &["rate_limits"], reload: Custom("RateLimits", ReloadEffect::Applied, compare::rate_limits),
        }
        memory_limit: Option<u64> = size(MEMORY_LIMIT_MIN..=i64::MAX, ZeroMeaning::Literal) {
            help: "Memory budget from which other limits derive (default: the process limit)",
            flags: &["memory_limit"], operand: "<size>", keys: &["memory_limit"],
            reload: Rejected("MemoryLimit"),
        }
        max_connections: u32 = integer(-1..=COUNT_MAX, ZeroMeaning::Literal) {
            help: "Maximum concurrent clients; 0 and -1 reject all",
            flags: &["max_connections"], operand: "<number>", keys: &["max_connections", "max_conn"], default: "65536",
            reload: Applied("MaxConn"),
            shown: Some(|options| options.reported_max_connections().to_string()),
        }
        // Excludes the payload.
        max_control_line: u32 = size(1..=CONTROL_LINE_MAX, ZeroMeaning::Default) {
            help: "Maximum protocol line length",
            flags: &["max_control_line"], operand: "<size>", keys: &["max_control_line"], default: "4096",
            reload: Applied("MaxControlLine"),
        }
        // Both 0 and -1 mean no limit. Monitoring reports the value as configured.
        max_subscriptions: i64 = integer(-1..=COUNT_MAX, ZeroMeaning::Literal) {
            help: "Maximum subscriptions per client (default: unlimited)",
            flags: &["max_subscriptions", "max_subs"], operand: "<number>", keys: &["max_subscriptions", "max_subs"],
            reload: Rejected("MaxSubs"),
        }
        max_sub_tokens: u8 = integer(0..=255, ZeroMeaning::Literal) {
            help: "Maximum tokens in a subscription subject (default: unlimited)",
            flags: &["max_sub_tokens", "max_subscription_tokens"], operand: "<number>",
            keys: &["max_sub_tokens", "max_subscription_tokens"],
            reload: Rejected("MaxSubTokens"),
        }
        write_deadline: Duration = span(MILLISECOND..=DURATION_MAX) {
            help: "Time a write may block before a slow consumer is closed",
            flags: &["write_deadline"], operand: "<duration>", keys: &["write_deadline"], default: "10s",
            reload: Applied("WriteDeadline"),
        }
        _ = text(|_, text| match text {
            "default" | "close" => Ok(()),
            "retry" => Err("retry is not supported yet"),
            _ => Err("must be default, close or retry"),
        }) {
            help: "Action when a write to a client times out: default and close both disconnect it",
            keys: &["write_timeout"], reload: Delegated(ReloadEffect::Rejected),
        }
        ping_interval: Duration = span(MILLISECOND..=DURATION_MAX) {
            help: "Interval between PINGs to an idle client",
            flags: &["ping_interval"], operand: "<duration>", keys: &["ping_interval"], default: "2m",
            reload: Applied("PingInterval"),
        }
        ping_max: u32 = integer(1..=INT32_MAX, ZeroMeaning::Default) {
            help: "Unanswered PINGs before a client is closed as stale",
            flags: &["ping_max"], operand: "<number>", keys: &["ping_max"], default: "2",
            reload: Applied("MaxPingsOut"),
        }
    }

    Monitor {
        // `None` disables HTTP monitoring. 0 lets the kernel choose.
        monitor_port: Option<u16> = integer(|draft, port| {
            draft.options.monitor_port = monitor_port(port);
            Ok(())
        }, PORT_RANGE, ZeroMeaning::Literal) {
            help: "HTTP port for monitoring, -1 for any free port (default: none)",
            flags: &["m", "http_port"], operand: "<port>", keys: &["http_port", "monitor_port"],
            reload: Rejected("HTTPPort"),
            shown: Some(|options| format_port(options.monitor_port)),
        }
        _ = address(|draft, host, port| {
            draft.options.monitor_host = host.to_owned();
            draft.options.monitor_port = monitor_port(port);
            Ok(())
        }, PORT_RANGE) {
            help: "HTTP monitoring address as host:port; the host defaults to the client host",
            keys: &["http"], reload: Rejected("HTTPHost"),
            shown: Some(|options| options.monitor_host().to_owned()),
        }
        // Monitoring uses either HTTP or HTTPS, not both.
        monitor_https_port: Option<u16> = integer(|draft, port| {
            draft.options.monitor_https_port = monitor_port(port);
            Ok(())
        }, PORT_RANGE, ZeroMeaning::Literal) {
            help: "HTTPS port for monitoring, certificate as in tls block (default: none)",
            flags: &["ms", "https_port"], operand: "<port>", keys: &["https_port"],
            reload: Rejected("HTTPSPort"),
            shown: Some(|options| format_port(options.monitor_https_port)),
        }
        _ = address(|draft, host, port| {
            draft.options.monitor_host = host.to_owned();
            draft.options.monitor_https_port = monitor_port(port);
            Ok(())
        }, PORT_RANGE) {
            help: "HTTPS monitoring address as host:port",
            keys: &["https"], reload: Delegated(ReloadEffect::Rejected),
        }
        // As configured, with or without leading and trailing slashes.
        monitor_base_path: String = text() {
            help: "Base path of the monitoring endpoints (default: /)",
            flags: &["http_base_path"], operand: "<path>", keys: &["http_base_path"],
            reload: Rejected("HTTPBasePath"),
        }
        monitor_origins: Vec<Origin> = block(TEXTS) {
            help: "Origins whose pages may read the monitoring port, such as `https://example.com`, and host names \
                under which a port on loopback is reached (default: none)",
            keys: &["http_allowed_origins"],
            reload: Custom("HTTPAllowedOrigins", ReloadEffect::Rejected, compare::monitor_origins),
        }
        _ = text(|draft, text| {
            let (host, port) = console::parse_address(text)?;
            let of_file = draft.options.console.take().unwrap_or_default();
            draft.options.console = port.map(|port| of_file.with_address(host, port));
            Ok(())
        }) {
            help: "Port for the web console and its login, on 127.0.0.1\nunless a host is given; -1 for a free one (default: none)",
            flags: &["console"], operand: "<[host:]port>",
        }
        console: Option<Console> = block(ADDRESS_OR_MAP) {
            help: "The same as `--console`, or a block whose keys are below",
            keys: &["console"], reload: Custom("Console", ReloadEffect::Rejected, compare::console),
        }
        max_closed_clients: usize = integer(1..=CLOSED_CLIENTS_MAX, ZeroMeaning::Default) {
            help: "Number of closed connections kept for monitoring",
            flags: &["max_closed_clients"], operand: "<number>", keys: &["max_closed_clients"], default: "10000",
            reload: Rejected("MaxClosedClients"),
        }
    }

    Shards {
        shards: Option<u8> = integer(1..=SHARDS_MAX as i64, ZeroMeaning::Literal) {
            help: "Shards to run (default: one per core, and at most one per 64 MB of memory)",
            flags: &["shards"], operand: "<number>", keys: &["shards"],
            reload: Rejected("Shards"),
            shown: Some(|options| options.shards.map_or_else(|| "auto".to_owned(), |count| count.to_string())),
        }
        io: Io = text() {
            help: "Socket I/O driver: auto (io_uring if allowed), io_uring, epoll",
            flags: &["io"], operand: "<driver>", keys: &["io"], default: "auto",
            reload: Rejected("Io"),
        }
        pin: Pin = text() {
            help: "Pin shards to cores: auto (not beside busy programs), always, never",
            flags: &["pin"], operand: "<when>", keys: &["pin"], default: "auto",
            reload: Rejected("Pin"),
        }
        placement: Placement = text() {
            help: "Connection placement: pack (onto few shards), spread (over all)",
            flags: &["placement"], operand: "<how>", keys: &["placement"], default: "pack",
            reload: Rejected("Placement"),
        }
        spin_us: u32 = integer(0..=SPIN_US_MAX, ZeroMeaning::Literal) {
            help: "Microseconds an idle shard spins before it sleeps, 0 for none",
            flags: &["spin_us"], operand: "<number>", keys: &["spin_us"], default: SPIN_US_DEFAULT,
            reload: Rejected("SpinUs"),
        }
        linger_us: Option<u32> = integer(0..=LINGER_US_MAX, ZeroMeaning::Literal) {
            help: "Microseconds a shard batches one-way messages, 0 for none (default: by load)",
            flags: &["linger_us"], operand: "<number>", keys: &["linger_us"],
            reload: Rejected("LingerUs"),
            shown: Some(|options| options.linger_us.map_or_else(|| "auto".to_owned(), |micros| micros.to_string())),
        }
    }

    Common {
        _ = request(Request::Help) {
            help: "Show this message",
            flags: &["h", "help"],
        }
        _ = request(Request::TlsHelp) {
            help: "Show the TLS configuration options",
            flags: &["help_tls"],
        }
        _ = request(Request::Version) {
            help: "Show version",
            flags: &["v", "version"],
        }
    }
}

/// The upper bound of options that nats-server stores in an `int32`.
const INT32_MAX: i64 = i32::MAX as i64;
const PORT_RANGE: RangeInclusive<i64> = -1..=65_535;
const COUNT_MAX: i64 = u32::MAX as i64;
/// The upper bound of durations. A year is long enough for any timer, and far from overflowing.
const DURATION_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
const MINUTE: Duration = Duration::from_secs(60);
/// nats-server's minimum `lame_duck_duration` in a configuration file. nats-server has no such
/// flag. Trunkline's flag accepts less, with a warning, so that tests need not wait.
pub(super) const LAME_DUCK_DURATION_MIN: Duration = Duration::from_secs(30);
/// The upper bound of `max_control_line`. The index and the lanes (the queues between shards) store
/// the lengths of subjects and arguments in 16 bits. nats-server's limit has 31 bits.
const CONTROL_LINE_MAX: i64 = SUBJECT_BYTES_MAX as i64;
/// The upper bound of `max_closed_clients`. Each record takes about 500 bytes.
const CLOSED_CLIENTS_MAX: i64 = 1_000_000;
/// The upper bound of `spin_us`. Spinning for longer only wastes the core.
const SPIN_US_MAX: i64 = 10_000;
/// Chosen by measurement: see docs/decisions/0006.
const SPIN_US_DEFAULT: &str = "40";
/// The upper bound of `linger_us`. With a longer delay, messages fill the receive buffers.
const LINGER_US_MAX: i64 = 1_000;

/// Strips the brackets from an IPv6 host, since the server displays and compares hosts without
/// them. nats-server cannot listen on a bracketed host.
fn without_brackets(host: &str) -> &str {
    let inner = host
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    inner.filter(|inner| inner.contains(':')).unwrap_or(host)
}

/// Converts a configured port. As in nats-server, 0 means no port (`None`), and -1 means any free
/// port (`Some(0)`).
fn monitor_port(configured_port: i64) -> Option<u16> {
    match configured_port {
        0 => None,
        port => u16::try_from(port.max(0)).ok(),
    }
}

/// The inverse of `monitor_port`, as a string.
fn format_port(port: Option<u16>) -> String {
    match port {
        None => "0".to_owned(),
        Some(0) => "-1".to_owned(),
        Some(port) => port.to_string(),
    }
}

/// The lower bound of `memory_limit`. An idle server needs nearly this much, so a lower value is
/// probably missing its unit.
const MEMORY_LIMIT_MIN: i64 = 16 << 20;

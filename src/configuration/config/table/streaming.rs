//! The table rows for NATS Streaming: the keys of the `streaming` block, and the flags of
//! nats-streaming-server.
//!
//! *Control path.* No I/O. Each of these flags enables streaming. `--max_subs` is not among them,
//! because on its own it limits a NATS client.

use super::blocks::MAP;
use super::refused::ignored;
use super::row::{
    BareNumber, Group, IgnoredType, MILLISECOND, OptionKind, Reload, ReloadEffect, Request, Row,
    StoreResult, ZeroMeaning, blank_row, integer, request, size, span, switch, text,
};
use super::value::Store;
use super::{COUNT_MAX, DURATION_MAX, OptionsBuilder};
use crate::config::StoreCipher;
use crate::config::subjects::is_literal;
use crate::model::Secret;
use std::ops::RangeInclusive;
use std::time::Duration;

type Names = &'static [&'static str];

#[rustfmt::skip] // As in the table.
pub(in crate::config) static STREAMING: &[Row] = &[
    Row { group: Group::Streaming, help: "File for streaming; without -c, for the server too", ..request(Request::StreamingConfig) }
        .flags(&["sc", "stan_config"], "<file>"),
    text(|draft, text| subject(&mut draft.streaming.settings.cluster_id, text))
        .immutable(&["streaming.cluster_id", "streaming.cid", "streaming.id"], "The name that clients connect to")
        .flags(&["cid", "cluster_id"], "<string>").documented_default("test-cluster"),
    text(|draft, text| subject(&mut draft.streaming.settings.discover_prefix, text))
        .immutable(&["streaming.discover_prefix"], "Stands before the cluster id in the subject of connect requests").documented_default("_STAN.discover"),
    text(store)
        .immutable(&["streaming.store", "streaming.st", "streaming.store_type", "streaming.storetype"], "Channel storage: memory or file")
        .flags(&["st", "store"], "<type>").documented_default("memory"),
    text(|draft, text| draft.streaming.directory.store(text))
        .immutable(&["streaming.dir", "streaming.datastore"], "JetStream's storage directory, unless store_dir names one")
        .flags(&["dir"], "<dir>"),
    text(|draft, text| draft.streaming.account.store(text))
        .immutable(&["streaming.account"],
            "The account of the clients, which gets JetStream; only Trunkline has it (default: that of `user` or `no_auth_user`, or `$G`)"),
    text(|draft, text| draft.streaming.user.store(text))
        .immutable(&["streaming.user", "streaming.username"], "A user of that account"),
    text(subject_prefix)
        .immutable(&["streaming.subject_prefix"], "Stands before a channel in the subject of its stream; only Trunkline has it").documented_default("STAN"),
    integer(|draft, count| draft.streaming.settings.replicas.store(count), 1..=5, ZeroMeaning::Default)
        .immutable(&["streaming.replicas"], "Servers of the cluster that keep each channel, and the clients; only Trunkline has it").documented_default("1"),

    span(|draft, span| draft.streaming.settings.heartbeat_interval.store(span), MILLISECOND..=DURATION_MAX)
        .reloadable(&["streaming.hb_interval", "streaming.hbi", "streaming.server_to_client_hb_interval"], "Time between heartbeats to a client")
        .flags(&["hbi", "hb_interval"], "<duration>").documented_default("30s"),
    span(|draft, span| draft.streaming.settings.heartbeat_timeout.store(span), MILLISECOND..=DURATION_MAX)
        .reloadable(&["streaming.hb_timeout", "streaming.hbt", "streaming.server_to_client_hb_timeout"], "Timeout for a client's heartbeat response")
        .flags(&["hbt", "hb_timeout"], "<duration>").documented_default("10s"),
    integer(|draft, count| draft.streaming.settings.heartbeat_failures_max.store(count), 0..=COUNT_MAX, ZeroMeaning::Literal)
        .reloadable(&["streaming.hb_fail_count", "streaming.hbf", "streaming.server_to_client_hb_fail_count"], "Consecutive heartbeats that a client may miss")
        .flags(&["hbf", "hb_fail_count"], "<number>").documented_default("10"),
    switch(|draft, on| draft.streaming.settings.replaces_durables.store(on))
        .reloadable(&["streaming.replace_durable", "streaming.replace_durables", "streaming.replace_duplicate_durable", "streaming.replace_duplicate_durables"],
            "A duplicate durable closes the earlier subscription instead of being rejected")
        .flags(&["replace_durable"], ""),

    blank_row(OptionKind::Part(MAP))
        .reloadable(&["streaming.store_limits", "streaming.limits", "streaming.storelimits"], "A map with the next keys. In each, 0 is unlimited"),
    integer(|draft, count| draft.streaming.settings.max_channels.store(count), LIMIT_RANGE, ZeroMeaning::Literal)
        .reloadable(&["store_limits.max_channels", "store_limits.mc", "store_limits.maxchannels"], "Channels")
        .flags(&["mc", "max_channels"], "<number>").documented_default("100"),
    integer(|draft, count| draft.streaming.limits.max_subscriptions.store(count), LIMIT_RANGE, ZeroMeaning::Literal)
        .reloadable(&["store_limits.max_subs", "store_limits.msu", "store_limits.max_subscriptions", "store_limits.maxsubscriptions"],
            "Subscriptions per channel; besides these flags, also --max_subs")
        .flags(&["msu"], "<number>").documented_default("1000"),
    integer(|draft, count| draft.streaming.limits.max_msgs.store(count), LIMIT_RANGE, ZeroMeaning::Literal)
        .reloadable(&["store_limits.max_msgs", "store_limits.mm", "store_limits.maxmsgs", "store_limits.max_count", "store_limits.maxcount"],
            "Messages per channel")
        .flags(&["mm", "max_msgs"], "<number>").documented_default("1000000"),
    size(|draft, bytes| draft.streaming.limits.max_bytes.store(bytes), LIMIT_RANGE, ZeroMeaning::Literal)
        .reloadable(&["store_limits.max_bytes", "store_limits.mb", "store_limits.maxbytes"], "Bytes per channel")
        .flags(&["mb", "max_bytes"], "<size>").documented_default("1024000000"),
    span(|draft, age| { draft.streaming.limits.max_age = Some(age); Ok(()) }, AGE_RANGE)
        .reloadable(&["store_limits.max_age", "store_limits.ma", "store_limits.maxage"], "Age of a message (default: unlimited)")
        .flags(&["ma", "max_age"], "<duration>"),
    span(|draft, span| { draft.streaming.limits.max_inactivity = Some(span); Ok(()) }, AGE_RANGE)
        .reloadable(&["store_limits.max_inactivity", "store_limits.mi", "store_limits.maxinactivity"],
            "Time after which an unused channel is deleted (default: never)")
        .flags(&["mi", "max_inactivity"], "<duration>"),
    blank_row(OptionKind::Part(MAP))
        .reloadable(&["store_limits.channels", "store_limits.channels_limits", "store_limits.channelslimits", "store_limits.per_channel",
                "store_limits.per_channel_limits"],
            "By channel or pattern: maps with the five limits above. An omitted limit is inherited from the next wider pattern"),

    switch(|draft, on| draft.streaming.encrypts.store(on))
        .immutable(&["streaming.encrypt"], "Encrypt JetStream's store, with the key in NATS_STREAMING_ENCRYPTION_KEY")
        .flags(&["encrypt"], ""),
    text(|draft, text| { draft.streaming.key = Some(Secret::new(text)); Ok(()) })
        .immutable(&["streaming.encryption_key"], "Encrypt it with this key, unless that variable is set")
        .flags(&["encryption_key"], "<key>"),
    text(cipher)
        .immutable(&["streaming.encryption_cipher"], "aes or chacha (default: JetStream's)")
        .flags(&["encryption_cipher"], "<name>"),

    ignored(&["streaming.file_options", "streaming.file"], IgnoredType::Map, STORED_BY_JETSTREAM).flags(&[
        "file_compact_frag", "file_compact_interval", "file_compact_min_size", "file_buffer_size", "file_read_buffer_size",
        "file_crc_poly", "file_slice_max_msgs", "file_slice_max_bytes", "file_slice_max_age", "file_slice_archive_script",
        "file_fds_limit", "file_parallel_recovery", "file_auto_sync", "io_batch_size", "io_sleep_time",
    ], ""),
    Row { reload: Reload::Never, ..ignored(&[], IgnoredType::Boolean, STORED_BY_JETSTREAM) }
        .flags(&["file_compact_enabled", "file_crc", "file_sync", "file_truncate_bad_eof"], ""),
    ignored(&["streaming.password", "streaming.pass"], IgnoredType::Text, NO_CONNECTION),
    ignored(&["streaming.token"], IgnoredType::Text, NO_CONNECTION),
    ignored(&["streaming.credentials"], IgnoredType::Text, NO_CONNECTION),
    ignored(&["streaming.nkey_seed_file"], IgnoredType::Text, NO_CONNECTION),
    ignored(&["streaming.tls"], IgnoredType::Map, NO_CONNECTION).flags(&["tls_client_cert", "tls_client_key", "tls_client_cacert"], ""),
    ignored(&["streaming.secure"], IgnoredType::Boolean, NO_CONNECTION).flags(&["secure"], ""),
    ignored(&["streaming.stan_debug", "streaming.sd"], IgnoredType::Boolean, ONE_LOG).flags(&["SD", "stan_debug"], ""),
    ignored(&["streaming.stan_trace", "streaming.sv"], IgnoredType::Boolean, ONE_LOG).flags(&["SV", "stan_trace", "SDV"], ""),
    ignored(&["streaming.syslog_name"], IgnoredType::Text, "it is for Windows").flags(&["syslog_name"], ""),

    replaced(&["streaming.sql_options", "streaming.sql"], true, USE_FILES)
        .flags(&["sql_driver", "sql_source", "sql_max_open_conns", "sql_bulk_insert_limit"], ""),
    replaced(&[], false, USE_FILES).flags(&["sql_no_caching"], ""),
    replaced(&["streaming.cluster"], true, USE_REPLICAS).flags(&[
        "cluster_node_id", "cluster_peers", "cluster_log_path", "cluster_log_cache_size", "cluster_log_snapshots", "cluster_trailing_logs",
    ], ""),
    replaced(&[], false, USE_REPLICAS).flags(&[
        "clustered", "cluster_bootstrap", "cluster_sync", "cluster_raft_logging", "cluster_proceed_on_restore_failure",
        "cluster_allow_add_remove_node",
    ], ""),
    replaced(&["streaming.ft_group", "streaming.ft_group_name"], true, USE_REPLICAS).flags(&["ft_group"], ""),
    replaced(&["streaming.partitioning"], false,
        "leave it out: a JetStream cluster spreads the channels over its servers, and permissions restrict their names"),
    replaced(&["streaming.nats_server", "streaming.ns", "streaming.nats_server_url"], true,
        "streaming runs inside this server: let clients connect to it, or join it to that server as a leaf node")
        .flags(&["ns", "nats_server"], ""),
];

const STORED_BY_JETSTREAM: &str = "JetStream stores the channels";
const NO_CONNECTION: &str = "streaming runs inside this server, and makes no connection to it";
const ONE_LOG: &str = "debug and trace of the server cover streaming too";
const USE_FILES: &str = "there is no SQL store; use the store \"file\" with a dir";
const USE_REPLICAS: &str =
    "use a JetStream cluster, with streaming { store: file, replicas: 3 } on each server";

/// The range of channel limits. nats-streaming-server treats -1 like 0.
const LIMIT_RANGE: RangeInclusive<i64> = -1..=i64::MAX;
/// The range of ages. A hundred years still fit the nanosecond fields of a stream's configuration.
const AGE_RANGE: RangeInclusive<Duration> =
    Duration::ZERO..=Duration::from_secs(100 * 365 * 24 * 3600);

impl Row {
    /// Declares a reloadable option. The block's row does the comparison.
    const fn reloadable(self, keys: Names, help: &'static str) -> Row {
        Row {
            group: Group::Streaming,
            keys,
            help,
            seconds: BareNumber::Rejected {
                min: Duration::ZERO,
            },
            reload: Reload::Delegated(ReloadEffect::Applied),
            ..self
        }
    }

    /// Declares an option that cannot be reloaded.
    const fn immutable(self, keys: Names, help: &'static str) -> Row {
        Row {
            reload: Reload::Delegated(ReloadEffect::Rejected),
            ..self.reloadable(keys, help)
        }
    }

    const fn flags(self, flags: Names, operand: &'static str) -> Row {
        Row {
            flags,
            operand,
            ..self
        }
    }

    /// Sets the documented default, which a test compares with that of `Streaming`.
    const fn documented_default(self, default: &'static str) -> Row {
        Row { default, ..self }
    }
}

/// Declares a nats-streaming-server option that is rejected. `takes_value` is `false` for a boolean
/// flag, and `replacement` says what to use instead.
const fn replaced(keys: Names, takes_value: bool, replacement: &'static str) -> Row {
    Row {
        group: Group::Replaced,
        keys,
        help: replacement,
        ..blank_row(OptionKind::Replaced { takes_value })
    }
}

fn subject(field: &mut String, text: &str) -> StoreResult {
    if is_literal(text) {
        field.store(text)
    } else {
        Err("expected a subject without wildcards")
    }
}

/// Sets the subject prefix, rejecting any under which a stream would capture the protocol's own
/// messages.
fn subject_prefix(builder: &mut OptionsBuilder, text: &str) -> StoreResult {
    let first = text.split('.').next().unwrap_or_default();
    if first.starts_with('$') || matches!(first, "_STAN" | "_INBOX") {
        return Err("it cannot begin with $, _STAN or _INBOX");
    }
    subject(&mut builder.streaming.settings.subject_prefix, text)
}

fn store(builder: &mut OptionsBuilder, text: &str) -> StoreResult {
    builder.streaming.settings.is_in_memory = match text.to_lowercase().as_str() {
        "memory" => true,
        "file" => false,
        "sql" => return Err(USE_FILES),
        _ => return Err("expected memory or file"),
    };
    Ok(())
}

fn cipher(builder: &mut OptionsBuilder, text: &str) -> StoreResult {
    builder.streaming.cipher = match text {
        "" => None,
        name => Some(StoreCipher::from_name(name).ok_or("expected aes or chacha")?),
    };
    Ok(())
}

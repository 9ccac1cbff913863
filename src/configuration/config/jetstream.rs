//! The server's JetStream options.
//!
//! *Control path.* No I/O. `config::file` parses the block. `docs/operating/sizing.md` describes
//! the cost of each option.

use super::StoreKeys;
use super::archive::Archive;
use super::default_store::SYSTEM_DIRECTORY;
use super::duration::GoDuration;
use crate::model::{Account, Destination, Durability, ImportKind, Mapping};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use trunkline_base::subject::{intersection, unnumber_wildcards};

/// The name of a store's root inside its `store_dir`.
pub(super) const ROOT_NAME: &str = "jetstream";

/// The file in a store's root that names its format. Every store has it.
pub const FORMAT_FILE: &str = "trunkline";

pub use trunkline_base::ids::RAFT_ACCOUNT;

/// Server-wide JetStream settings. Per-account settings are in [`crate::model::JetstreamLimits`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Jetstream {
    pub store_dir: Option<PathBuf>,
    /// The directory to use without `store_dir`.
    pub default_dir: PathBuf,
    /// Maximum bytes in memory streams, across all accounts. Defaults to a share of `memory_limit`.
    pub max_memory_store: Option<u64>,
    /// Maximum bytes in file streams, across all accounts. Defaults to a share of the free disk
    /// space.
    pub max_file_store: Option<u64>,
    /// Maximum bytes of file stream messages cached in memory. Defaults to a share of
    /// `memory_limit`.
    pub max_cache: Option<u64>,
    /// Maximum bytes for the indexes of all streams. Defaults to a share of `memory_limit`.
    pub max_index: Option<u64>,
    /// Maximum bytes for the streams and consumers themselves. Defaults to a share of
    /// `memory_limit`.
    pub max_asset_memory: Option<u64>,
    /// The defaults for the limits above, as detected at startup.
    pub detected: DetectedStoreLimits,
    pub keys: StoreKeys,
    pub archive: Option<Archive>,
    /// Whether the configuration sets an empty `key`, which does not encrypt anything.
    pub has_empty_key: bool,
    /// The JetStream domain. Empty means none.
    pub domain: String,
    /// Whether `extension_hint` is `will_extend`.
    pub will_extend: bool,
    /// Whether `extension_hint` is `no_extend`.
    pub never_extends: bool,
    /// Always [`SyncInterval::Always`] in a cluster.
    pub sync_interval: SyncInterval,
    /// Whether a configured `sync_interval` is ignored, because the server is clustered or
    /// `durability` is set.
    pub ignores_sync_interval: bool,
    /// A lowercase tag prefix. The replicas of a stream are placed on servers whose tags with this
    /// prefix differ. Empty disables the constraint.
    pub unique_tag: String,
    /// A peer is considered down after its process has sent nothing for this long.
    pub peer_timeout: Duration,
    /// A peer is considered down sooner, after this long, if its machine acknowledges nothing.
    pub unreachable_timeout: Duration,
    /// Set by `on_lost_majority: continue`: the cluster continues from the best surviving copy.
    pub continues_without_majority: bool,
    /// Whether the cluster rebalances automatically. `rebalance_rate` limits this, in bytes per
    /// second.
    pub rebalances: bool,
    pub rebalance_rate: u64,
    /// Maximum number of replicated streams on one server. Zero or less means no limit.
    pub max_ha_assets: i64,
    /// Whether requests with unknown fields are rejected.
    pub strict: bool,
    /// Whether direct gets are consistent by default. A stream or its account can override this.
    pub consistent_reads: bool,
    /// The default durability. A stream or its account can override it.
    pub durability: Option<Durability>,
    /// This and the next two fields limit each stream or consumer. Zero means no limit.
    pub max_ack_pending: i64,
    pub max_request_batch: i64,
    pub duplicate_window: Duration,
    /// Maximum number of consumers per stream, if neither the stream nor its account sets a limit.
    /// -1 means no limit.
    pub default_max_consumers: i64,
    pub batch: BatchLimits,
}

/// Limits on atomic and fast batch publishes. Zero selects the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BatchLimits {
    /// Maximum number of open batches per stream, counted separately for each kind.
    pub max_inflight_per_stream: u64,
    pub max_inflight_total: u64,
    /// Maximum number of messages in an atomic batch.
    pub max_msgs: u64,
    /// How long a batch waits for its next message.
    pub timeout: Duration,
}

/// Default storage limits in bytes, derived from the machine's resources. They are unlimited until
/// the server has measured those resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DetectedStoreLimits {
    pub memory: u64,
    /// The total that account limits may reserve for memory streams.
    pub reservable_memory: u64,
    pub files: u64,
    pub cache: u64,
    pub index: u64,
    pub assets: u64,
}

impl Default for DetectedStoreLimits {
    fn default() -> DetectedStoreLimits {
        DetectedStoreLimits {
            memory: u64::MAX,
            reservable_memory: u64::MAX,
            files: u64::MAX,
            cache: u64::MAX,
            index: u64::MAX,
            assets: u64::MAX,
        }
    }
}

/// When written data is fsynced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncInterval {
    /// Before the write is acknowledged.
    Always,
    /// At most this long after the write.
    Every(Duration),
}

impl Jetstream {
    /// The directory in which the server keeps its streams.
    pub fn directory(&self) -> &Path {
        self.store_dir.as_deref().unwrap_or(&self.default_dir)
    }
}

impl Jetstream {
    /// The store's root, a subdirectory of the configured directory.
    pub fn store_root(&self) -> PathBuf {
        self.directory().join(ROOT_NAME)
    }

    /// The store's path, as shown in nats-server's log and monitoring pages.
    pub fn display_directory(&self) -> String {
        self.store_root().display().to_string()
    }

    /// The effective limit on bytes in memory streams, across all accounts.
    pub fn memory_store_limit(&self) -> u64 {
        self.max_memory_store.unwrap_or(self.detected.memory)
    }

    /// The limit on the sum of all accounts' `max_memory`.
    pub fn reservable_memory(&self) -> u64 {
        self.max_memory_store
            .unwrap_or(self.detected.reservable_memory)
    }

    /// The effective limit on bytes in file streams, across all accounts.
    pub fn file_store_limit(&self) -> u64 {
        self.max_file_store.unwrap_or(self.detected.files)
    }

    /// The effective limit on bytes of file stream messages cached in memory.
    pub fn cache_limit(&self) -> u64 {
        self.max_cache.unwrap_or(self.detected.cache)
    }

    /// The effective limit on bytes for the indexes of all streams.
    pub fn index_limit(&self) -> u64 {
        self.max_index.unwrap_or(self.detected.index)
    }

    /// The effective limit on bytes for all streams and consumers, excluding messages and indexes.
    pub fn asset_memory_limit(&self) -> u64 {
        self.max_asset_memory.unwrap_or(self.detected.assets)
    }

    /// The lines that describe JetStream in the startup log.
    pub fn startup_lines(&self) -> Vec<String> {
        let mut lines = vec![
            "Starting JetStream".to_owned(),
            format!("  Strict:          {}", self.strict),
            format!(
                "  Max Memory:      {}",
                friendly_bytes(self.memory_store_limit())
            ),
            format!(
                "  Max Storage:     {}",
                friendly_bytes(self.file_store_limit())
            ),
            format!("  Max Cache:       {}", friendly_bytes(self.cache_limit())),
            format!("  Max Index:       {}", friendly_bytes(self.index_limit())),
            format!(
                "  Max Assets:      {}",
                friendly_bytes(self.asset_memory_limit())
            ),
            format!("  Store Directory: {:?}", self.display_directory()),
        ];

        if self.keys.key.is_some() {
            lines.push(format!("  Encryption:      {}", self.keys.cipher.name()));
        }
        if let Some(archive) = &self.archive {
            lines.push(format!("  Archive:         {}", archive.url()));
        }
        if !self.domain.is_empty() {
            lines.push(format!("  Domain:          {}", self.domain));
        }

        let synced = if self.durability == Some(Durability::Written) {
            "just after each acknowledgement".to_owned()
        } else {
            match self.sync_interval {
                SyncInterval::Always => "before each acknowledgement".to_owned(),
                SyncInterval::Every(interval) => format!("every {}", GoDuration(interval)),
            }
        };
        lines.push(format!("  Synced:          {synced}"));
        lines
    }

    /// Mappings for `$JS.<domain>.API`, by which clients reach the JetStream of a domain.
    pub fn domain_mappings(&self) -> impl Iterator<Item = Mapping> + '_ {
        let subjects = API_SUBJECTS.iter().filter(|_| !self.domain.is_empty());
        subjects.map(|(prefix, subject)| Mapping {
            source: format!("$JS.{}.API.{subject}", self.domain),
            destinations: vec![Destination {
                subject: format!("{prefix}{subject}"),
                weight: 100,
                cluster: None,
            }],
        })
    }

    /// Adds the domain mappings for the `META`, `SERVER` and `ACCOUNT` APIs to the system account.
    pub fn map_domain_for_operators(&self, system: &mut Account) {
        for mapping in self.domain_mappings() {
            let suffixes = ["META.>", "SERVER.>", "ACCOUNT.>"];
            if suffixes
                .iter()
                .any(|suffix| mapping.source.ends_with(suffix))
            {
                add_unless_mapped(system, mapping);
            }
        }
    }

    /// For an account without JetStream, adds the mappings from [`Jetstream::domain_mappings`]
    /// that lead to its service imports. A leaf node can reach those imports only through a domain.
    pub fn map_domain_for_imports(&self, account: &mut Account) {
        for mapping in self.domain_mappings() {
            let leads_to_import = |to: &Destination| imports_any(account, &to.subject);
            let is_needed = mapping.destinations.iter().any(leads_to_import)
                && !imports_any(account, &mapping.source);
            if is_needed {
                add_unless_mapped(account, mapping);
            }
        }
    }
}

/// Whether any of the account's service imports overlaps `pattern`.
fn imports_any(account: &Account, pattern: &str) -> bool {
    account.imports.iter().any(|import| {
        let ImportKind::Service { to, .. } = &import.kind else {
            return false;
        };
        let local = unnumber_wildcards(to.as_deref().unwrap_or(&import.subject));
        intersection(local.as_bytes(), pattern.as_bytes()).is_some()
    })
}

/// Adds a mapping, unless the account already has one for the same source.
fn add_unless_mapped(account: &mut Account, mapping: Mapping) {
    if !account
        .mappings
        .iter()
        .any(|existing| existing.source == mapping.source)
    {
        account.mappings.push(mapping);
    }
}

/// Maps an account's JetStream subjects to its default domain. For an account without JetStream,
/// that is the domain named in `default_js_domain`, if there is one. Otherwise it is `joined`, the
/// hub's domain that the server has joined. The mappings are the inverse of
/// [`Jetstream::domain_mappings`].
pub fn map_default_domain(
    account: &mut Account,
    domains: &BTreeMap<String, String>,
    joined: Option<&String>,
) {
    let configured = domains.get(&account.name);
    let domain = match account.jetstream {
        Some(_) => joined,
        None => configured.or(joined),
    };
    let Some(domain) = domain.filter(|name| !name.is_empty() && !account.is_removed) else {
        return;
    };

    let mappings = API_SUBJECTS.iter().map(|(prefix, subject)| Mapping {
        source: format!("{prefix}{subject}"),
        destinations: vec![Destination {
            subject: format!("$JS.{domain}.API.{subject}"),
            weight: 100,
            cluster: None,
        }],
    });
    for mapping in mappings {
        match configured {
            Some(_) => account.mappings.push(mapping),
            None => add_unless_mapped(account, mapping),
        }
    }
}

/// Pairs of `(prefix without a domain, subject after $JS.<domain>.API.)`.
const API_SUBJECTS: &[(&str, &str)] = &[
    ("$JS.API.", "INFO"),
    ("$JS.API.", "STREAM.>"),
    ("$JS.API.", "CONSUMER.>"),
    ("$JS.API.", "DIRECT.>"),
    ("$JS.API.", "META.>"),
    ("$JS.API.", "SERVER.>"),
    ("$JS.API.", "ACCOUNT.>"),
    ("", "$KV.>"),
    ("", "$OBJ.>"),
];

/// Formats a size as nats-server's log does.
pub(in crate::config) fn friendly_bytes(bytes: u64) -> String {
    let mut unit = 1_u64;
    let mut power = 0_usize;
    while bytes / unit >= 1024 {
        unit *= 1024;
        power += 1;
    }
    let Some(letter) = power
        .checked_sub(1)
        .and_then(|index| "KMGTPE".chars().nth(index))
    else {
        return format!("{bytes} B");
    };
    #[allow(clippy::cast_precision_loss, reason = "two digits are shown")]
    let size = bytes as f64 / unit as f64;
    format!("{size:.2} {letter}B")
}

impl Default for Jetstream {
    fn default() -> Jetstream {
        Jetstream {
            store_dir: None,
            default_dir: SYSTEM_DIRECTORY.into(),
            max_memory_store: None,
            max_file_store: None,
            max_cache: None,
            max_index: None,
            max_asset_memory: None,
            detected: DetectedStoreLimits::default(),
            keys: StoreKeys::default(),
            archive: None,
            has_empty_key: false,
            domain: String::new(),
            will_extend: false,
            never_extends: false,
            sync_interval: SyncInterval::Always,
            ignores_sync_interval: false,
            unique_tag: String::new(),
            peer_timeout: Duration::from_secs(4),
            continues_without_majority: false,
            rebalances: false,
            rebalance_rate: 32 << 20,
            unreachable_timeout: Duration::from_secs(1),
            max_ha_assets: 0,
            strict: true,
            consistent_reads: false,
            durability: None,
            max_ack_pending: 0,
            max_request_batch: 0,
            duplicate_window: Duration::ZERO,
            default_max_consumers: DEFAULT_MAX_CONSUMERS,
            batch: BatchLimits::default(),
        }
    }
}

/// nats-server's default for `default_max_consumers`.
pub(super) const DEFAULT_MAX_CONSUMERS: i64 = 1000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_shown_like_nats_servers() {
        for (bytes, shown) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (1024, "1.00 KB"),
            (1_610_612_736, "1.50 GB"),
            (u64::MAX, "16.00 EB"),
        ] {
            assert_eq!(friendly_bytes(bytes), shown);
        }
    }

    #[test]
    fn the_log_reports_limits_directory_and_domain() {
        let jetstream = Jetstream {
            max_file_store: Some(1024),
            detected: DetectedStoreLimits {
                memory: 2048,
                reservable_memory: 8192,
                files: 4096,
                cache: 512,
                index: 256,
                assets: 128,
            },
            domain: "hub".to_owned(),
            ..Jetstream::default()
        };
        let lines = jetstream.startup_lines().join("\n");
        for part in [
            "2.00 KB",
            "1.00 KB",
            "512 B",
            "256 B",
            "128 B",
            "\"/var/lib/trunkline/jetstream\"",
            "hub",
            "before each",
        ] {
            assert!(lines.contains(part), "{lines}");
        }
    }
}

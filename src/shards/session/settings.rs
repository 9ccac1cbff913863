//! The settings that all shards and sessions follow: the options, and everything compiled from
//! them.
//!
//! *Read-only.* All shards share one value, which a reload replaces. State that changes at run time
//! is in [`super::status`].

use super::throttle::Limiters;
use crate::grants::ConfiguredOwners;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use trunkline_base::ids::AccountId;
use trunkline_configuration::config::memory::MemoryUse;
use trunkline_configuration::config::reload::changes_accounts_only;
use trunkline_configuration::config::{Options, Websocket};
use trunkline_configuration::model::{self, ConnectionType};
use trunkline_jetstream::capacity::Capacity;
use trunkline_jetstream::owners::AccountOwners;
use trunkline_protocols::protocol::info::{ServerInfo, Topology};
use trunkline_protocols::wire::tls::Revocations;
use trunkline_routing::account::{AccountError, Accounts, ClusterRole};
use trunkline_routing::auth::{Directory, NonceKey, Permissions};
use trunkline_routing::links::{LinkFamily, LinkInfo};
use trunkline_routing::router::{LinkPolicy, OutboxLimits};

#[derive(Clone, Debug)]
pub struct Settings {
    /// The sessions that a reload to these settings must visit.
    pub affected: AffectedSessions,
    /// Options that need no conversion are read from here.
    pub options: Arc<Options>,
    pub info: ServerInfo,
    directory: Arc<Directory>,
    /// The user directories of connection types that have their own access rules.
    other_directories: Vec<(ConnectionType, Arc<Directory>)>,
    pub accounts: Arc<Accounts>,
    /// The system account, if the server publishes events and answers requests there.
    pub system: Option<AccountId>,
    /// Maximum size of the arguments on a control line.
    pub control_line_max: usize,
    /// Maximum combined size of headers and payload.
    pub payload_max: usize,
    /// Maximum number of subscriptions per connection. `None` means no limit.
    pub subscriptions_max: Option<usize>,
    /// Maximum number of tokens in a subscription's subject. `None` means no limit.
    pub subscription_tokens_max: Option<usize>,
    /// Whether clients may use headers.
    pub headers: bool,
    pub outbox: OutboxLimits,
    pub routes: RouteSettings,
    gateways: RouteSettings,
    /// For inbound leaf nodes, and for remotes that this server dialled.
    accepted_leafs: RouteSettings,
    dialled_leafs: RouteSettings,
    /// The storage capacity shared by the streams of all accounts. Preserved across reloads.
    pub capacity: Arc<Capacity>,
    pub totals: Arc<MemoryTotals>,
    /// The rate limits. Preserved across reloads that do not change them.
    pub limiters: Arc<Limiters>,
    /// Maximum number of closed connections that a shard remembers for monitoring.
    pub closed_connections_max: usize,
    revocations: ListenerRevocations,
}

/// The memory that all shards together use, as far as they have reported it. It outlasts reloads.
#[derive(Debug, Default)]
pub struct MemoryTotals {
    pub outbox_bytes: AtomicU64,
    pub subscription_bytes: AtomicU64,
}

/// The revocation lists of each listener that has a `crl_file`.
pub type ListenerRevocations = Vec<(ConnectionType, Arc<Revocations>)>;

/// The settings for links to other servers.
#[derive(Clone, Debug)]
pub struct RouteSettings {
    pub policy: LinkPolicy,
    /// Maximum memory for the interest that one link announces.
    pub interest_max: usize,
    pub ping_interval: Duration,
    pub ping_max: u32,
    pub write_deadline: Duration,
}

/// With the default `ping_max`, a silent server is disconnected after 15 to 20 seconds.
const ROUTE_PING_INTERVAL: Duration = Duration::from_secs(5);
const REMOTE_PING_INTERVAL: Duration = Duration::from_secs(20);

/// The user directories of all listeners.
struct Directories {
    directory: Directory,
    /// The directories of the listeners that have their own users.
    other_directories: Vec<(ConnectionType, Arc<Directory>)>,
}

impl RouteSettings {
    fn new(options: &Options) -> RouteSettings {
        let cluster = options.cluster.clone().unwrap_or_default();
        let permissions = cluster.permissions.as_ref().map(Permissions::new);
        let default_interval = options.ping_interval.min(ROUTE_PING_INTERVAL);
        RouteSettings {
            policy: LinkPolicy {
                permissions: permissions.map(Arc::new),
                replication_account: options.has_replicas().then_some(options.system_account),
                pending_max: cluster.max_pending,
                leaf: None,
            },
            interest_max: cluster.max_interest,
            ping_interval: cluster.ping_interval.unwrap_or(default_interval),
            ping_max: cluster.ping_max.unwrap_or(options.ping_max),
            write_deadline: cluster.write_deadline.unwrap_or(options.write_deadline),
        }
    }

    fn for_gateways(options: &Options) -> RouteSettings {
        let mut routes = RouteSettings::new(options);
        let config = options.gateway.as_ref();
        routes.policy.permissions = None;
        RouteSettings {
            ping_interval: options.ping_interval.min(ROUTE_PING_INTERVAL),
            ping_max: options.ping_max,
            write_deadline: config
                .and_then(|config| config.write_deadline)
                .unwrap_or(options.write_deadline),
            ..routes
        }
    }

    /// A hub may have very many leaf nodes, so only the dialling side pings frequently.
    fn for_leafs(options: &Options, is_dialled: bool) -> RouteSettings {
        let base = RouteSettings::for_gateways(options);
        let Some(config) = &options.leafnodes else {
            return base;
        };

        RouteSettings {
            policy: LinkPolicy {
                replication_account: None,
                pending_max: config.max_pending,
                ..base.policy
            },
            interest_max: config.max_interest,
            ping_interval: if is_dialled {
                options.ping_interval.min(REMOTE_PING_INTERVAL)
            } else {
                options.ping_interval
            },
            write_deadline: config.write_deadline.unwrap_or(options.write_deadline),
            ..base
        }
    }

    /// The subjects that are imported from other servers. `None` means all.
    pub fn import(&self) -> Option<&model::SubjectRules> {
        Some(&self.policy.permissions.as_ref()?.definition().publish)
    }
}

/// The sessions that are affected by a change of settings.
#[derive(Clone, Debug)]
pub enum AffectedSessions {
    All,
    /// The sessions in these accounts.
    Accounts(Arc<BTreeSet<AccountId>>),
}

impl AffectedSessions {
    /// The first affected account at or after `account`.
    pub fn first_from(&self, account: AccountId) -> Option<AccountId> {
        match self {
            AffectedSessions::All => Some(account),
            AffectedSessions::Accounts(accounts) => accounts.range(account..).next().copied(),
        }
    }
}

impl Settings {
    /// Builds the initial settings of a server. `key` generates the nonces.
    ///
    /// # Errors
    /// If an account is invalid.
    pub fn new(
        options: &Options,
        info: ServerInfo,
        key: NonceKey,
    ) -> Result<Settings, AccountError> {
        let cluster_name_without_port = options.cluster_name_without_port.as_deref();
        let routes = match (&options.cluster, &options.jetstream) {
            (None, _) if options.gateway.is_none() => ClusterRole::None,
            (_, None) => ClusterRole::Plain,
            (_, Some(_)) => ClusterRole::Replicating,
        };
        let accounts = Accounts::compile_in_cluster(
            options.cluster_name().or(cluster_name_without_port),
            routes,
            options.asks_hub,
            &options.accounts,
            options.system_account,
        )?;

        let directories = Directories {
            other_directories: options
                .listener_accesses()
                .map(|(kind, access)| (kind, Arc::new(Directory::new(&access, key))))
                .collect(),
            directory: Directory::new(&options.access(), key),
        };
        Ok(Settings::from_parts(
            options,
            info,
            directories,
            accounts,
            Arc::default(),
            Arc::default(),
        ))
    }

    /// Builds the settings that replace these in a reload. `key` must be the same as before.
    ///
    /// # Errors
    /// If an account is invalid.
    pub fn reloaded(
        &self,
        options: &Options,
        info: ServerInfo,
        key: NonceKey,
    ) -> Result<Settings, AccountError> {
        let directories = Directories {
            directory: self.directory.reloaded(&options.access(), key),
            other_directories: options
                .listener_accesses()
                .map(|(kind, access)| (kind, Arc::new(self.directory(kind).reloaded(&access, key))))
                .collect(),
        };
        let changes = match options.trust() {
            // In operator mode, accounts come from the account loader.
            Some(_) => Vec::new(),
            None => self.accounts.find_changes(&options.accounts),
        };
        let accounts = self.accounts.with_changes(&changes)?;

        // If listeners have their own user directories, users may have changed there too, so all
        // sessions are affected.
        let mut affected = AffectedSessions::All;
        if let Some(mut changed) = directories
            .directory
            .accounts_changed_since(&self.directory)
            && directories.other_directories.is_empty()
            && changes_accounts_only(&self.options, options)
        {
            changed.extend(accounts.changed_since(&self.accounts).iter());
            affected = AffectedSessions::Accounts(Arc::new(changed));
        }

        let capacity = Arc::clone(&self.capacity);
        let totals = Arc::clone(&self.totals);
        let mut next = Settings::from_parts(options, info, directories, accounts, capacity, totals);
        next.affected = affected;
        if options.rate_limits == self.options.rate_limits {
            next.limiters = Arc::clone(&self.limiters);
        }
        next.revocations.clone_from(&self.revocations);
        Ok(next)
    }

    /// Builds the settings that replace these after a step of the account loader
    /// (`account_loader::Changes`). The cost does not depend on the number of unchanged accounts.
    ///
    /// # Errors
    /// If an account is invalid.
    pub fn with_accounts(
        &self,
        changed: &[(AccountId, model::Account)],
        logins: &[AccountId],
    ) -> Result<Settings, AccountError> {
        let changed: Vec<_> = changed.iter().map(|(id, account)| (*id, account)).collect();
        let accounts = self.accounts.with_changes(&changed)?;

        let logins = logins
            .iter()
            .filter_map(|id| Some((*id, accounts.get(*id)?.model())));
        let updated_directory =
            |directory: &Arc<Directory>| Arc::new(directory.with_accounts(logins.clone()));
        Ok(Settings {
            affected: AffectedSessions::Accounts(accounts.changed_since(&self.accounts)),
            directory: updated_directory(&self.directory),
            other_directories: self
                .other_directories
                .iter()
                .map(|(kind, other)| (*kind, updated_directory(other)))
                .collect(),
            accounts: Arc::new(accounts),
            ..self.clone()
        })
    }

    /// Builds the settings that replace these after a topology change. The change affects no
    /// session.
    ///
    /// # Errors
    /// If an account is invalid.
    pub fn with_topology(&self, topology: Topology) -> Result<Settings, AccountError> {
        let mut next = self.with_accounts(&[], &[])?;
        next.info.topology = Arc::new(topology);
        Ok(next)
    }

    /// Sets the most recently read revocation lists. Changed lists affect all sessions.
    pub fn with_revocations(mut self, revocations: ListenerRevocations) -> Settings {
        if revocations != self.revocations {
            self.affected = AffectedSessions::All;
        }
        self.revocations = revocations;
        self
    }

    /// The shortest write deadline of any kind of connection.
    pub fn min_write_deadline(&self) -> Duration {
        // Both kinds of leaf node have the same write deadline.
        [&self.routes, &self.gateways, &self.accepted_leafs]
            .iter()
            .map(|config| config.write_deadline)
            .fold(self.options.write_deadline, Duration::min)
    }

    /// The settings that apply to a link.
    #[inline]
    pub fn link_settings(&self, info: &LinkInfo) -> &RouteSettings {
        match info.kind().family() {
            LinkFamily::Routes => &self.routes,
            LinkFamily::Gateways => &self.gateways,
            LinkFamily::Leafs if info.is_dialled => &self.dialled_leafs,
            LinkFamily::Leafs => &self.accepted_leafs,
        }
    }

    /// The user directory for connections of this type.
    #[inline]
    pub fn directory(&self, kind: ConnectionType) -> &Arc<Directory> {
        let other = self
            .other_directories
            .iter()
            .find(|(listener_kind, _)| *listener_kind == kind);
        other.map_or(&self.directory, |(_, other)| other)
    }

    /// A view of the configured users, with which streams check the owners of their consumers.
    pub fn owners(&self) -> AccountOwners {
        // In operator mode there are no configured users. Also, each account would hold on to this
        // view, and so keep an old version of all other accounts alive.
        if self.options.trust().is_some() {
            return AccountOwners::default();
        }
        AccountOwners::new(Arc::new(ConfiguredOwners {
            directory: Arc::clone(&self.directory),
            accounts: Arc::clone(&self.accounts),
            options: Arc::clone(&self.options),
        }))
    }

    /// The SHA-256 hashes of the keys that TLS clients may use. `None` allows any key.
    pub fn pinned_keys(&self, kind: ConnectionType) -> Option<&BTreeSet<[u8; 32]>> {
        self.options.tls_of(kind)?.pinned_certs.as_ref()
    }

    /// The revocation lists for connections of this type.
    pub fn revocations(&self, kind: ConnectionType) -> Option<&Revocations> {
        let listener = match kind {
            ConnectionType::LeafnodeWebsocket | ConnectionType::MqttWebsocket => {
                ConnectionType::Websocket
            }
            other => other,
        };
        let (_, lists) = self
            .revocations
            .iter()
            .find(|(listener_kind, _)| *listener_kind == listener)?;
        Some(lists.as_ref())
    }

    /// The authentication timeout for connections of this type.
    pub fn auth_timeout(&self, kind: ConnectionType) -> Duration {
        let options = &self.options;
        let configured = if kind.is_leaf() {
            options.leafnodes.as_ref().map(|leafs| leafs.auth_timeout)
        } else if kind.is_mqtt() {
            options.mqtt.as_ref().and_then(|mqtt| mqtt.auth_timeout)
        } else {
            self.websocket(kind).and_then(|config| config.auth_timeout)
        };
        configured.unwrap_or(options.auth_timeout)
    }

    /// The interval between pings to an idle client.
    pub fn ping_interval(&self, kind: ConnectionType) -> Duration {
        self.websocket(kind)
            .and_then(|config| config.ping_interval)
            .unwrap_or(self.options.ping_interval)
    }

    /// The WebSocket listener's options, if `kind` is a WebSocket client.
    fn websocket(&self, kind: ConnectionType) -> Option<&Websocket> {
        match kind {
            ConnectionType::Websocket => self.options.websocket.as_ref(),
            _ => None,
        }
    }

    fn from_parts(
        options: &Options,
        mut info: ServerInfo,
        directories: Directories,
        accounts: Accounts,
        capacity: Arc<Capacity>,
        totals: Arc<MemoryTotals>,
    ) -> Settings {
        set_capacity_limits(&capacity, options);
        let accounts = if options.no_system_account {
            accounts
        } else {
            accounts.with_system_services()
        };
        info.auth_required = directories.directory.requires_credentials();

        let nonzero = |value: usize| (value > 0).then_some(value);
        Settings {
            affected: AffectedSessions::All,
            options: Arc::new(options.clone()),
            info,
            directory: Arc::new(directories.directory),
            other_directories: directories.other_directories,
            accounts: Arc::new(accounts),
            system: (!options.no_system_account).then_some(options.system_account),
            control_line_max: options.max_control_line as usize,
            payload_max: options.max_payload as usize,
            subscriptions_max: nonzero(usize::try_from(options.max_subscriptions).unwrap_or(0)),
            subscription_tokens_max: nonzero(usize::from(options.max_sub_tokens)),
            headers: !options.no_header_support,
            outbox: OutboxLimits {
                pending: options.max_pending,
                may_stall_publishers: !options.no_fast_producer_stall,
            },
            routes: RouteSettings::new(options),
            gateways: RouteSettings::for_gateways(options),
            accepted_leafs: RouteSettings::for_leafs(options, false),
            dialled_leafs: RouteSettings::for_leafs(options, true),
            capacity,
            totals,
            limiters: Arc::new(Limiters::new(&options.rate_limits)),
            closed_connections_max: if options.is_monitored() {
                options.max_closed_clients
            } else {
                0
            },
            revocations: Vec::new(),
        }
    }
}

fn set_capacity_limits(capacity: &Capacity, options: &Options) {
    let Some(jetstream) = &options.jetstream else {
        return;
    };

    capacity.memory.set_max(jetstream.memory_store_limit());
    capacity.storage.set_max(jetstream.file_store_limit());
    capacity.cache.set_max(jetstream.cache_limit());
    capacity.index.set_max(jetstream.index_limit());
    capacity.assets.set_max(jetstream.asset_memory_limit());

    let unwritten = options.memory.share_of(MemoryUse::Unwritten);
    let raft_entries = options.memory.share_of(MemoryUse::RaftEntries);
    capacity.disk.set_pending_bytes_max(unwritten);
    capacity.replication.set_limit(unwritten + raft_entries);
}

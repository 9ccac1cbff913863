//! What all shards and their sessions follow: the options, and what was compiled from them.
//!
//! *Read-only.* All shards share one value. A reload makes the next one. State that changes while
//! the server runs is in [`super::status`].

use super::throttle::Limiters;
use crate::grants::ConfiguredOwners;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use trunkline_base::ids::AccountId;
use trunkline_configuration::config::memory::Part;
use trunkline_configuration::config::reload::changes_accounts_only;
use trunkline_configuration::config::{Options, Websocket};
use trunkline_configuration::model::{self, Access, ConnectionType};
use trunkline_jetstream::capacity::Capacity;
use trunkline_jetstream::owners::AccountOwners;
use trunkline_protocols::protocol::info::{ServerInfo, Topology};
use trunkline_protocols::wire::tls::Revocations;
use trunkline_routing::account::{AccountError, Accounts, Routes};
use trunkline_routing::auth::{Directory, NonceKey, Permissions};
use trunkline_routing::links::{Family, LinkFacts};
use trunkline_routing::router::{LinkTerms, OutboxLimits};

#[derive(Clone, Debug)]
pub struct Settings {
    /// The sessions that a reload visits.
    pub concerned: Concerned,
    /// Options that need no conversion are read here.
    pub options: Arc<Options>,
    pub info: ServerInfo,
    directory: Arc<Directory>,
    /// For the kinds of connections for which other rules hold.
    other_directories: Vec<(ConnectionType, Arc<Directory>)>,
    pub accounts: Arc<Accounts>,
    /// The system account, if the server publishes events and answers requests there.
    pub system: Option<AccountId>,
    /// Bytes of arguments on a control line.
    pub control_line_max: usize,
    /// Bytes of headers and payload together.
    pub payload_max: usize,
    /// Subscriptions of one connection. `None` means no limit.
    pub subscriptions_max: Option<usize>,
    /// Tokens of a subscription's subject. `None` means no limit.
    pub subscription_tokens_max: Option<usize>,
    /// Whether clients may use headers.
    pub headers: bool,
    pub outbox: OutboxLimits,
    pub routes: RouteSettings,
    gateways: RouteSettings,
    /// For leaf nodes that have dialled this server, and for the remotes that it has dialled.
    leafs: [RouteSettings; 2],
    /// What the streams of all accounts may store. It stays the same over reloads.
    pub capacity: Arc<Capacity>,
    /// The bytes that wait in the outboxes of all shards. It stays the same over reloads.
    pub backlogs: Arc<AtomicU64>,
    /// The rate limits. They stay the same over reloads that do not change them.
    pub limiters: Arc<Limiters>,
    /// Closed connections that a shard remembers for the monitor.
    pub closed_connections_max: usize,
    revocations: ListenerRevocations,
}

/// The lists of each listener that has a `crl_file`.
pub type ListenerRevocations = Vec<(ConnectionType, Arc<Revocations>)>;

/// What holds for links to other servers.
#[derive(Clone, Debug)]
pub struct RouteSettings {
    pub terms: LinkTerms,
    /// Bytes of memory for what one link announces.
    pub interest_max: usize,
    pub ping_interval: Duration,
    pub ping_max: u32,
    pub write_deadline: Duration,
}

/// With the default `ping_max`, a server that has gone silent is given up after 15 to 20 seconds.
const ROUTE_PING_INTERVAL: Duration = Duration::from_secs(5);
const REMOTE_PING_INTERVAL: Duration = Duration::from_secs(20);

impl RouteSettings {
    fn new(options: &Options) -> RouteSettings {
        let cluster = options.cluster.clone().unwrap_or_default();
        let permissions = cluster.permissions.as_ref().map(Permissions::new);
        let usual_interval = options.ping_interval.min(ROUTE_PING_INTERVAL);
        RouteSettings {
            terms: LinkTerms {
                permissions: permissions.map(Arc::new),
                replicates_in: options.has_replicas().then_some(options.system_account),
                pending_max: cluster.max_pending,
                border: None,
            },
            interest_max: cluster.max_interest,
            ping_interval: cluster.ping_interval.unwrap_or(usual_interval),
            ping_max: cluster.ping_max.unwrap_or(options.ping_max),
            write_deadline: cluster.write_deadline.unwrap_or(options.write_deadline),
        }
    }

    fn of_gateways(options: &Options) -> RouteSettings {
        let mut routes = RouteSettings::new(options);
        let own = options.gateway.as_ref();
        routes.terms.permissions = None;
        RouteSettings {
            ping_interval: options.ping_interval.min(ROUTE_PING_INTERVAL),
            ping_max: options.ping_max,
            write_deadline: own
                .and_then(|own| own.write_deadline)
                .unwrap_or(options.write_deadline),
            ..routes
        }
    }

    /// A hub may have very many leaf nodes, so it leaves the frequent pings to them.
    fn of_leafs(options: &Options, is_dialled: bool) -> RouteSettings {
        let usual = RouteSettings::of_gateways(options);
        let Some(own) = &options.leafnodes else {
            return usual;
        };
        RouteSettings {
            terms: LinkTerms {
                replicates_in: None,
                pending_max: own.max_pending,
                ..usual.terms
            },
            interest_max: own.max_interest,
            ping_interval: if is_dialled {
                options.ping_interval.min(REMOTE_PING_INTERVAL)
            } else {
                options.ping_interval
            },
            write_deadline: own.write_deadline.unwrap_or(options.write_deadline),
            ..usual
        }
    }

    /// The subjects that other servers are asked for. `None` for all.
    pub fn import(&self) -> Option<&model::SubjectRules> {
        Some(&self.terms.permissions.as_ref()?.written().publish)
    }
}

/// The sessions for which new settings are not the same as those before.
#[derive(Clone, Debug)]
pub enum Concerned {
    All,
    /// The sessions in these accounts.
    Accounts(Arc<BTreeSet<AccountId>>),
}

impl Concerned {
    /// The first account from `account` on whose sessions are concerned.
    pub fn first_from(&self, account: AccountId) -> Option<AccountId> {
        match self {
            Concerned::All => Some(account),
            Concerned::Accounts(accounts) => accounts.range(account..).next().copied(),
        }
    }
}

impl Settings {
    /// The settings of a server that starts. `key` makes the nonces.
    ///
    /// # Errors
    /// What is wrong with an account.
    pub fn new(
        options: &Options,
        info: ServerInfo,
        key: NonceKey,
    ) -> Result<Settings, AccountError> {
        let without_port = options.cluster_name_without_port.as_deref();
        let routes = match (&options.cluster, &options.jetstream) {
            (None, _) if options.gateway.is_none() => Routes::None,
            (_, None) => Routes::Plain,
            (_, Some(_)) => Routes::Replicating,
        };
        let accounts = Accounts::compile_in(
            options.cluster_name().or(without_port),
            routes,
            options.asks_hub,
            &options.accounts,
            options.system_account,
        )?;
        let new = |access: Access<'_>| Directory::new(&access, key);
        let others = options
            .other_accesses()
            .map(|(kind, access)| (kind, Arc::new(new(access))));
        let directories = (new(options.access()), others.collect());
        let concerned = Concerned::All;
        Ok(Settings::from_parts(
            options,
            info,
            directories,
            accounts,
            concerned,
            (Arc::default(), Arc::default()),
        ))
    }

    /// The settings that follow these after a reload. `key` must be the same as before.
    ///
    /// # Errors
    /// What is wrong with an account.
    pub fn renewed(
        &self,
        options: &Options,
        info: ServerInfo,
        key: NonceKey,
    ) -> Result<Settings, AccountError> {
        let directory = self.directory.renewed(&options.access(), key);
        let renewed = |(kind, access)| (kind, Arc::new(self.directory(kind).renewed(&access, key)));
        let others: Vec<_> = options.other_accesses().map(renewed).collect();
        let changes = match options.trust() {
            // These accounts come from the account loader.
            Some(_) => Vec::new(),
            None => self.accounts.changes(&options.accounts),
        };
        let accounts = self.accounts.with(&changes)?;
        let of_users = directory.accounts_changed_since(&self.directory);
        let concerned = match of_users {
            // Users may have changed in another directory. Then every session looks itself.
            Some(mut changed)
                if others.is_empty() && changes_accounts_only(&self.options, options) =>
            {
                changed.extend(accounts.changed_since(&self.accounts).iter());
                Concerned::Accounts(Arc::new(changed))
            }
            _ => Concerned::All,
        };
        let mut next = Settings::from_parts(
            options,
            info,
            (directory, others),
            accounts,
            concerned,
            (Arc::clone(&self.capacity), Arc::clone(&self.backlogs)),
        );
        if options.rate_limits == self.options.rate_limits {
            next.limiters = Arc::clone(&self.limiters);
        }
        next.revocations.clone_from(&self.revocations);
        Ok(next)
    }

    /// The settings that follow these after a step of the account loader
    /// (`account_loader::Changes`). The cost does not depend on the accounts that stay as they are.
    ///
    /// # Errors
    /// What is wrong with an account.
    pub fn with_accounts(
        &self,
        changed: &[(AccountId, model::Account)],
        logins: &[AccountId],
    ) -> Result<Settings, AccountError> {
        let changed: Vec<_> = changed.iter().map(|(id, account)| (*id, account)).collect();
        let accounts = self.accounts.with(&changed)?;
        let logins = logins
            .iter()
            .filter_map(|id| Some((*id, accounts.get(*id)?.model())));
        let next = |directory: &Arc<Directory>| Arc::new(directory.with_accounts(logins.clone()));
        Ok(Settings {
            concerned: Concerned::Accounts(accounts.changed_since(&self.accounts)),
            directory: next(&self.directory),
            other_directories: self
                .other_directories
                .iter()
                .map(|(kind, other)| (*kind, next(other)))
                .collect(),
            accounts: Arc::new(accounts),
            ..self.clone()
        })
    }

    /// The settings that follow these when the cluster has changed. They concern no session.
    ///
    /// # Errors
    /// What is wrong with an account.
    pub fn with_topology(&self, topology: Topology) -> Result<Settings, AccountError> {
        let mut next = self.with_accounts(&[], &[])?;
        next.info.topology = Arc::new(topology);
        Ok(next)
    }

    /// These settings with the revocation lists that were read last. New lists concern all
    /// sessions.
    pub fn with_revocations(mut self, revocations: ListenerRevocations) -> Settings {
        if revocations != self.revocations {
            self.concerned = Concerned::All;
        }
        self.revocations = revocations;
        self
    }

    /// The shortest time for which a send may be stuck.
    pub fn write_deadline_min(&self) -> Duration {
        let links = [&self.routes, &self.gateways, &self.leafs[0]];
        links
            .iter()
            .map(|own| own.write_deadline)
            .fold(self.options.write_deadline, Duration::min)
    }

    /// What holds for a link.
    #[inline]
    pub fn links(&self, facts: &LinkFacts) -> &RouteSettings {
        match facts.kind().family() {
            Family::Routes => &self.routes,
            Family::Gateways => &self.gateways,
            Family::Leafs => &self.leafs[usize::from(facts.is_dialled)],
        }
    }

    /// The users that clients can be that come this way.
    #[inline]
    pub fn directory(&self, kind: ConnectionType) -> &Arc<Directory> {
        let other = self.other_directories.iter().find(|(of, _)| *of == kind);
        other.map_or(&self.directory, |(_, other)| other)
    }

    /// The users, for the streams whose consumers they own.
    pub fn owners(&self) -> AccountOwners {
        // An operator's server has no users, and each account would keep a version of all others.
        if self.options.trust().is_some() {
            return AccountOwners::default();
        }
        AccountOwners::new(Arc::new(ConfiguredOwners {
            directory: Arc::clone(&self.directory),
            accounts: Arc::clone(&self.accounts),
            options: Arc::clone(&self.options),
        }))
    }

    /// SHA-256 of the keys that clients with TLS may have. `None` allows any key.
    pub fn pinned_keys(&self, kind: ConnectionType) -> Option<&BTreeSet<[u8; 32]>> {
        self.options.tls_of(kind)?.pinned_certs.as_ref()
    }

    /// The revocation lists for clients that come this way.
    pub fn revocations(&self, kind: ConnectionType) -> Option<&Revocations> {
        let listener = match kind {
            ConnectionType::LeafnodeWebsocket | ConnectionType::MqttWebsocket => {
                ConnectionType::Websocket
            }
            other => other,
        };
        let (_, lists) = self.revocations.iter().find(|(of, _)| *of == listener)?;
        Some(lists.as_ref())
    }

    /// The time within which a client has to log in.
    pub fn auth_timeout(&self, kind: ConnectionType) -> Duration {
        let own = self.websocket(kind);
        let own = own.and_then(|websocket| websocket.auth_timeout);
        let leafs = self.options.leafnodes.as_ref().filter(|_| kind.is_leaf());
        let mqtt = self.options.mqtt.as_ref().filter(|_| kind.is_mqtt());
        own.or_else(|| Some(leafs?.auth_timeout))
            .or_else(|| mqtt?.auth_timeout)
            .unwrap_or(self.options.auth_timeout)
    }

    /// The time between pings to a quiet client.
    pub fn ping_interval(&self, kind: ConnectionType) -> Duration {
        let own = self.websocket(kind);
        let own = own.and_then(|websocket| websocket.ping_interval);
        own.unwrap_or(self.options.ping_interval)
    }

    /// The options of the listener, for connections of this kind.
    fn websocket(&self, kind: ConnectionType) -> Option<&Websocket> {
        let websocket = self.options.websocket.as_ref();
        websocket.filter(|_| kind == ConnectionType::Websocket)
    }

    fn from_parts(
        options: &Options,
        mut info: ServerInfo,
        (directory, other_directories): (Directory, Vec<(ConnectionType, Arc<Directory>)>),
        accounts: Accounts,
        concerned: Concerned,
        (capacity, backlogs): (Arc<Capacity>, Arc<AtomicU64>),
    ) -> Settings {
        if let Some(jetstream) = &options.jetstream {
            capacity.memory.set_max(jetstream.memory_store());
            capacity.storage.set_max(jetstream.file_store());
            capacity.cache.set_max(jetstream.cache());
            capacity.index.set_max(jetstream.index());
            capacity.assets.set_max(jetstream.asset_memory());
            capacity
                .disk
                .set_waiting_max(options.memory.part(Part::Unwritten));
            let parts = [Part::Unwritten, Part::Entries].map(|part| options.memory.part(part));
            capacity.replication.set_limit(parts.iter().sum());
        }
        let limited = |value: usize| (value > 0).then_some(value);
        let accounts = if options.no_system_account {
            accounts
        } else {
            accounts.with_system_services()
        };
        info.auth_required = directory.wants_credentials();
        Settings {
            concerned,
            options: Arc::new(options.clone()),
            info,
            directory: Arc::new(directory),
            other_directories,
            accounts: Arc::new(accounts),
            system: (!options.no_system_account).then_some(options.system_account),
            control_line_max: options.max_control_line as usize,
            payload_max: options.max_payload as usize,
            subscriptions_max: limited(usize::try_from(options.max_subscriptions).unwrap_or(0)),
            subscription_tokens_max: limited(usize::from(options.max_sub_tokens)),
            headers: !options.no_header_support,
            outbox: OutboxLimits {
                pending: options.max_pending,
                stall: !options.no_fast_producer_stall,
            },
            routes: RouteSettings::new(options),
            gateways: RouteSettings::of_gateways(options),
            leafs: [false, true].map(|is_dialled| RouteSettings::of_leafs(options, is_dialled)),
            capacity,
            backlogs,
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

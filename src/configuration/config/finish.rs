//! Cross-option validation, which turns an `OptionsBuilder` into the final options.
//!
//! *Control path.* No I/O. All options that a server runs with pass through here.

use super::cluster::Cluster;
use super::default_store;
use super::duration::GoDuration;
use super::file::TRUNCATED_HASH;
use super::flow::ByName;
use super::jetstream::{RAFT_ACCOUNT, SyncInterval, map_default_domain};
use super::language::ConfigEnv;
use super::leafnodes::Leafnodes;
use super::quote_value;
use super::table::{Options, OptionsBuilder, TlsFlags};
use super::tls::{CertificateFiles, Tls, TlsVersion};
use crate::model::{Account, Auth, Credentials, DEFAULT_USER, JetstreamLimits, Secret, User};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::go_text::go_quote;
use trunkline_base::ids::AccountId;

impl OptionsBuilder {
    /// Validates the settings and builds the options.
    ///
    /// nats-server's command line accepts any mix of `--user`, `--pass` and `--auth`: the token
    /// wins, and a password without a user leaves the server open to every client. Trunkline
    /// rejects both cases.
    ///
    /// # Errors
    /// If options conflict.
    pub(super) fn finish(self, environment: &dyn ConfigEnv) -> Result<Options, OptionConflict> {
        let OptionsBuilder {
            mut options,
            user,
            password,
            token,
            mut users,
            trust,
            opens_global_account,
            auth_timeout,
            tls_flags,
            jetstream_enabled,
            mut jetstream,
            store_dir,
            streaming,
            mut cluster,
            cluster_port,
        } = self;

        listen_on_unix_socket(&mut options)?;
        options.tls = tls_flags.apply(options.tls)?;
        match (auth_timeout, &options.tls) {
            (Some(timeout), _) => options.auth_timeout = timeout,
            // Leave time to authenticate even if the TLS handshake takes its full timeout.
            (None, Some(tls)) => options.auth_timeout = tls.timeout + Duration::from_secs(1),
            (None, None) => {}
        }

        let conflict = |text: &str| {
            Err(OptionConflict {
                keys: CREDENTIAL_KEYS,
                text: text.to_owned(),
            })
        };
        // Those of a file were checked with their positions, so these come from flags.
        if password.is_truncated_hash() || token.is_truncated_hash() {
            return conflict(TRUNCATED_HASH);
        }

        // In this tuple, `true` means that the value is absent.
        let single_login = match (user.is_empty(), password.is_empty(), token.is_empty()) {
            (true, true, true) => Auth::None,
            (true, true, false) => Auth::Token(token),
            (false, _, true) => Auth::UserPassword { user, password },
            // With a user list, a lone `password` may just define a variable of that name. No
            // client can log in with it.
            (true, false, true) if !users.is_empty() => Auth::None,
            (true, false, true) => return conflict("a password needs a user"),
            _ => return conflict("Cannot have a user/pass and token"),
        };

        if trust.is_some() && !options.oidc.is_empty() {
            return Err(OptionConflict {
                keys: &["authorization.oidc"],
                text: "operators do not allow oidc: accounts sign their own users".to_owned(),
            });
        }
        options.auth = match single_login {
            Auth::None if users.is_empty() && options.oidc.is_empty() => match trust {
                Some(trust) => Auth::Operators(Arc::new(trust)),
                None => Auth::None,
            },
            _ if trust.is_some() => {
                return conflict("operators do not allow users to be configured directly");
            }
            Auth::None => {
                let is_open = opens_global_account && options.oidc.is_empty();
                if is_open && options.no_auth_user.is_none() {
                    options.no_auth_user = Some(add_default_user(&mut users));
                }
                Auth::Users(users)
            }
            single_login if users.is_empty() => single_login,
            Auth::Token(_) => return conflict("Can not have a token and a users array"),
            _ => return conflict("Can not have a single user/pass and a users array"),
        };

        if store_dir.is_some() {
            jetstream.store_dir = store_dir;
        }
        if jetstream.store_dir.is_none() && (jetstream_enabled || streaming.is_enabled) {
            jetstream.default_dir = default_store::choose(environment);
        }

        let streaming_conflict = |text| OptionConflict {
            keys: &["streaming"],
            text,
        };
        if streaming.is_enabled {
            streaming
                .prepare(&mut jetstream, options.port)
                .map_err(streaming_conflict)?;
        }

        let is_jetstream_off = !jetstream_enabled && !streaming.is_enabled;
        options.asks_hub = is_jetstream_off && jetstream.will_extend && jetstream.domain.is_empty();
        let joins_hub_domain = is_jetstream_off && shares_system_account(&options);
        let has_domain = joins_hub_domain && !jetstream.domain.is_empty();
        options.joined_domain = has_domain.then(|| jetstream.domain.clone());
        options.jetstream = (jetstream_enabled || streaming.is_enabled).then_some(jetstream);

        resolve_cluster_name(&options, &mut cluster, cluster_port)?;
        options.cluster_name_without_port = match cluster_port {
            Some(_) => None,
            None => cluster.name.clone(),
        };
        options.cluster = finish_cluster(cluster, cluster_port)?;
        override_sync_interval(&mut options);
        enable_global_account_jetstream(&mut options);

        if streaming.is_enabled {
            let finished = streaming.finish(&mut options).map_err(streaming_conflict)?;
            options.streaming = Some(Arc::new(finished));
        }

        map_domain(&mut options);
        map_default_domains(&mut options);
        options.trace_verbose &= options.trace;
        options.trace_headers &= options.trace;
        check(&options)?;
        Ok(options)
    }
}

/// Derives the cluster name. It defaults to the gateway's name. A leaf node outside any cluster
/// counts as a cluster named after the server.
fn resolve_cluster_name(
    options: &Options,
    cluster: &mut Cluster,
    port: Option<u16>,
) -> Result<(), OptionConflict> {
    let gateway_name = options.gateway.as_ref().map(|gateway| gateway.name.clone());
    let has_remotes = |leaf: &Leafnodes| !leaf.remotes.is_empty() && port.is_none();
    let is_lone_leaf = options.leafnodes.as_ref().is_some_and(has_remotes);
    if cluster.name.is_none() {
        cluster.name.clone_from(&gateway_name);
    }
    if cluster.name.is_none() && is_lone_leaf {
        cluster.name.clone_from(&options.server_name);
    }

    let text = if gateway_name.is_some() && gateway_name != cluster.name {
        "cluster name conflicts between cluster and gateway definitions"
    } else if options.has_leafs_or_gateways() && cluster.name.as_deref() == Some("_") {
        "cluster name is reserved"
    } else {
        return Ok(());
    };
    Err(OptionConflict {
        keys: &["cluster", "gateway", "server_name"],
        text: text.to_owned(),
    })
}

/// Validates the cluster options. Returns `None` if there is no route port.
fn finish_cluster(cluster: Cluster, port: Option<u16>) -> Result<Option<Cluster>, OptionConflict> {
    let has_whitespace = |name: &String| name.contains(char::is_whitespace);
    let text = if cluster.name.as_ref().is_some_and(has_whitespace) {
        "cluster name cannot contain spaces"
    } else if cluster.pool_size == 0 && !cluster.accounts.is_empty() {
        "pool_size cannot be negative if pinned accounts are specified"
    } else if port.is_none() && !cluster.routes.is_empty() {
        "solicited routes require cluster capabilities, e.g. --cluster"
    } else {
        return Ok(port.map(|port| Cluster { port, ..cluster }));
    };
    Err(OptionConflict {
        keys: &["cluster"],
        text: text.to_owned(),
    })
}

/// Forces `sync_interval` to `always` where the configured interval must not apply. In a cluster, a
/// replica that loses a write could make its group lose an acknowledged message. On a single
/// server, `durability` supersedes the interval.
fn override_sync_interval(options: &mut Options) {
    if let Some(jetstream) = &mut options.jetstream
        && (options.cluster.is_some() || jetstream.durability.is_some())
    {
        let requested = std::mem::replace(&mut jetstream.sync_interval, SyncInterval::Always);
        jetstream.ignores_sync_interval = requested != SyncInterval::Always;
    }
}

/// An error for conflicting options, or for an option with an impossible value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct OptionConflict {
    /// The canonical key of each option involved.
    pub keys: &'static [&'static str],
    pub text: String,
}

impl TlsFlags {
    /// Applies the TLS flags on top of `file_tls`, the settings from the configuration file.
    ///
    /// The flags replace the block's certificates, `ca_file` and `verify`, but `verify` stays on
    /// with `verify_and_map`. They reset the minimum TLS version, the cipher suites and the curves
    /// to their defaults. They keep the block's other settings, such as `timeout` and
    /// `handshake_first`. `--tls=false` disables TLS.
    ///
    /// # Errors
    /// If the certificate or key flag is missing. The message matches nats-server's.
    fn apply(self, file_tls: Option<Tls>) -> Result<Option<Tls>, OptionConflict> {
        if self.enabled == Some(false) {
            return Ok(None);
        }
        if self == TlsFlags::default() {
            return Ok(file_tls);
        }
        let non_empty = |file: Option<PathBuf>| file.filter(|file| !file.as_os_str().is_empty());
        let missing = |item: &str| OptionConflict {
            keys: &["tls"],
            text: format!("TLS Server {item} must be present and valid"),
        };
        let certificate = non_empty(self.certificate).ok_or_else(|| missing("certificate"))?;
        let key = non_empty(self.key).ok_or_else(|| missing("private key"))?;
        let file_tls = file_tls.unwrap_or_default();
        Ok(Some(Tls {
            certificates: vec![CertificateFiles { certificate, key }],
            ca_file: non_empty(self.ca_file),
            verify: self.verify == Some(true) || file_tls.map,
            cipher_suites: Vec::new(),
            curves: Vec::new(),
            min_version: TlsVersion::default(),
            ..file_tls
        }))
    }
}

/// Enables JetStream for `$G` if the only other account is the system account.
fn enable_global_account_jetstream(options: &mut Options) {
    let system = options.system_account;
    let mut configured = options.accounts.iter().enumerate().skip(BUILTIN_ACCOUNTS);
    let has_others =
        configured.any(|(index, account)| index != system.index() && !account.is_removed);
    let has_operators = matches!(options.auth, Auth::Operators(_));
    let has_others = has_others || has_operators;
    if options.jetstream.is_some() && !has_others && system != AccountId::GLOBAL {
        options.accounts[AccountId::GLOBAL.index()].jetstream = Some(JetstreamLimits::default());
    }
}

/// Adds mappings so that accounts that have or import JetStream can also reach it through the
/// server's domain.
fn map_domain(options: &mut Options) {
    let Some(jetstream) = &options.jetstream else {
        return;
    };
    for (index, account) in options.accounts.iter_mut().enumerate() {
        match account.jetstream {
            Some(_) => account.mappings.extend(jetstream.domain_mappings()),
            None if index == options.system_account.index() => {
                jetstream.map_domain_for_operators(account)
            }
            None => jetstream.map_domain_for_imports(account),
        }
    }
}

impl Options {
    /// Whether the server has JetStream, and would use its hub's JetStream if its own were
    /// disabled.
    pub fn may_join_domain(&self) -> bool {
        let jetstream = self.jetstream.as_ref();
        jetstream.is_some_and(|settings| !settings.domain.is_empty() && !settings.never_extends)
            && self.streaming.is_none()
            && shares_system_account(self)
    }

    /// Whether the server's links must support replication. This stays true after a replicated
    /// JetStream has been disabled.
    pub fn has_replicas(&self) -> bool {
        self.is_replicated() || self.was_replicated
    }
}

fn shares_system_account(options: &Options) -> bool {
    let system = options.accounts.get(options.system_account.index());
    let mut remotes = options
        .leafnodes
        .iter()
        .flat_map(|leafnodes| &leafnodes.remotes);
    remotes.any(|remote| system.is_some_and(|system| system.name == remote.account))
}

/// Maps the JetStream requests of accounts without JetStream to their default domains.
fn map_default_domains(options: &mut Options) {
    for (index, account) in options.accounts.iter_mut().enumerate() {
        let is_system = index == options.system_account.index();
        let joined = options.joined_domain.as_ref();
        let joined = if is_system { None } else { joined };
        map_default_domain(account, &options.default_js_domains, joined);
    }
}

/// The number of accounts that every server has.
const BUILTIN_ACCOUNTS: usize = 2;

/// Interprets a host of the form `unix:<path>` as a Unix socket, and disables the TCP listener.
///
/// # Errors
/// If `unix_socket` is also set.
fn listen_on_unix_socket(options: &mut Options) -> Result<(), OptionConflict> {
    let Some(path) = options.host.strip_prefix(UNIX_PREFIX) else {
        return Ok(());
    };
    if options.unix_socket.is_some() {
        return Err(OptionConflict {
            keys: &["listen", "host", "unix_socket"],
            text: "only one Unix socket can be set, as address or as unix_socket".to_owned(),
        });
    }
    options.unix_socket = Some(path.into());
    options.listens_on_tcp = false;
    // The monitoring port falls back to this host if it has none of its own.
    options.host = "127.0.0.1".to_owned();
    Ok(())
}

/// The prefix of a Unix socket path in an address.
pub(super) const UNIX_PREFIX: &str = "unix:";

/// Adds a user of `$G` for clients without credentials. Returns its name.
fn add_default_user(users: &mut Vec<User>) -> String {
    let mut name = DEFAULT_USER.to_owned();
    while users.iter().any(|user| user.has_name(&name)) {
        name.push('+');
    }
    users.push(User {
        // No password is needed: logging in by this name grants no more than connecting without
        // credentials.
        credentials: Credentials::Password {
            name: name.clone(),
            password: Secret::default(),
        },
        account: AccountId::GLOBAL,
        permissions: None,
        connection_types: None,
        proxy_required: false,
    });
    name
}

const CREDENTIAL_KEYS: &[&str] = &[
    "authorization.user",
    "authorization.password",
    "authorization.token",
];

/// Validates the finished options. Error messages match nats-server's.
fn check(options: &Options) -> Result<(), OptionConflict> {
    check_names(options, &options.rate_limits.shared, &["rate_limits"])?;
    check_names(options, &options.slow_consumers, &["slow_consumers"])?;

    let conflict = |keys, text| Err(OptionConflict { keys, text });
    if options.lame_duck_grace_period >= options.lame_duck_duration {
        let grace = options.lame_duck_grace_period;
        let duration = options.lame_duck_duration;
        return conflict(
            &["lame_duck_grace_period", "lame_duck_duration"],
            format!(
                "lame duck grace period ({}) should be strictly lower than lame duck duration ({})",
                GoDuration(grace),
                GoDuration(duration)
            ),
        );
    }

    if usize::try_from(options.max_payload).is_ok_and(|payload| payload > options.max_pending) {
        let payload = options.max_payload;
        let pending = options.max_pending;
        return conflict(
            &["max_payload", "max_pending"],
            format!("max_payload ({payload}) cannot be higher than max_pending ({pending})"),
        );
    }

    let system = options.accounts.get(options.system_account.index());
    if options.jetstream.is_some() && system.is_some_and(|account| account.jetstream.is_some()) {
        let text = "Not allowed to enable JetStream on the system account".to_owned();
        return conflict(&["accounts"], text);
    }
    let name = options.server_name.as_deref().unwrap_or_default();
    if name.contains(' ') {
        let text = "server name cannot contain spaces".to_owned();
        return conflict(&["server_name"], text);
    }
    if let Some(path) = &options.unix_socket
        && let Err(reason) = check_unix_path(path)
    {
        return conflict(&["unix_socket"], format!("unix_socket: {reason}"));
    }

    let websocket = options.websocket.as_ref();
    let websocket_no_auth_user = websocket.and_then(|websocket| websocket.no_auth_user.as_ref());
    let cookie = websocket.map_or("", |websocket| websocket.cookies.jwt.as_str());
    if !cookie.is_empty() && !matches!(options.auth, Auth::Operators(_)) {
        let text = "trusted operators or trusted keys configuration is required for JWT authentication via cookie";
        return conflict(&["websocket"], format!("{text} {}", go_quote(cookie)));
    }

    check_replication(options)?;
    check_mqtt(options)?;
    check_callout(options)?;
    check_http_gateway_certificates(options)?;
    check_console(options)?;
    check_no_auth_user(options, options.no_auth_user.as_deref(), &["no_auth_user"])?;
    check_no_auth_user(
        options,
        websocket_no_auth_user.map(String::as_str),
        &["websocket"],
    )
}

/// Validates the MQTT options. Error messages match nats-server's.
fn check_mqtt(options: &Options) -> Result<(), OptionConflict> {
    let Some(mqtt) = &options.mqtt else {
        return Ok(());
    };
    let has_name = options
        .server_name
        .as_ref()
        .is_some_and(|name| !name.is_empty());
    let text = if !has_name && (options.cluster.is_some() || options.gateway.is_some()) {
        "mqtt requires server name to be explicitly set"
    } else if options.jetstream.is_none() && !options.has_peers() {
        "mqtt requires JetStream to be enabled if running in standalone mode"
    } else {
        return check_no_auth_user(options, mqtt.no_auth_user.as_deref(), &["mqtt"]);
    };
    let keys = &["mqtt"];
    let text = text.to_owned();
    Err(OptionConflict { keys, text })
}

/// Checks the prerequisites of clustered JetStream. The first three messages match nats-server's.
fn check_replication(options: &Options) -> Result<(), OptionConflict> {
    // Gateways join all servers into one JetStream cluster, so a server without routes cannot run
    // its own.
    let gateway_cluster = options.gateway.as_ref().map(|gateway| Cluster {
        name: Some(gateway.name.clone()),
        ..Cluster::default()
    });
    let cluster = options.cluster.as_ref().or(gateway_cluster.as_ref());
    let (Some(cluster), Some(_)) = (cluster, &options.jetstream) else {
        return Ok(());
    };

    let is_unset = |name: &Option<String>| name.as_deref().is_none_or(str::is_empty);
    let is_reserved =
        |account: &Account| account.name == RAFT_ACCOUNT && account.jetstream.is_some();
    let (keys, text): (&[&str], _) = if is_unset(&options.server_name) {
        (
            &["cluster"],
            "jetstream cluster requires `server_name` to be set",
        )
    } else if is_unset(&cluster.name) {
        (
            &["cluster"],
            "jetstream cluster requires `cluster.name` to be set",
        )
    } else if cluster.routes.is_empty() {
        let text = "JetStream cluster requires configured routes or solicited leafnode for the system account";
        (&["cluster"], text)
    } else if options.no_system_account {
        let text = "JetStream cluster requires a system account: remove `no_system_account`";
        (&["no_system_account"], text)
    } else if options.accounts.iter().any(is_reserved) {
        let text = "the account $RAFT cannot have JetStream in a cluster: the store uses this name";
        (&["accounts"], text)
    } else {
        return Ok(());
    };

    let text = match options.streaming {
        Some(_) => format!("streaming keeps its channels in JetStream, and {text}"),
        None => text.to_owned(),
    };
    Err(OptionConflict { keys, text })
}

/// If clients authenticate by certificate alone, requires the HTTP gateway to verify certificates
/// too. Otherwise it would admit every client, or every client that knows a user name.
fn check_http_gateway_certificates(options: &Options) -> Result<(), OptionConflict> {
    let (Some(gateway), Some(tls)) = (&options.http_gateway, &options.tls) else {
        return Ok(());
    };
    let gateway_tls = gateway.tls.clone().unwrap_or_default();
    let has_no_password = |user: &User| matches!(&user.credentials, Credentials::Password { password, .. } if password.is_empty());
    let missing = match &options.auth {
        Auth::None if tls.verify && !gateway_tls.verify => "verify",
        Auth::Users(users) if tls.map && !gateway_tls.map && users.iter().any(has_no_password) => {
            "verify_and_map"
        }
        _ => return Ok(()),
    };
    let text = format!(
        "clients log in by their certificates alone: http_gateway needs tls {{ {missing}: true }} too"
    );
    Err(OptionConflict {
        keys: &["http_gateway"],
        text,
    })
}

/// If clients authenticate by certificate alone, requires the console to verify certificates too,
/// because its login would otherwise need no credentials. Certificate-mapped users need no check
/// here: they cannot log in on any listener without their certificate.
fn check_console(options: &Options) -> Result<(), OptionConflict> {
    let verifies = |tls: &Option<Tls>| tls.as_ref().is_some_and(|tls| tls.verify);
    let needs_no_credentials = options.auth == Auth::None || options.no_auth_user.is_some();
    match &options.console {
        Some(console)
            if needs_no_credentials && verifies(&options.tls) && !verifies(&console.tls) =>
        {
            let text = "clients log in by their certificates alone: console needs tls { verify: true } too";
            Err(OptionConflict {
                keys: &["console"],
                text: text.to_owned(),
            })
        }
        _ => Ok(()),
    }
}

/// Checks that the named users and accounts exist, so that a typo cannot leave a user without its
/// limit. Names that may come from JWTs or callouts cannot be checked.
fn check_names<T>(
    options: &Options,
    settings: &ByName<T>,
    keys: &'static [&'static str],
) -> Result<(), OptionConflict> {
    let has_external_users = options.auth_callout.is_some() || !options.oidc.is_empty();
    let is_user = |name: &String| match &options.auth {
        Auth::Operators(_) => true,
        Auth::Users(users) => users.iter().any(|user| user.has_name(name)),
        Auth::UserPassword { user, .. } => user == name,
        Auth::None | Auth::Token(_) => false,
    };
    let is_account = |name: &String| match options.trust() {
        Some(_) => nkeys::KeyPair::from_public_key(name).is_ok(),
        None => options.accounts.iter().any(|account| account.name == *name),
    };

    let text = if !has_external_users
        && let Some(name) = settings.users.keys().find(|name| !is_user(name))
    {
        format!("there is no user {}", quote_value(name))
    } else if let Some(name) = settings.accounts.keys().find(|name| !is_account(name)) {
        let name = quote_value(name);
        match options.trust() {
            Some(_) => format!("{name} is not the public key of an account"),
            None => format!("there is no account {name}"),
        }
    } else {
        return Ok(());
    };
    let text = format!("{}: {text}", keys[0]);
    Err(OptionConflict { keys, text })
}

/// Checks that the callout service itself can log in. Otherwise no client could ever connect.
fn check_callout(options: &Options) -> Result<(), OptionConflict> {
    let Some(callout) = &options.auth_callout else {
        return Ok(());
    };
    let is_listed = |name: &str| callout.auth_users.iter().any(|user| user == name);
    let text = match &options.auth {
        Auth::UserPassword { user, .. } if is_listed(user) => return Ok(()),
        Auth::Users(users) if users.iter().any(|user| is_listed(user.name())) => return Ok(()),
        Auth::Operators(_) => {
            "operators do not allow authorization callouts to be configured directly"
        }
        _ => "auth_callout: none of the auth_users is a user of this configuration",
    };
    Err(OptionConflict {
        keys: &["authorization.auth_callout"],
        text: text.to_owned(),
    })
}

/// Validates a `no_auth_user` setting.
fn check_no_auth_user(
    options: &Options,
    name: Option<&str>,
    keys: &'static [&'static str],
) -> Result<(), OptionConflict> {
    let Some(name) = name else {
        return Ok(());
    };
    let is_process = |user: &User| {
        user.has_name(name) && matches!(user.credentials, Credentials::Process { .. })
    };
    let text = match &options.auth {
        Auth::Operators(_) => "not compatible with Trusted Operator",
        Auth::Users(users) if users.iter().any(is_process) => {
            "is a user with peer_user or peer_group, which no other client can log in as"
        }
        Auth::Users(users) if users.iter().any(|user| user.has_name(name)) => {
            return Ok(());
        }
        Auth::Users(_) => {
            "not present as user or nkey in authorization block or account configuration"
        }
        _ => "present, but users/nkeys are not defined",
    };
    let text = format!("no_auth_user: {} {text}", go_quote(name));
    Err(OptionConflict { keys, text })
}

/// Maximum length of a Unix socket path that the kernel accepts.
const UNIX_PATH_BYTES_MAX: usize = 107;

/// Validates the path of a Unix socket.
///
/// # Errors
/// If the path is abstract, empty or too long.
fn check_unix_path(path: &Path) -> Result<(), String> {
    let bytes = path.as_os_str().as_encoded_bytes();
    if bytes.contains(&0) || bytes.starts_with(b"@") {
        let reason = "an abstract socket has no permissions: it has to be a file";
        return Err(format!("{reason} (one whose name begins with @ is ./@…)"));
    }
    if !(1..=UNIX_PATH_BYTES_MAX).contains(&bytes.len()) {
        let max_bytes = UNIX_PATH_BYTES_MAX;
        let length = bytes.len();
        return Err(format!(
            "expected a path of 1 to {max_bytes} bytes, not {length}"
        ));
    }
    Ok(())
}

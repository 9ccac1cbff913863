//! Values derived from the options: access rules, the monitoring address, and warnings for the
//! operator.
//!
//! *Control path.* No I/O.

use super::default_store::TEMPORARY_DIRECTORY;
use super::duration::GoDuration;
use super::leafnodes::Leafnodes;
use super::table::{LAME_DUCK_DURATION_MIN, Options};
use super::tls::HandshakeFirst;
use super::tls::Tls;
use crate::model::{
    Access, Auth, CertMappedTypes, ConnectionType, Credentials, Trust, User, is_default_user,
};
use std::sync::Arc;
use trunkline_base::go_text::go_quote;
use trunkline_base::ids::AccountId;

impl Options {
    /// Whether the server has JetStream and is in a cluster.
    pub fn is_replicated(&self) -> bool {
        self.jetstream.is_some() && self.cluster.is_some()
    }

    /// Whether the server may have links to other servers.
    pub fn has_peers(&self) -> bool {
        self.cluster.is_some() || self.has_leafs_or_gateways()
    }

    /// Whether the server may have leaf nodes or gateways.
    pub fn has_leafs_or_gateways(&self) -> bool {
        self.leafnodes.is_some() || self.gateway.is_some()
    }

    /// The `leafnodes` block, if it has a listener.
    pub fn leaf_port(&self) -> Option<&Leafnodes> {
        self.leafnodes.as_ref().filter(|leaf| leaf.port.is_some())
    }

    /// Adjusts reloaded options when the first remote is added or the last one is removed. A server
    /// that has had remotes keeps an empty list of them, and its cluster name does not change.
    pub fn carry_over_leafnodes(&mut self, old: &Options) {
        if old.leafnodes.is_some() {
            self.leafnodes.get_or_insert_default();
        }
        let is_unnamed = |options: &Options| {
            let name = &options.cluster_name_without_port;
            name.is_none() || *name == options.server_name
        };
        if self.leafnodes.is_some() && is_unnamed(self) && is_unnamed(old) {
            self.cluster_name_without_port
                .clone_from(&old.cluster_name_without_port);
        }
    }

    /// The access rules for the client port.
    pub fn access(&self) -> Access<'_> {
        Access {
            auth: &self.auth,
            no_auth_user: self.no_auth_user.as_deref(),
            maps_certificates: self.tls.as_ref().is_some_and(|tls| tls.map),
            cert_mapped_types: self.cert_mapped_types(),
            trusted_proxies: &self.trusted_proxies,
            proxy_required: self.proxy_required,
            callout: self.auth_callout.as_ref(),
            oidc: &self.oidc,
            accounts: &self.accounts,
            open_account: AccountId::GLOBAL,
            needs_nonce: false,
        }
    }

    /// The access rules for leaf nodes that connect to the leaf node port or over WebSocket.
    fn leaf_access<'a>(&'a self, leaf: &'a Leafnodes, kind: ConnectionType) -> Access<'a> {
        let listener_user = match (&self.websocket, kind) {
            (Some(block), ConnectionType::LeafnodeWebsocket) => block.no_auth_user.as_deref(),
            _ => None,
        };
        let client_access = Access {
            no_auth_user: listener_user.or(self.no_auth_user.as_deref()),
            maps_certificates: leaf.tls.as_ref().is_some_and(|tls| tls.map),
            open_account: leaf.account,
            needs_nonce: true,
            ..self.access()
        };
        let Some(auth) = &leaf.auth else {
            return client_access;
        };
        Access {
            auth,
            no_auth_user: None,
            cert_mapped_types: CertMappedTypes::default(),
            callout: None,
            oidc: &[],
            ..client_access
        }
    }

    fn cert_mapped_types(&self) -> CertMappedTypes {
        use ConnectionType::{Console, Http, Leafnode, Mqtt, MqttWebsocket, Standard, Websocket};
        let maps = |kind: &ConnectionType| self.maps_certificates(*kind);
        let leaf_port_shares_users = self.leaf_port().is_some_and(|leaf| leaf.auth.is_none());
        let leaf = leaf_port_shares_users.then_some(Leafnode);
        let kinds = [
            Some(Standard),
            Some(Websocket),
            Some(Http),
            Some(Console),
            leaf,
            Some(Mqtt),
            Some(MqttWebsocket),
        ];
        CertMappedTypes(kinds.map(|kind| kind.filter(maps)))
    }

    /// Whether certificates are mapped to users for `kind`. As in nats-server, the `mqtt` block
    /// also applies to MQTT over WebSocket.
    fn maps_certificates(&self, kind: ConnectionType) -> bool {
        let kind = if kind.is_mqtt() {
            ConnectionType::Mqtt
        } else {
            kind
        };
        self.tls_of(kind).is_some_and(|tls| tls.map)
    }

    /// Whether logins or permissions may have to wait for a callout service, a resolver, an OIDC
    /// provider or JetStream.
    pub fn needs_lookups(&self) -> bool {
        let has_permissions = match &self.auth {
            Auth::Users(users) => users.iter().any(|user| user.permissions.is_some()),
            _ => false,
        };
        has_permissions
            || self.trust().is_some()
            || self.auth_callout.is_some()
            || !self.oidc.is_empty()
    }

    /// The trust configuration, in operator mode.
    pub fn trust(&self) -> Option<&Arc<Trust>> {
        match &self.auth {
            Auth::Operators(trust) => Some(trust),
            _ => None,
        }
    }

    /// The access rules of the listeners whose rules differ from those of the client port.
    pub fn listener_accesses(&self) -> impl Iterator<Item = (ConnectionType, Access<'_>)> {
        let websocket = self.websocket.as_ref();
        let websocket = websocket.map(|block| {
            (
                ConnectionType::Websocket,
                // In operator mode, every client needs a user JWT.
                block.auth.as_ref().filter(|_| self.trust().is_none()),
                block.no_auth_user.as_deref(),
            )
        });
        let gateway = self
            .http_gateway
            .as_ref()
            .map(|_| (ConnectionType::Http, None, None));
        // The credentials in the `websocket` block do not apply to the console.
        let console = self
            .console
            .as_ref()
            .map(|_| (ConnectionType::Console, None, None));
        let mqtt = self.mqtt.iter().flat_map(|block| {
            let auth = block.auth.as_ref().filter(|_| self.trust().is_none());
            [ConnectionType::Mqtt, ConnectionType::MqttWebsocket]
                .map(|kind| (kind, auth, block.no_auth_user.as_deref()))
        });

        let client_access = self.access();
        let leaf_accesses = self.leaf_port().into_iter().flat_map(|leaf| {
            [ConnectionType::Leafnode, ConnectionType::LeafnodeWebsocket]
                .map(|kind| (kind, self.leaf_access(leaf, kind)))
        });

        websocket
            .into_iter()
            .chain(gateway)
            .chain(console)
            .chain(mqtt)
            .filter_map(move |(kind, auth, no_auth_user)| {
                let maps_certificates = self.maps_certificates(kind);
                let is_default = auth.is_none()
                    && no_auth_user.is_none()
                    && maps_certificates == client_access.maps_certificates;
                let access = Access {
                    auth: auth.unwrap_or(client_access.auth),
                    oidc: if auth.is_some() {
                        &[]
                    } else {
                        client_access.oidc
                    },
                    no_auth_user: no_auth_user.or(client_access.no_auth_user),
                    maps_certificates,
                    ..client_access
                };
                (!is_default).then_some((kind, access))
            })
            .chain(leaf_accesses)
    }

    /// The TLS settings of the listener for this connection type.
    pub fn tls_of(&self, kind: ConnectionType) -> Option<&Tls> {
        match kind {
            ConnectionType::Leafnode => self.leaf_port()?.tls.as_ref(),
            ConnectionType::Mqtt => self.mqtt.as_ref()?.tls.as_ref(),
            ConnectionType::Websocket
            | ConnectionType::LeafnodeWebsocket
            | ConnectionType::MqttWebsocket => self.websocket.as_ref()?.tls.as_ref(),
            ConnectionType::Http => self.http_gateway.as_ref()?.tls.as_ref(),
            ConnectionType::Console => self.console.as_ref()?.tls.as_ref(),
            _ => self.tls.as_ref(),
        }
    }

    /// The configured name of the cluster, if the server is in one. Empty if the cluster has no
    /// configured name.
    pub fn cluster_name(&self) -> Option<&str> {
        Some(self.cluster.as_ref()?.name.as_deref().unwrap_or_default())
    }

    /// Whether the server has a monitoring port, or a port for the console.
    pub fn is_monitored(&self) -> bool {
        self.monitor_port.is_some() || self.monitor_https_port.is_some() || self.console.is_some()
    }

    /// `max_connections` as nats-server reports it: -1 if no client may connect.
    pub fn reported_max_connections(&self) -> i64 {
        match self.max_connections {
            0 => -1,
            max => i64::from(max),
        }
    }

    /// The host of the monitoring port, which defaults to that of the client port.
    pub fn monitor_host(&self) -> &str {
        if self.monitor_host.is_empty() {
            &self.host
        } else {
            &self.monitor_host
        }
    }

    /// Whether clients must use TLS.
    pub fn requires_tls(&self) -> bool {
        self.tls.is_some() && !self.allow_non_tls
    }

    /// Warnings for the log, one per line.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.max_payload > MAX_PAYLOAD_WARN_THRESHOLD {
            warnings.push(
                "Maximum payloads over 8.00 MB are generally discouraged and could lead to poor performance"
                    .to_owned(),
            );
        }

        let stores = usize::from(self.mqtt.as_ref().map_or(0, |mqtt| mqtt.session_stores));
        // Each store may exceed its share of a client's backlog by one redelivered and one new
        // message.
        let needed_bytes = 3 * stores * usize::try_from(self.max_payload).unwrap_or(0);
        if stores > 1 && self.max_pending < needed_bytes {
            warnings.push(format!(
                "With {stores} MQTT session stores, messages of max_payload can get a device \
                 disconnected as a slow consumer: raise max_pending to {needed_bytes}, or lower \
                 max_payload"
            ));
        }

        match &self.auth {
            Auth::UserPassword { password, .. } if password.is_empty() => warnings.push(
                "The configured user has no password: a client can log in with the name \
                 alone"
                    .to_owned(),
            ),
            auth if self.has_plain_password(auth) => {
                warnings.push("Plaintext passwords detected, use nkeys or bcrypt".to_owned());
            }
            _ => {}
        }
        if let Some(name) = self.user_without_password() {
            warnings.push(format!(
                "User {} has no password: a client can log in with the name alone",
                go_quote(name)
            ));
        }

        let websocket = self.websocket.as_ref();
        if (self.tls.as_ref()).is_some_and(|tls| tls.handshake_first == HandshakeFirst::Always) {
            let text =
                "Clients that are not using \"TLS Handshake First\" option will fail to connect";
            warnings.push(text.to_owned());
        }
        if websocket.is_some_and(|block| block.tls.is_none()) {
            warnings
                .push("Websocket not configured with TLS. DO NOT USE IN PRODUCTION!".to_owned());
        }
        if self.trust().is_some() && websocket.is_some_and(|block| block.auth.is_some()) {
            warnings.push(
                "The user or token of the websocket block has no effect with operators".to_owned(),
            );
        }

        if self.unix_socket.is_none() && self.has_peer_credential_users() {
            warnings.push(
                "Users with peer_user or peer_group cannot connect: there is no unix_socket"
                    .to_owned(),
            );
        }

        if let Some(gateway) = &self.http_gateway
            && gateway.tls.is_none()
        {
            warnings.push("The HTTP gateway has no TLS: passwords travel unencrypted".to_owned());
        }
        if let Some(console) = self.console.as_ref().filter(|block| !block.is_local()) {
            let risk = match &console.tls {
                None => Some("passwords travel unencrypted, and its lists need no login"),
                Some(tls) => (!tls.verify).then_some("its lists need no login"),
            };
            if let Some(risk) = risk {
                warnings.push(format!("The console listens on {}: {risk}", console.host));
            }
        }

        warnings.extend(self.unverified_dials().map(|description| {
            format!("TLS certificate chain and hostname of solicited {description} will not be verified. DO NOT USE IN PRODUCTION!")
        }));

        let jetstream = self.jetstream.as_ref();
        if jetstream.is_some_and(|jetstream| jetstream.directory().starts_with(TEMPORARY_DIRECTORY))
        {
            warnings.push(
                "Temporary storage directory used, data could be lost on system reboot".to_owned(),
            );
        }
        if let Some(jetstream) = jetstream
            && jetstream.ignores_sync_interval
        {
            let text = match jetstream.durability {
                Some(_) => "sync_interval has no effect when durability is set",
                None => {
                    "sync_interval has no effect in a cluster: each write is synced before its \
                     acknowledgement, unless you set \"durability: written\""
                }
            };
            warnings.push(text.to_owned());
        }

        if self.trust().is_some() && self.system_account == AccountId::SYSTEM {
            warnings.push("Trusted Operators should utilize a System Account".to_owned());
        }
        if self.lame_duck_duration < LAME_DUCK_DURATION_MIN {
            warnings.push(format!(
                "lame_duck_duration of {} is below nats-server's minimum of {}",
                GoDuration(self.lame_duck_duration),
                GoDuration(LAME_DUCK_DURATION_MIN)
            ));
        }

        warnings.extend(self.flag_notes.iter().cloned());
        warnings.extend(self.config_file.iter().flat_map(|file| file.notes.clone()));
        warnings
    }

    /// The kinds of outbound connections that skip certificate verification.
    fn unverified_dials(&self) -> impl Iterator<Item = &'static str> {
        let is_insecure = |tls: &Option<Tls>| tls.as_ref().is_some_and(|tls| tls.insecure);
        let routes = self.cluster.iter().any(|peer| is_insecure(&peer.tls));
        let gateways = self.gateway.iter().any(|block| {
            is_insecure(&block.tls) || block.gateways.iter().any(|peer| is_insecure(&peer.tls))
        });
        let mut remotes = self.leafnodes.iter().flat_map(|leaf| &leaf.remotes);
        let leafnodes = remotes.any(|peer| is_insecure(&peer.tls));
        let kinds = [
            (routes, "routes"),
            (gateways, "gateways"),
            (leafnodes, "leafnodes"),
        ];
        kinds
            .into_iter()
            .filter_map(|(is_present, kind)| is_present.then_some(kind))
    }

    /// Whether any user authenticates by peer credentials.
    fn has_peer_credential_users(&self) -> bool {
        let is_process = |user: &User| matches!(user.credentials, Credentials::Process { .. });
        matches!(&self.auth, Auth::Users(users) if users.iter().any(is_process))
    }

    /// The first user that can log in with just its name, other than the users meant for clients
    /// without credentials.
    fn user_without_password(&self) -> Option<&str> {
        let Auth::Users(users) = &self.auth else {
            return None;
        };
        let cert_mapped_types = self.cert_mapped_types();
        let is_intended =
            |name: &str| is_default_user(name) || self.no_auth_user.as_deref() == Some(name);
        let lacks_password = |user: &&User| match &user.credentials {
            Credentials::Password { name, password } => password.is_empty() && !is_intended(name),
            Credentials::Nkey(_) | Credentials::Process { .. } => false,
        };
        let mut candidates = users
            .iter()
            .filter(|user| !cert_mapped_types.is_only_credential_of(user));
        candidates.find(lacks_password).map(User::name)
    }

    /// Whether a password in the configuration is not hashed. Nkeys and processes need no password.
    fn has_plain_password(&self, auth: &Auth) -> bool {
        match auth {
            Auth::None | Auth::Token(_) | Auth::Operators(_) => false,
            Auth::UserPassword { password, .. } => !password.looks_like_bcrypt(),
            Auth::Users(users) => users.iter().any(|user| match &user.credentials {
                Credentials::Nkey(_) | Credentials::Process { .. } => false,
                // An empty password gets a separate warning.
                Credentials::Password { password, .. } if password.is_empty() => false,
                Credentials::Password { password, .. } => !password.looks_like_bcrypt(),
            }),
        }
    }
}

/// The largest `max_payload` that nats-server accepts without a warning.
const MAX_PAYLOAD_WARN_THRESHOLD: u32 = 8 * 1024 * 1024;

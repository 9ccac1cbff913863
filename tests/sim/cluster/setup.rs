//! What the servers of a map are told: their settings, and the facts of their links.

use super::map::{Map, Uplink};
use super::tap::Mutant;
use crate::geography;
use crate::reload::varied;
use std::sync::Arc;
use std::time::Duration;
use trunkline::auth::NonceKey;
use trunkline::config::cluster::Compression;
use trunkline::config::gateway::Gateway;
use trunkline::config::leafnodes::Leafnodes;
use trunkline::config::{Cluster, Options};
use trunkline::links::{AccountShare, EdgeInfo, Link, LinkInfo, LinkKind};
use trunkline::model::{Auth, Credentials, Permissions, Secret, User};
use trunkline::protocol::info::ServerInfo;
use trunkline::protocol::route::greeting::{LeafConnect, ROUTE_PROTOCOL, RouteInfo};
use trunkline::session::settings::Settings;

#[derive(Clone, Copy, Debug)]
pub(super) struct Setup<'a> {
    pub(super) map: &'a Map,
    pub(super) mutant: Mutant,
}

fn id_of(host: usize) -> String {
    format!("SERVER{host}")
}

/// The name and the password of the user for the links of a leaf site.
fn user_of(site: usize) -> String {
    format!("leaf{site}")
}

impl Setup<'_> {
    pub(super) fn settings(self, host: usize) -> Settings {
        let options = self.options(host, geography::options());
        let mut info = ServerInfo::new(&options, &id_of(host));
        let site = &self.map.sites[self.map.site_of(host)];
        Arc::make_mut(&mut info.topology).cluster = site.name.clone();
        Settings::new(&options, info, NonceKey::new([0; 32])).expect("valid accounts")
    }

    /// For a reload: a variant of the accounts that changes no delivery, or else the first ones.
    pub(super) fn renewed(self, host: usize, before: &Settings, variant: Option<u32>) -> Settings {
        let accounts = match variant {
            Some(variant) => varied(geography::options(), variant),
            None => geography::options(),
        };
        let options = self.options(host, accounts);
        let key = NonceKey::new([0; 32]);
        let renewed = before.reloaded(&options, before.info.clone(), key);
        renewed.expect("valid accounts")
    }

    /// Adds to `options` what a server needs for its place in the map.
    fn options(self, host: usize, mut options: Options) -> Options {
        let map = self.map;
        let site = &map.sites[map.site_of(host)];
        if site.uplink.is_some() {
            options
                .accounts
                .iter_mut()
                .for_each(|it| it.imports.clear());
        } else if map.tops > 1 {
            options.gateway = Some(Gateway {
                name: site.name.clone(),
                ..Gateway::default()
            });
        }
        options.leafnodes = (map.sites.len() > map.tops).then(|| Leafnodes {
            port: Some(7422),
            ..Leafnodes::default()
        });
        if !map.has_edges() {
            options.cluster = Some(Cluster::default());
        }
        if let Auth::Users(users) = &mut options.auth {
            for (number, site) in map.sites.iter().enumerate() {
                let user = site.uplink.map(|it| self.user(number, it, users));
                users.extend(user);
            }
        }
        options
    }

    fn user(self, site: usize, uplink: Uplink, of_clients: &[User]) -> User {
        let mut permissions = Permissions::default();
        [permissions.subscribe.deny, permissions.publish.deny] = self.denied(uplink, true);
        User {
            credentials: Credentials::Password {
                name: user_of(site),
                password: Secret::new(user_of(site)),
            },
            permissions: Some(permissions).filter(|it| *it != Permissions::default()),
            ..of_clients[uplink.account].clone()
        }
    }

    /// What the user, or else the remote, denies the server that dials: to get, and to send.
    fn denied(self, uplink: Uplink, by_user: bool) -> [Vec<String>; 2] {
        let counts = uplink.denies_by_user == by_user && self.mutant != Mutant::NothingIsDenied;
        let mut both = [uplink.denied_down, uplink.denied_up];
        both.rotate_left(usize::from(uplink.hub_dials));
        both.map(|rule| Vec::from_iter(rule.filter(|_| counts).map(str::to_owned)))
    }

    fn is_isolated(self, uplink: Uplink) -> bool {
        uplink.is_isolated && self.mutant != Mutant::NobodyIsIsolated
    }

    /// For a route or a gateway to the server `other`.
    pub(super) fn info(
        self,
        link: Link,
        other: usize,
        kind: LinkKind,
        share: AccountShare,
    ) -> LinkInfo {
        let cluster = self.map.sites[self.map.site_of(other)].name.clone();
        LinkInfo {
            edge: (kind != LinkKind::Route).then(|| Box::new(EdgeInfo::new(kind, cluster))),
            link,
            address: ([127, 0, 0, 1], 6222).into(),
            server_id: id_of(other),
            server_name: id_of(other),
            version: String::new(),
            share,
            has_headers: true,
            has_traces: true,
            is_trunkline: kind == LinkKind::Route || !self.map.is_foreign,
            is_dialled: kind == LinkKind::GatewayOut,
            is_configured: false,
            compression: Compression::Off,
            round_trip: Duration::ZERO,
            import: None,
            export: None,
        }
    }

    /// The `CONNECT` of the server `dialler`, for a link of the leaf site `site`.
    pub(super) fn connect(self, dialler: usize, site: usize) -> Vec<u8> {
        let uplink = self.map.sites[site].uplink.expect("a leaf site");
        let [deny_pub, _] = self.denied(uplink, false);
        let connect = LeafConnect {
            version: "2.15.1".to_owned(),
            trunkline: if self.map.is_foreign { "" } else { "1.0.0" }.to_owned(),
            user: user_of(site),
            pass: user_of(site),
            server_id: id_of(dialler),
            name: id_of(dialler),
            is_hub: uplink.hub_dials,
            cluster: self.map.sites[self.map.site_of(dialler)].name.clone(),
            headers: true,
            deny_pub,
            isolate: self.is_isolated(uplink) && !uplink.hub_dials,
            remote_account: geography::name_of(uplink.account).to_owned(),
            protocol: ROUTE_PROTOCOL,
            ..LeafConnect::default()
        };
        connect.line()
    }

    /// For the server that has dialled `other`, and has got `answer` to its `CONNECT`.
    pub(super) fn dialled(
        self,
        link: Link,
        other: usize,
        site: usize,
        answer: RouteInfo,
    ) -> LinkInfo {
        let uplink = self.map.sites[site].uplink.expect("a leaf site");
        let kind = if uplink.hub_dials {
            LinkKind::Spoke
        } else {
            LinkKind::Hub
        };
        let [deny_imports, deny_exports] = self.denied(uplink, false);
        let edge = EdgeInfo {
            remote_account: answer.remote_account,
            is_isolated: self.is_isolated(uplink) && uplink.hub_dials,
            deny_imports,
            deny_exports,
            ..EdgeInfo::new(kind, answer.cluster)
        };
        let share = AccountShare::single_account(geography::name_of(uplink.account).to_owned());
        LinkInfo {
            edge: Some(Box::new(edge)),
            is_dialled: true,
            import: answer.import,
            export: answer.export,
            ..self.info(link, other, kind, share)
        }
    }
}

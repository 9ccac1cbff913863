//! The `tls` blocks of routes, gateways and leaf node remotes, loaded for use in handshakes.
//! Loading happens at start and on reload on the main thread, and after a file change on the thread
//! that watches that file.

use std::collections::BTreeMap;
use std::sync::Arc;
use trunkline_configuration::config::cluster::RouteUrl;
use trunkline_configuration::config::{Gateway, Leafnodes, Options, Tls};
use trunkline_net::tls_files::{self, connector};
use trunkline_protocols::wire::tls::{Acceptor, Connector};

/// The TLS acceptors and connectors of all links, with their certificates.
#[derive(Clone, Debug, Default)]
pub struct Certificates {
    pub(super) routes: Option<TlsEndpoints>,
    pub(super) gateways: Option<TlsEndpoints>,
    /// Connectors for the configured remote gateways, by cluster name.
    pub(super) of_clusters: BTreeMap<String, Arc<Connector>>,
    /// In the order of the leaf node remotes.
    pub(super) of_remotes: Vec<RemoteConnectors>,
}

/// One `tls` block, for both accepting and dialling.
#[derive(Clone, Debug)]
pub(super) struct TlsEndpoints {
    pub(super) acceptor: Arc<Acceptor>,
    pub(super) connector: Arc<Connector>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct RemoteConnectors {
    pub(super) hub: Option<Arc<Connector>>,
    pub(super) proxy: Option<Arc<Connector>>,
}

impl Certificates {
    /// The acceptors of the route and gateway ports, if they use TLS.
    pub fn acceptors(&self) -> impl Iterator<Item = (&'static str, &Acceptor)> {
        let both = [("routes", &self.routes), ("gateways", &self.gateways)];
        both.into_iter()
            .filter_map(|(name, ends)| Some((name, &*ends.as_ref()?.acceptor)))
    }

    /// Whether a link may be subject to a `crl_file`.
    pub(super) fn has_revocations(&self) -> bool {
        let ports = self.routes.iter().chain(&self.gateways);
        let hubs = self.of_remotes.iter().filter_map(|one| one.hub.as_ref());
        let all = ports.map(|both| &both.connector).chain(hubs);
        all.chain(self.of_clusters.values())
            .any(|connector| connector.revocations.is_some())
    }

    /// Loads the files of the blocks for which `should_load` holds, leaving the others unchanged.
    ///
    /// # Errors
    /// The first error, with the name of its file or option.
    pub fn read(
        &mut self,
        options: &Options,
        is_due: &dyn Fn(&Tls) -> bool,
        warn: &dyn Fn(String),
    ) -> Result<(), String> {
        if let Some(cluster) = &options.cluster
            && let Some(tls) = due(cluster.tls.as_ref(), is_due)
        {
            self.routes = Some(both_ends(tls, &cluster.routes, warn)?);
        }
        if let Some(gateway) = &options.gateway {
            self.read_gateways(gateway, is_due, warn)?;
        }
        if let Some(leafnodes) = &options.leafnodes {
            self.read_remotes(leafnodes, is_due, warn)?;
        }
        Ok(())
    }

    /// Takes over the blocks that are loaded in `reloaded`, leaving the others unchanged. Both
    /// values must come from the same `Options`, because remotes are matched by position.
    pub fn renew(&mut self, renewed: Certificates) {
        self.routes = renewed.routes.or_else(|| self.routes.take());
        self.gateways = renewed.gateways.or_else(|| self.gateways.take());
        self.of_clusters.extend(renewed.of_clusters);
        for (own, new) in self.of_remotes.iter_mut().zip(renewed.of_remotes) {
            own.hub = new.hub.or_else(|| own.hub.take());
            own.proxy = new.proxy.or_else(|| own.proxy.take());
        }
    }

    fn read_gateways(
        &mut self,
        gateway: &Gateway,
        is_due: &dyn Fn(&Tls) -> bool,
        warn: &dyn Fn(String),
    ) -> Result<(), String> {
        let usual = gateway.tls.as_ref();
        if let Some(tls) = due(usual, is_due) {
            self.gateways = Some(both_ends(tls, &[], warn)?);
        }
        let pinned = usual.and_then(|it| it.pinned_certs.as_ref());
        for remote in &gateway.gateways {
            if let Some(mut tls) = due(remote.tls.as_ref().or(usual), is_due).cloned() {
                tls.pinned_certs = tls.pinned_certs.or_else(|| pinned.cloned());
                let own = connector(&tls, hosts(&remote.urls))?;
                if remote.tls.is_some() {
                    own.list_warnings.iter().cloned().for_each(warn);
                }
                self.of_clusters.insert(remote.name.clone(), own);
            }
        }
        Ok(())
    }

    fn read_remotes(
        &mut self,
        leafnodes: &Leafnodes,
        is_due: &dyn Fn(&Tls) -> bool,
        warn: &dyn Fn(String),
    ) -> Result<(), String> {
        let count = leafnodes.remotes.len();
        self.of_remotes
            .resize_with(count, RemoteConnectors::default);
        for (remote, own) in leafnodes.remotes.iter().zip(&mut self.of_remotes) {
            if let Some(tls) = due(remote.tls.as_ref(), is_due) {
                let hub = connector(tls, remote.urls.iter().map(|url| url.host.as_str()))?;
                hub.list_warnings.iter().cloned().for_each(warn);
                own.hub = Some(hub);
            }
            let of_proxy = remote.proxy.as_ref().and_then(|proxy| proxy.tls.as_ref());
            if let Some(tls) = due(of_proxy, is_due) {
                let proxy = connector(tls, std::iter::empty())?;
                proxy.list_warnings.iter().cloned().for_each(warn);
                own.proxy = Some(proxy);
            }
        }
        Ok(())
    }
}

fn due<'a>(tls: Option<&'a Tls>, is_due: &dyn Fn(&Tls) -> bool) -> Option<&'a Tls> {
    tls.filter(|&tls| is_due(tls))
}

fn both_ends(tls: &Tls, urls: &[RouteUrl], warn: &dyn Fn(String)) -> Result<TlsEndpoints, String> {
    let (acceptor, warnings) = tls_files::load(tls)?;
    warnings.into_iter().for_each(warn);
    Ok(TlsEndpoints {
        acceptor,
        connector: connector(tls, hosts(urls))?,
    })
}

fn hosts(urls: &[RouteUrl]) -> impl Iterator<Item = &str> {
    urls.iter().map(|url| url.host.as_str())
}

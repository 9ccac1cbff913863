//! The `tls` blocks of routes, gateways and leaf node remotes, loaded for use in handshakes.
//! Loading happens at start and on reload on the main thread, and after a file change on the thread
//! that watches that file.

use std::collections::BTreeMap;
use std::sync::Arc;
use trunkline_configuration::config::cluster::RouteUrl;
use trunkline_configuration::config::{Gateway, Leafnodes, Options, Tls};
use trunkline_net::tls_files::{self, connector};
use trunkline_protocols::wire::tls::Expiry;
use trunkline_protocols::wire::tls::{Acceptor, Connector, own_trust};

/// The TLS acceptors and connectors of all links, with their certificates.
#[derive(Clone, Debug, Default)]
pub struct Certificates {
    pub(super) routes: Option<TlsEndpoints>,
    pub(super) gateways: Option<TlsEndpoints>,
    /// Connectors for the configured remote gateways, by cluster name.
    pub(super) by_cluster: BTreeMap<String, Arc<Connector>>,
    /// In the order of the leaf node remotes.
    pub(super) remotes: Vec<RemoteConnectors>,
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
    /// The expiries in the `tls` blocks of all links, each with the links' name.
    pub fn expiries(&self) -> impl Iterator<Item = (&'static str, &[Expiry])> {
        let ports = [("routes", &self.routes), ("gateways", &self.gateways)];
        let ports = ports
            .into_iter()
            .filter_map(|(name, endpoints)| Some((name, &*endpoints.as_ref()?.acceptor.expiries)));
        let gateways = self.by_cluster.values();
        let gateways = gateways.map(|connector| ("gateways", &*connector.expiries));
        let remotes = self
            .remotes
            .iter()
            .flat_map(|remote| remote.hub.iter().chain(&remote.proxy));
        let remotes = remotes.map(|connector| ("leaf node remotes", &*connector.expiries));
        ports.chain(gateways).chain(remotes)
    }

    /// Whether a link may be subject to a `crl_file`.
    pub(super) fn has_revocations(&self) -> bool {
        let ports = self.routes.iter().chain(&self.gateways);
        let hubs = self.remotes.iter().filter_map(|remote| remote.hub.as_ref());
        let connectors = ports.map(|endpoints| &endpoints.connector).chain(hubs);
        connectors
            .chain(self.by_cluster.values())
            .any(|connector| connector.revocations.is_some())
    }

    /// Loads the files of the blocks for which `should_load` holds, leaving the others unchanged.
    ///
    /// # Errors
    /// The first error, with the name of its file or option.
    pub fn load(
        &mut self,
        options: &Options,
        should_load: &dyn Fn(&Tls) -> bool,
        warn: &dyn Fn(String),
    ) -> Result<(), String> {
        if let Some(cluster) = &options.cluster
            && let Some(tls) = block_if_selected(cluster.tls.as_ref(), should_load)
        {
            let routes = load_endpoints(tls, &cluster.routes, warn)?;
            if let Some(text) = own_trust::warning(tls, &routes.acceptor, &routes.connector) {
                warn(text);
            }
            self.routes = Some(routes);
        }
        if let Some(gateway) = &options.gateway {
            self.load_gateways(gateway, should_load, warn)?;
        }
        if let Some(leafnodes) = &options.leafnodes {
            self.load_remotes(leafnodes, should_load, warn)?;
        }
        Ok(())
    }

    /// Takes over the blocks that are loaded in `reloaded`, leaving the others unchanged. Both
    /// values must come from the same `Options`, because remotes are matched by position.
    pub fn merge(&mut self, reloaded: Certificates) {
        self.routes = reloaded.routes.or_else(|| self.routes.take());
        self.gateways = reloaded.gateways.or_else(|| self.gateways.take());
        self.by_cluster.extend(reloaded.by_cluster);
        for (current, new) in self.remotes.iter_mut().zip(reloaded.remotes) {
            current.hub = new.hub.or_else(|| current.hub.take());
            current.proxy = new.proxy.or_else(|| current.proxy.take());
        }
    }

    fn load_gateways(
        &mut self,
        gateway: &Gateway,
        should_load: &dyn Fn(&Tls) -> bool,
        warn: &dyn Fn(String),
    ) -> Result<(), String> {
        let default_tls = gateway.tls.as_ref();
        if let Some(tls) = block_if_selected(default_tls, should_load) {
            self.gateways = Some(load_endpoints(tls, &[], warn)?);
        }

        let pinned = default_tls.and_then(|tls| tls.pinned_certs.as_ref());
        for remote in &gateway.gateways {
            if let Some(mut tls) =
                block_if_selected(remote.tls.as_ref().or(default_tls), should_load).cloned()
            {
                tls.pinned_certs = tls.pinned_certs.or_else(|| pinned.cloned());
                let remote_connector = connector(&tls, hosts(&remote.urls))?;
                if remote.tls.is_some() {
                    remote_connector.crl_warnings.iter().cloned().for_each(warn);
                }
                self.by_cluster
                    .insert(remote.name.clone(), remote_connector);
            }
        }
        Ok(())
    }

    fn load_remotes(
        &mut self,
        leafnodes: &Leafnodes,
        should_load: &dyn Fn(&Tls) -> bool,
        warn: &dyn Fn(String),
    ) -> Result<(), String> {
        let count = leafnodes.remotes.len();
        self.remotes.resize_with(count, RemoteConnectors::default);
        for (remote, connectors) in leafnodes.remotes.iter().zip(&mut self.remotes) {
            if let Some(tls) = block_if_selected(remote.tls.as_ref(), should_load) {
                let hub = connector(tls, remote.urls.iter().map(|url| url.host.as_str()))?;
                hub.crl_warnings.iter().cloned().for_each(warn);
                connectors.hub = Some(hub);
            }

            let proxy_tls = remote.proxy.as_ref().and_then(|proxy| proxy.tls.as_ref());
            if let Some(tls) = block_if_selected(proxy_tls, should_load) {
                let proxy = connector(tls, std::iter::empty())?;
                proxy.crl_warnings.iter().cloned().for_each(warn);
                connectors.proxy = Some(proxy);
            }
        }
        Ok(())
    }
}

fn block_if_selected<'a>(
    tls: Option<&'a Tls>,
    should_load: &dyn Fn(&Tls) -> bool,
) -> Option<&'a Tls> {
    tls.filter(|&tls| should_load(tls))
}

fn load_endpoints(
    tls: &Tls,
    urls: &[RouteUrl],
    warn: &dyn Fn(String),
) -> Result<TlsEndpoints, String> {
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

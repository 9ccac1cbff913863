//! The `tls` blocks of routes, gateways and remotes, ready for handshakes. *At start and on
//! reload*, on the main thread.

use crate::net::tls_files::{self, connector};
use std::collections::BTreeMap;
use std::sync::Arc;
use trunkline_configuration::config::cluster::RouteUrl;
use trunkline_configuration::config::leafnodes::LeafRemote;
use trunkline_configuration::config::{Gateway, Options, Tls};
use trunkline_protocols::wire::tls::{Acceptor, Connector};

/// TLS of all links.
#[derive(Clone, Debug, Default)]
pub struct Certificates {
    pub(super) routes: Option<BothEnds>,
    pub(super) gateways: Option<BothEnds>,
    /// For the dials of configured clusters, by name.
    pub(super) of_clusters: BTreeMap<String, Arc<Connector>>,
    /// In the order of the remotes.
    pub(super) of_remotes: Vec<OfRemote>,
}

/// One block, for a port and for dials.
#[derive(Clone, Debug)]
pub(super) struct BothEnds {
    pub(super) acceptor: Arc<Acceptor>,
    pub(super) connector: Arc<Connector>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct OfRemote {
    pub(super) hub: Option<Arc<Connector>>,
    pub(super) proxy: Option<Arc<Connector>>,
}

impl Certificates {
    /// The ports for routes and for gateways, if they have TLS.
    pub fn acceptors(&self) -> impl Iterator<Item = (&'static str, &Acceptor)> {
        let both = [("routes", &self.routes), ("gateways", &self.gateways)];
        both.into_iter()
            .filter_map(|(name, ends)| Some((name, &*ends.as_ref()?.acceptor)))
    }

    /// Reads the files that the blocks name.
    ///
    /// # Errors
    /// The first fault, with the name of its file or option.
    pub fn load(options: &Options, warn: &dyn Fn(String)) -> Result<Certificates, String> {
        let both = |tls: &Option<Tls>, urls: &[RouteUrl]| {
            let Some(tls) = tls else {
                return Ok::<_, String>(None);
            };
            let (acceptor, warnings) = tls_files::load(tls)?;
            warnings.into_iter().for_each(warn);
            let connector = connector(tls, hosts(urls))?;
            Ok(Some(BothEnds {
                acceptor,
                connector,
            }))
        };
        let mut all = Certificates::default();
        if let Some(cluster) = &options.cluster {
            all.routes = both(&cluster.tls, &cluster.routes)?;
        }
        if let Some(gateway) = &options.gateway {
            all.gateways = both(&gateway.tls, &[])?;
            all.of_clusters = of_clusters(gateway)?;
        }
        let remotes = options.leafnodes.iter().flat_map(|leaf| &leaf.remotes);
        all.of_remotes = remotes.map(of_remote).collect::<Result<_, _>>()?;
        Ok(all)
    }
}

fn of_clusters(gateway: &Gateway) -> Result<BTreeMap<String, Arc<Connector>>, String> {
    let pinned = gateway.tls.as_ref().and_then(|it| it.pinned_certs.as_ref());
    let mut all = BTreeMap::new();
    for remote in &gateway.gateways {
        if let Some(mut tls) = remote.tls.as_ref().or(gateway.tls.as_ref()).cloned() {
            tls.pinned_certs = tls.pinned_certs.or_else(|| pinned.cloned());
            all.insert(remote.name.clone(), connector(&tls, hosts(&remote.urls))?);
        }
    }
    Ok(all)
}

fn of_remote(remote: &LeafRemote) -> Result<OfRemote, String> {
    let hosts = remote.urls.iter().map(|url| url.host.as_str());
    let hub = remote.tls.as_ref().map(|tls| connector(tls, hosts));
    let proxy = remote.proxy.as_ref().and_then(|proxy| proxy.tls.as_ref());
    let proxy = proxy.map(|tls| connector(tls, std::iter::empty()));
    Ok(OfRemote {
        hub: hub.transpose()?,
        proxy: proxy.transpose()?,
    })
}

fn hosts(urls: &[RouteUrl]) -> impl Iterator<Item = &str> {
    urls.iter().map(|url| url.host.as_str())
}

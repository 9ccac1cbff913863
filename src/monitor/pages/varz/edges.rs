//! The `leaf` and `gateway` sections of `/varz`. Each is empty if the feature is not configured.

use super::{is_default, tls_timeout};
use crate::context::MonitorContext;
use crate::dials;
use crate::go_json::{Float, nanos};
use serde::Serialize;
use trunkline_configuration::config::leafnodes::LeafRemote;
use trunkline_configuration::config::listening_host;

/// The listener fields common to both sections.
#[derive(Debug, Serialize)]
struct ListenerFields<'a> {
    host: &'a str,
    port: u16,
    auth_timeout: Float,
    tls_timeout: Float,
    #[serde(skip_serializing_if = "is_default")]
    tls_required: bool,
    #[serde(skip_serializing_if = "is_default")]
    tls_verify: bool,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Leaf<'a> {
    #[serde(flatten)]
    port: Option<ListenerFields<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    remotes: Vec<Remote<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    write_deadline: Option<u64>,
}

#[derive(Debug, Serialize)]
struct Remote<'a> {
    local_account: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls_timeout: Option<Float>,
    urls: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deny: Option<Denied<'a>>,
}

#[derive(Debug, Serialize)]
struct Denied<'a> {
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    exports: &'a [String],
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    imports: &'a [String],
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Gateway<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(flatten)]
    port: Option<ListenerFields<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    advertise: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    connect_retries: Option<u32>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    gateways: Vec<RemoteGateway<'a>>,
    #[serde(skip_serializing_if = "is_default")]
    reject_unknown: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    write_deadline: Option<u64>,
}

#[derive(Debug, Serialize)]
struct RemoteGateway<'a> {
    name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls_timeout: Option<Float>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    urls: Vec<String>,
}

impl<'a> Leaf<'a> {
    pub(super) fn new(context: &'a MonitorContext) -> Leaf<'a> {
        let Some(config) = &context.server_state.options.leafnodes else {
            return Leaf::default();
        };

        let tls = config.tls.as_ref();
        let address = context.server_state.mesh.leaf_address;
        Leaf {
            port: address.map(|address| ListenerFields {
                host: listening_host(&config.host),
                port: address.port(),
                auth_timeout: Float(config.auth_timeout.as_secs_f64()),
                tls_timeout: tls_timeout(tls),
                tls_required: tls.is_some(),
                tls_verify: tls.is_some_and(|tls| tls.verify),
            }),
            remotes: config.remotes.iter().map(Remote::new).collect(),
            write_deadline: config.write_deadline.map(nanos),
        }
    }
}

impl<'a> Remote<'a> {
    fn new(remote: &'a LeafRemote) -> Remote<'a> {
        let exports = &remote.deny_exports;
        let imports = &remote.deny_imports;
        let has_denials = !exports.is_empty() || !imports.is_empty();
        Remote {
            local_account: &remote.account,
            tls_timeout: remote.tls.as_ref().map(|tls| tls_timeout(Some(tls))),
            urls: remote.urls.iter().map(ToString::to_string).collect(),
            deny: has_denials.then_some(Denied { exports, imports }),
        }
    }
}

impl<'a> Gateway<'a> {
    pub(super) fn new(context: &'a MonitorContext) -> Gateway<'a> {
        let Some(config) = &context.server_state.options.gateway else {
            return Gateway::default();
        };

        let tls = config.tls.as_ref();
        let dial_targets = dials::gateways(context);
        let gateways = config.gateways.iter().map(|remote| {
            // Prefer the dialler's URLs, which include servers discovered from the other cluster.
            let urls = match dial_targets
                .iter()
                .find(|target| target.name == remote.name)
            {
                Some(target) => target.urls.to_vec(),
                None => remote.urls.iter().map(ToString::to_string).collect(),
            };
            RemoteGateway {
                name: &remote.name,
                tls_timeout: remote.tls.as_ref().map(|tls| tls_timeout(Some(tls))),
                urls,
            }
        });

        let address = context.server_state.mesh.gateway_address;
        Gateway {
            name: &config.name,
            port: address.map(|address| ListenerFields {
                host: listening_host(&config.host),
                port: address.port(),
                auth_timeout: Float(config.to_cluster_auth().auth_timeout().as_secs_f64()),
                tls_timeout: tls_timeout(tls),
                tls_required: tls.is_some(),
                // With TLS, a gateway always verifies its peer's certificate.
                tls_verify: tls.is_some(),
            }),
            advertise: config.advertise.as_ref().map(ToString::to_string),
            connect_retries: Some(config.connect_retries).filter(|retries| *retries > 0),
            gateways: gateways.collect(),
            reject_unknown: config.rejects_unknown,
            write_deadline: config.write_deadline.map(nanos),
        }
    }
}

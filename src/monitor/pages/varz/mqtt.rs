//! The `mqtt` section of `/varz`. Empty if there is no such listener.

use super::{Float, hex, is_default, listening_host, nanos, tls_timeout};
use serde::Serialize;
use trunkline_configuration::config::Options;
use trunkline_protocols::protocol::info::ServerInfo;

#[derive(Debug, Default, Serialize)]
pub(super) struct Mqtt<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    host: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    port: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    no_auth_user: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    auth_timeout: Option<Float>,
    #[serde(skip_serializing_if = "is_default")]
    tls_map: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls_timeout: Option<Float>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tls_pinned_certs: Vec<String>,
    #[serde(skip_serializing_if = "str::is_empty")]
    js_domain: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    ack_wait: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_ack_pending: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    session_stores: Option<u8>,
}

impl<'a> Mqtt<'a> {
    pub(super) fn new(options: &'a Options, info: &ServerInfo) -> Mqtt<'a> {
        let Some(config) = &options.mqtt else {
            return Mqtt::default();
        };

        let tls = config.tls.as_ref();
        let pins = tls.and_then(|tls| tls.pinned_certs.as_ref());
        Mqtt {
            host: listening_host(&config.host),
            port: info.mqtt_port,
            no_auth_user: config.no_auth_user.as_deref(),
            auth_timeout: config
                .auth_timeout
                .map(|timeout| Float(timeout.as_secs_f64())),
            tls_map: tls.is_some_and(|tls| tls.map),
            tls_timeout: Some(tls_timeout(tls)),
            tls_pinned_certs: pins.into_iter().flatten().map(|pin| hex(pin)).collect(),
            js_domain: &config.js_domain,
            ack_wait: config.ack_wait.map(nanos),
            max_ack_pending: Some(config.max_ack_pending).filter(|max| *max > 0),
            session_stores: Some(config.session_stores).filter(|count| *count > 0),
        }
    }
}

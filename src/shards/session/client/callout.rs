//! The client information sent to an auth callout service. Field names follow ADR-26.

use super::Client;
use crate::session::settings::Settings;
use data_encoding::BASE64;
use serde_json::{Value, json};
use trunkline_configuration::model::Credentials;
use trunkline_routing::auth::{Delegation, Nonce};

impl Client {
    /// Describes the server and the client for the callout request.
    pub(super) fn callout_client_info(
        &self,
        delegation: &Delegation,
        settings: &Settings,
    ) -> Value {
        let endpoint = &self.user.endpoint;
        let profile = &self.user.profile;
        let info = &settings.info;
        let options = &profile.options;
        let nonce = if options.signature.is_empty() {
            None
        } else {
            settings.directory(endpoint.kind).nonce(endpoint.number)
        };
        let presented_user = delegation.presented_user.as_deref();
        let user = match presented_user {
            Some(presented_user) => delegation.user_name(options).unwrap_or(&presented_user.key),
            None => delegation.display_name(options),
        };

        // The service sees configured defaults as if the client had sent them.
        let jwt = delegation.sentinel.as_ref().unwrap_or(&options.jwt);
        let (nkey, login_name, password) = match &delegation.default_user {
            Some(Credentials::Password { name, password }) => (&*options.nkey, &**name, password),
            Some(Credentials::Nkey(key)) => (&**key, &*options.user, &options.password),
            _ => (&*options.nkey, &*options.user, &options.password),
        };

        let mut request = json!({
            "server_id": without_empty(json!({
                "name": info.server_name,
                "host": info.host,
                "id": info.server_id,
                "version": info.version,
                "cluster": info.topology.cluster,
                "tags": info.labels.tags(),
            })),
            "client_info": without_empty(json!({
                "host": endpoint.address.host(),
                "id": endpoint.number.0,
                "user": user,
                "name": options.name,
                "tags": presented_user.map(|user| &user.tags),
                "name_tag": presented_user.map(|user| &user.name),
                "kind": endpoint.peer_kind_name(),
                "type": endpoint.protocol(),
                "mqtt_id": endpoint.kind.is_mqtt().then_some(&options.name),
                "nonce": nonce.as_ref().map(Nonce::as_str),
            })),
            "connect_opts": without_empty(json!({
                "jwt": jwt.expose(),
                "nkey": nkey,
                "sig": options.signature.expose(),
                "auth_token": String::from_utf8_lossy(options.token.expose_bytes()),
                "user": login_name,
                "pass": String::from_utf8_lossy(password.expose_bytes()),
                "name": options.name,
                "lang": options.lang,
                "version": options.version,
                "protocol": options.protocol,
            })),
        });

        if let Some(tls) = profile.tls() {
            request["client_tls"] = without_empty(json!({
                "version": tls.version,
                "cipher": tls.cipher_suite,
                // Send only the leaf: the client chooses the rest of its chain, so those
                // certificates prove nothing.
                "verified_chains": tls.leaf.as_deref().map(|leaf| [[pem(leaf)]]),
            }));
        }
        request
    }
}

fn without_empty(mut object: Value) -> Value {
    if let Value::Object(fields) = &mut object {
        fields.retain(|_, value| ![json!(null), json!(""), json!([])].contains(value));
    }
    object
}

fn pem(der: &[u8]) -> String {
    /// Number of bytes that encode to a line of 64 characters.
    const BYTES_PER_LINE: usize = 48;
    let lines: String = der
        .chunks(BYTES_PER_LINE)
        .map(|line| BASE64.encode(line) + "\n")
        .collect();
    format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
}

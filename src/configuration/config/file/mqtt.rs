//! Parses the `mqtt` block.
//!
//! *Control path.* No I/O. Error messages match nats-server's, where it has an equivalent.

use super::addresses::{listen, port, text};
use super::cluster::{number, span};
use super::unused::no_effect_reason;
use super::{Field, Reader, tls, websocket};
use crate::config::mqtt::{Mqtt, SESSION_STORES_MAX};
use crate::config::shown;
use crate::config::subjects;
use crate::model::Auth;

pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    if let Some(why) = no_effect_reason("mqtt", field.value()) {
        return reader.warn_no_effect(field.position(), field.key, why);
    }
    let mut mqtt = Mqtt::default();
    let mut own_port = None;
    for part in reader.parts("mqtt", field.map()) {
        match part.name() {
            "listen" => (mqtt.host, own_port) = listen(reader, &part),
            "host" => part.text().clone_into(&mut mqtt.host),
            "port" => own_port = port(reader, &part),
            "tls" => mqtt.tls = Some(tls::read(reader, &part)),
            "authorization" => {
                (mqtt.auth, mqtt.auth_timeout) =
                    websocket::single_login(reader, &part, "mqtt_authorization");
            }
            "no_auth_user" => mqtt.no_auth_user = text(&part),
            "ack_wait" => mqtt.ack_wait = span(reader, &part),
            "js_api_timeout" => mqtt.api_timeout = span(reader, &part),
            "max_ack_pending" => mqtt.max_ack_pending = number(reader, &part, 0..=0xffff),
            "js_domain" => mqtt.js_domain = domain(reader, &part),
            "stream_replicas" => {
                mqtt.stream_replicas = number::<i64>(reader, &part, i64::MIN..=5)
                    .try_into()
                    .unwrap_or(0)
            }
            "session_stores" => {
                mqtt.session_stores = number(reader, &part, 1..=SESSION_STORES_MAX.into())
            }
            "reject_qos2_publish" => mqtt.rejects_qos2 = part.switch(),
            "downgrade_qos2_subscribe" => mqtt.downgrades_qos2 = part.switch(),
            "max_session_bytes" => mqtt.max_session_bytes = number(reader, &part, 1..=i64::MAX),
            "max_session_expiry" => mqtt.max_session_expiry = span(reader, &part),
            "consumer_inactive_threshold" => {
                let why =
                    "MQTT sessions have no consumers; max_session_expiry ends unused sessions";
                reader.warn_no_effect(part.position(), part.key, why);
            }
            _ => part.unreachable_type(),
        }
    }
    if own_port.is_none() {
        reader.warn_no_effect(field.position(), field.key, "it has no port");
    }
    reader.draft.options.mqtt = own_port.map(|port| Mqtt { port, ..mqtt });
}

fn domain<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> String {
    let name = field.text();
    if !name.is_empty() && (!subjects::is_literal(name) || name.contains('.')) {
        reader.fault(
            field.position(),
            format!("invalid js_domain {}", shown(name)),
        );
    }
    name.to_owned()
}

impl Reader<'_> {
    /// Rejects a single user or token in the `mqtt` block if the server also has a user list.
    pub(super) fn validate_mqtt_auth(&mut self, has_users: bool) {
        let auth = self
            .draft
            .options
            .mqtt
            .as_ref()
            .and_then(|mqtt| mqtt.auth.as_ref());
        let what = auth.map(|auth| {
            if matches!(auth, Auth::Token(_)) {
                "token"
            } else {
                "username"
            }
        });
        if let Some((what, position)) = what
            .filter(|_| has_users)
            .zip(self.position_of_option("mqtt"))
        {
            let reason =
                format!("mqtt authentication {what} not compatible with presence of users/nkeys");
            self.fault(position, reason);
        }
    }
}

//! Parses the `mqtt` block.
//!
//! *Control path.* No I/O. Error messages match nats-server's, where it has an equivalent.

use super::addresses::{non_empty_text, port, read_listen};
use super::cluster::{number, read_duration};
use super::unused::no_effect_reason;
use super::{Field, Reader, tls, websocket};
use crate::config::mqtt::{Mqtt, SESSION_STORES_MAX};
use crate::config::quote_value;
use crate::config::subjects;
use crate::model::Auth;

pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    if let Some(reason) = no_effect_reason("mqtt", field.value()) {
        return reader.warn_no_effect(field.position(), field.key, reason);
    }

    let mut mqtt = Mqtt::default();
    let mut listen_port = None;
    for child in reader.fields("mqtt", field.map()) {
        match child.name() {
            "listen" => (mqtt.host, listen_port) = read_listen(reader, &child),
            "host" => child.text().clone_into(&mut mqtt.host),
            "port" => listen_port = port(reader, &child),
            "tls" => mqtt.tls = Some(tls::read(reader, &child)),
            "authorization" => {
                (mqtt.auth, mqtt.auth_timeout) =
                    websocket::read_single_login(reader, &child, "mqtt_authorization");
            }
            "no_auth_user" => mqtt.no_auth_user = non_empty_text(&child),
            "ack_wait" => mqtt.ack_wait = read_duration(reader, &child),
            "js_api_timeout" => mqtt.api_timeout = read_duration(reader, &child),
            "max_ack_pending" => mqtt.max_ack_pending = number(reader, &child, 0..=0xffff),
            "js_domain" => mqtt.js_domain = domain(reader, &child),
            "stream_replicas" => {
                mqtt.stream_replicas = number::<i64>(reader, &child, i64::MIN..=5)
                    .try_into()
                    .unwrap_or(0)
            }
            "session_stores" => {
                mqtt.session_stores = number(reader, &child, 1..=SESSION_STORES_MAX.into())
            }
            "reject_qos2_publish" => mqtt.rejects_qos2 = child.boolean(),
            "downgrade_qos2_subscribe" => mqtt.downgrades_qos2 = child.boolean(),
            "max_session_bytes" => mqtt.max_session_bytes = number(reader, &child, 1..=i64::MAX),
            "max_session_expiry" => mqtt.max_session_expiry = read_duration(reader, &child),
            "consumer_inactive_threshold" => {
                let reason =
                    "MQTT sessions have no consumers; max_session_expiry ends unused sessions";
                reader.warn_no_effect(child.position(), child.key, reason);
            }
            _ => child.unreachable_type(),
        }
    }

    if listen_port.is_none() {
        reader.warn_no_effect(field.position(), field.key, "it has no port");
    }
    reader.builder.options.mqtt = listen_port.map(|port| Mqtt { port, ..mqtt });
}

fn domain<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> String {
    let name = field.text();
    if !name.is_empty() && (!subjects::is_literal(name) || name.contains('.')) {
        reader.error(
            field.position(),
            format!("invalid js_domain {}", quote_value(name)),
        );
    }
    name.to_owned()
}

impl Reader<'_> {
    /// Rejects a single user or token in the `mqtt` block if the server also has a user list.
    pub(super) fn validate_mqtt_auth(&mut self, has_users: bool) {
        if has_users
            && let Some(mqtt) = &self.builder.options.mqtt
            && let Some(auth) = &mqtt.auth
            && let Some(position) = self.position_of_option("mqtt")
        {
            let credential = match auth {
                Auth::Token(_) => "token",
                _ => "username",
            };
            let reason = format!(
                "mqtt authentication {credential} not compatible with presence of users/nkeys"
            );
            self.error(position, reason);
        }
    }
}

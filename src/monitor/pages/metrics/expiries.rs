//! When certificates and JWTs expire.

use super::family::{Families, Value};
use crate::alerts::expiry_rules::tokens;
use crate::context::MonitorContext;

pub(super) fn add(families: &mut Families, context: &MonitorContext) {
    let state = &context.server_state;
    let server = || ("server_name", state.info.server_name.clone());

    for (listener, expiry) in &state.certificate_expiries {
        let kind = if expiry.is_authority {
            "ca"
        } else {
            "certificate"
        };
        let labels = vec![
            server(),
            ("listener", (*listener).to_owned()),
            ("kind", kind.to_owned()),
            ("file", expiry.file.display().to_string()),
        ];
        families.add(
            "trunkline_certificate_expiry_timestamp_seconds",
            "When the first certificate in the file expires",
            labels,
            Value::Gauge(expiry.not_after as f64),
        );
    }

    for token in tokens(context) {
        let labels = vec![
            server(),
            ("kind", token.kind.to_owned()),
            ("name", token.name.to_owned()),
            ("key", token.key.to_owned()),
        ];
        families.add(
            "trunkline_token_expiry_timestamp_seconds",
            "When the JWT of an operator or a loaded account expires",
            labels,
            Value::Gauge(token.expires as f64),
        );
    }
}

//! Parses `feature_flags`.
//!
//! *Control path.* No I/O.

use super::values::wrong_type;
use super::{Field, Reader};
use crate::config::language::Value;

/// Only `js_ack_fc_v2` has an effect. The other flags concern nats-server's own replication, and
/// nats-server ignores unknown flags.
pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let mut has_effect = false;
    for (flag, entry) in field.map().in_order() {
        match &entry.value {
            Value::Boolean(is_on) if flag == "js_ack_fc_v2" => {
                reader.builder.options.writes_v2_acks = *is_on;
                has_effect = true;
            }
            Value::Boolean(_) => {}
            other => reader.error(entry.position, wrong_type(flag, "true or false", other)),
        }
    }
    if !has_effect {
        let reason = "none of these flags changes what clients see";
        reader.warn_no_effect(field.position(), field.key, reason);
    }
}

//! The metrics of the archive, which is the continuous copy of streams in a bucket.

use super::family::{Families, Value};
use crate::context::MonitorContext;

pub(super) fn add(families: &mut Families, context: &MonitorContext) {
    let Some(status) = &context.server_state.archive else {
        return;
    };
    let status = status.borrow();

    let server = || ("server_name", context.server_state.info.server_name.clone());
    let help = "Age of the oldest change not yet archived";
    let lag = Value::Gauge(status.lag(context.clock()).as_secs_f64());
    families.add("trunkline_archive_lag_seconds", help, vec![server()], lag);

    for ((kind, http_status), stats) in &status.requests {
        for (name, help, value) in [
            (
                "trunkline_archive_requests",
                "Requests to the archive's bucket",
                Value::Count(stats.count),
            ),
            (
                "trunkline_archive_bytes",
                "Bytes to and from the archive's bucket",
                Value::Count(stats.bytes),
            ),
            (
                "trunkline_archive_request_seconds",
                "Total duration of archive bucket requests",
                Value::Seconds(stats.time.as_secs_f64()),
            ),
        ] {
            let labels = vec![
                server(),
                ("kind", (*kind).to_owned()),
                ("status", http_status.to_string()),
            ];
            families.add(name, help, labels, value);
        }
    }
}

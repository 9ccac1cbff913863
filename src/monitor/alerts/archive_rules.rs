//! Alerts for the archive, which is the continuous copy of the streams in a bucket. None of the
//! alerts fails `/healthz`.

use super::rules::Alert;
use crate::context::MonitorContext;
use std::time::Duration;

/// The archive may lag by this much, plus two upload intervals, before an alert is raised.
const LAG_MAX: Duration = Duration::from_secs(60);

pub(super) fn archive_alerts(context: &MonitorContext) -> Vec<Alert> {
    let state = &context.server_state;
    let jetstream = state.options.jetstream.as_ref();
    let options = jetstream.and_then(|jetstream| jetstream.archive.as_ref());
    let Some((status, options)) = state.archive.as_ref().zip(options) else {
        return Vec::new();
    };
    let status = status.borrow();

    let mut alerts = Vec::new();
    if let Some(error) = &status.upload_error {
        let text = format!("cannot be written: {error}");
        alerts.push(Alert::critical("archive_unreachable", text));
    } else if let Some(error) = &status.gc_error {
        let text = format!("keeps its old objects: {error}");
        alerts.push(Alert::warning("archive_unreachable", text));
    }

    let lag = status.lag(context.clock());
    if lag > LAG_MAX + 2 * options.interval {
        let cause = if status.upload_error.is_none() && status.failed_streams.is_empty() {
            ": the bucket accepts them too slowly, or a first upload is under way"
        } else {
            ""
        };
        let text = format!(
            "is missing the changes of the last {} s{cause}",
            lag.as_secs()
        );
        alerts.push(Alert::warning("archive_behind", text));
    }

    if let Some(corruption) = &status.corruption {
        let text = format!("is incomplete: {corruption}. Run `trunkline archive verify`");
        alerts.push(Alert::critical("archive_damaged", text));
    }
    if status.is_forked {
        let text = "has been written by two copies of one store. Run `trunkline archive list`";
        alerts.push(Alert::critical("archive_forked", text));
    }
    for alert in &mut alerts {
        alert.about = format!("The archive of {}", state.info.server_name);
    }

    for [account, stream, error] in &status.failed_streams {
        let alert = Alert::warning("archive_behind", format!("is not archived: {error}"));
        alerts.push(alert.for_stream(account, stream, ""));
    }
    alerts
}

//! Alerts for the archive, which is the continuous copy of the streams in a bucket. None of the
//! alerts fails `/healthz`.

use super::rules::Trouble;
use crate::context::MonitorContext;
use std::time::Duration;

/// The archive may lag by this much, plus two upload intervals, before an alert is raised.
const LAG_MAX: Duration = Duration::from_secs(60);

pub(super) fn of_archive(context: &MonitorContext) -> Vec<Trouble> {
    let state = &context.server_state;
    let options = state
        .options
        .jetstream
        .as_ref()
        .and_then(|it| it.archive.as_ref());
    let Some((status, options)) = state.archive.as_ref().zip(options) else {
        return Vec::new();
    };
    let status = status.borrow();
    let mut all = Vec::new();
    if let Some(why) = &status.unreachable {
        all.push(Trouble::critical(
            "archive_unreachable",
            format!("cannot be written: {why}"),
        ));
    } else if let Some(why) = &status.uncollected {
        all.push(Trouble::warning(
            "archive_unreachable",
            format!("keeps its old objects: {why}"),
        ));
    }
    let lag = status.lag(context.clock());
    if lag > LAG_MAX + 2 * options.interval {
        let cause = if status.unreachable.is_none() && status.failed_streams.is_empty() {
            ": the bucket accepts them too slowly, or a first upload is under way"
        } else {
            ""
        };
        let text = format!(
            "is missing the changes of the last {} s{cause}",
            lag.as_secs()
        );
        all.push(Trouble::warning("archive_behind", text));
    }
    if let Some(what) = &status.damaged {
        let text = format!("is incomplete: {what}. Run `trunkline archive verify`");
        all.push(Trouble::critical("archive_damaged", text));
    }
    if status.is_forked {
        let text = "has been written by two copies of one store. Run `trunkline archive list`";
        all.push(Trouble::critical("archive_forked", text));
    }
    let about = format!("The archive of {}", state.info.server_name);
    let of_streams = status.failed_streams.iter().map(|[account, stream, why]| {
        Trouble::warning("archive_behind", format!("is not archived: {why}"))
            .of(account, stream, "")
    });
    all.into_iter()
        .map(|one| one.about(&about))
        .chain(of_streams)
        .collect()
}

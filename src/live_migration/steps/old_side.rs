//! The only changes that a migration makes on the old side: pausing consumers, fencing streams, and
//! undoing both. A *fence* replaces a stream's subjects with an unused one, so that it accepts no
//! more publishes.

use crate::client::{ConsumerInfo, REQUESTS_MAX, Side, StreamInfo, is_at_least};
use crate::copy::{configs, feeds_mirror_or_source};
use crate::failure::{Failure, Result, none_if_not_found};
use crate::report::Report;
use crate::tasks::{retry_for, run_concurrently};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::Instant;
use trunkline_api::errors::{CONSUMER_NOT_FOUND, CONSUMER_STORE_FAILED, STREAM_NOT_FOUND};

/// A pause deadline that no user would choose, so any run can distinguish a migration's pause from
/// a user's.
const PAUSED_UNTIL: &str = "2222-02-22T22:22:22Z";
/// Headers of a barrier publish. No stream has this sequence, so the message is always rejected.
const BARRIER: &[u8] = b"NATS/1.0\r\nNats-Expected-Last-Sequence: 4611686018427387904\r\n\r\n";
/// If a stream does not respond to the barrier, the time allowed for earlier messages to be stored.
const SETTLE_TIME: Duration = Duration::from_millis(500);
/// How long a rollback waits for a stream or consumer. A nats-server election takes up to 10 s.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(15);

/// A run (one invocation of the command) removes a fence only within this time of reading it. Once
/// a later run has written its epoch (its cut-over's number) to the fence and waited twice this
/// time, no earlier run can remove it.
pub(super) fn fence_lease(old: &Side) -> Duration {
    Duration::from_secs(1) + 2 * old.round_trip
}

pub(super) fn can_pause(old: &Side) -> bool {
    is_at_least(&old.server.version, [2, 11])
}

fn is_paused_by_us(consumer: &ConsumerInfo) -> bool {
    (consumer.config.parsed.pause_until).is_some_and(|until| until.time.to_string() == PAUSED_UNTIL)
}

/// Pauses the migrated consumers, unless the user already has. Returns their info from before this
/// call, with any migration pause stripped.
pub(super) async fn pause(old: &Side, stream: &str) -> Result<Vec<ConsumerInfo>> {
    let mut consumers = old.consumers(stream).await?;
    consumers.retain(ConsumerInfo::is_migrated);

    let needs_pause = |consumer: &&ConsumerInfo| {
        can_pause(old) && !consumer.paused && !feeds_mirror_or_source(&consumer.config.parsed)
    };
    let pause_body = json!({ "pause_until": PAUSED_UNTIL });
    for consumer in consumers.iter().filter(needs_pause) {
        set_pause(old, stream, consumer, &pause_body).await?;
    }

    for consumer in consumers
        .iter_mut()
        .filter(|consumer| is_paused_by_us(consumer))
    {
        consumer.config.parsed.pause_until = None;
    }
    Ok(consumers)
}

async fn set_pause(old: &Side, stream: &str, consumer: &ConsumerInfo, body: &Value) -> Result<()> {
    let request = format!("CONSUMER.PAUSE.{stream}.{}", consumer.name);
    let result = match old.execute(&request, body).await {
        // nats-server returns this error if a client deletes the consumer during the request. A
        // second request reports it as missing, or reaches its successor of the same name.
        Err(failure) if failure.is_api_error(&CONSUMER_STORE_FAILED) => {
            old.execute(&request, body).await
        }
        result => result,
    };
    none_if_not_found(result, &CONSUMER_NOT_FOUND).map(drop)
}

/// Fences a stream, or records the last migrated sequence in its fence.
pub(super) async fn fence(
    old: &Side,
    original: &StreamInfo,
    epoch: u64,
    data: configs::FenceData,
) -> Result<StreamInfo> {
    let request = format!("STREAM.UPDATE.{}", original.name());
    old.request(&request, &configs::fenced_config(original, epoch, data))
        .await
}

/// Waits until a fenced stream has processed the publishes that it accepted before the fence.
/// Returns a sequence that the stream will reach with them.
///
/// The response to the fencing update does not guarantee that they have been processed. The
/// rejection of a barrier publish is ordered after those publishes, and names the last sequence
/// even if it is not yet committed.
pub(super) async fn await_publishes(old: &Side, original: &StreamInfo) -> Result<u64> {
    let subject = configs::fence_subject(original.name());
    if !original.config.parsed.no_ack {
        let reply = old.connection().await?.request(&subject, BARRIER, b"");
        match reply.payload().await {
            Ok(rejection) => {
                let rejection: Value = serde_json::from_slice(&rejection).unwrap_or_default();
                let text = rejection["error"]["description"]
                    .as_str()
                    .unwrap_or_default();
                if let Some(last) = text.strip_prefix("wrong last sequence: ") {
                    return Ok(last.parse().unwrap_or(0));
                }
            }
            Err(failure) if failure.is_transient => return Err(failure.context("the old side")),
            // The user lacks permission to publish there.
            Err(_) => {}
        }
    }

    tokio::time::sleep(SETTLE_TIME).await;
    Ok(0)
}

/// A stream on the old side that a rollback restores.
pub(super) struct Original<'a> {
    pub(super) old: &'a Side,
    pub(super) name: &'a str,
    /// See [`configs::unfence_order`].
    pub(super) unfence_order: usize,
    /// A client deleted the stream. A later stream of the same name may still have been fenced.
    pub(super) may_be_gone: bool,
    pub(super) report: &'a Report,
}

/// The result of a rollback.
#[derive(Default)]
pub(super) struct RollbackSummary {
    /// Number of streams that had a fence or a pause.
    pub(super) restored: usize,
    /// Number of streams that may still have a fence or a pause.
    pub(super) failed: usize,
    /// Number of streams that no longer exist on the old side.
    pub(super) missing: usize,
}

/// Removes each stream's fence and pauses independently, and reports failures. Skips streams fenced
/// by a cut-over later than `epoch`.
pub(super) async fn restore_streams(
    mut originals: Vec<Original<'_>>,
    epoch: u64,
) -> RollbackSummary {
    originals.sort_by_key(|original| original.unfence_order);
    let mut total = RollbackSummary::default();
    for group in originals.chunk_by(|a, b| a.unfence_order == b.unfence_order) {
        let futures = group.iter().map(async |original| {
            let mut has_changed = false;
            let step =
                async || restore_stream(original.old, original.name, epoch, &mut has_changed).await;
            let result = retry_for(ROLLBACK_TIMEOUT, step).await;
            let result = none_if_not_found(result, &STREAM_NOT_FOUND);
            (original, has_changed, result)
        });

        for (original, has_changed, result) in run_concurrently(REQUESTS_MAX, futures).await {
            let Original { report, name, .. } = original;
            total.restored += usize::from(has_changed);
            match result {
                Ok(Some(())) => {}
                Ok(None) if original.may_be_gone => {}
                Ok(None) => {
                    let text = "the old side no longer has it";
                    report.emit_for_stream("not_undone", name, text);
                    total.missing += 1;
                }
                Err(failure) => {
                    report.emit_for_stream("not_undone", name, failure.to_string());
                    total.failed += 1;
                }
            }
        }
    }
    total
}

async fn restore_stream(old: &Side, name: &str, epoch: u64, has_changed: &mut bool) -> Result<()> {
    let unfenced = async {
        let read_at = Instant::now();
        let original = old.stream_with(name, &Value::Null).await?;
        match configs::fence_of(&original) {
            None => return Ok(()),
            Some(fence) if fence.epoch > epoch => {
                return Err(Failure::blocker("a later cut-over owns it"));
            }
            Some(_) if read_at.elapsed() > fence_lease(old) => {
                return Err(Failure::transient("the old side responds too slowly"));
            }
            Some(_) => *has_changed = true,
        }

        let config = configs::unfenced_config(&original);
        old.execute(&format!("STREAM.UPDATE.{name}"), &config).await
    };
    let mut result = unfenced
        .await
        .map_err(|failure| failure.context("may stay fenced"));
    if let Err(failure) = &result
        && (failure.is_blocker || failure.is_api_error(&STREAM_NOT_FOUND))
    {
        return result;
    }

    // Resume as many consumers as possible, and report the first failure.
    let (consumers, unresponsive) = match old.responsive_consumers(name).await {
        Ok(lists) => lists,
        Err(failure) => {
            result?;
            return Err(failure.context("its consumers may stay paused"));
        }
    };
    let still_paused = |failure: Failure, consumer: &str| {
        failure.context(format!("its consumer {consumer} may stay paused"))
    };
    for consumer in consumers
        .iter()
        .filter(|consumer| is_paused_by_us(consumer))
    {
        *has_changed = true;
        let resumed = set_pause(old, name, consumer, &Value::Null).await;
        if result.is_ok() {
            result = resumed.map_err(|failure| still_paused(failure, &consumer.name));
        }
    }
    result?;

    if !unresponsive.is_empty() {
        let failure = Failure::transient("no answer");
        return Err(still_paused(failure, &unresponsive.join(", ")));
    }
    Ok(())
}

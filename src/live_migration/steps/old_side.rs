//! The only changes that a migration makes on the old side: pausing consumers, fencing streams, and
//! undoing both. A *fence* replaces a stream's subjects with an unused one, so that it accepts no
//! more publishes.

use crate::client::{ConsumerInfo, REQUESTS_MAX, Side, StreamInfo, is_at_least};
use crate::copy::{configs, is_feed};
use crate::failure::{Failure, Result, unless_absent};
use crate::report::Report;
use crate::tasks::{retry_for, run_concurrently};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::Instant;
use trunkline_api::errors::{CONSUMER_NOT_FOUND, STREAM_NOT_FOUND};

/// A pause deadline that no user would choose, so any run can distinguish a migration's pause from
/// a user's.
const PAUSED_UNTIL: &str = "2222-02-22T22:22:22Z";
/// Headers of a barrier publish. No stream has this sequence, so the message is always rejected.
const BARRIER: &[u8] = b"NATS/1.0\r\nNats-Expected-Last-Sequence: 4611686018427387904\r\n\r\n";
/// If a stream does not respond to the barrier, the time allowed for earlier messages to be stored.
const QUIET: Duration = Duration::from_millis(500);
/// How long a rollback waits for a stream or consumer. A nats-server election takes up to 10 s.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(15);

/// A run (one invocation of the command) removes a fence only within this time of reading it. Once
/// a later run has written its epoch (its cut-over's number) to the fence and waited twice this
/// time, no earlier run can remove it.
pub(super) fn lease(old: &Side) -> Duration {
    Duration::from_secs(1) + 2 * old.round_trip
}

pub(super) fn can_pause(old: &Side) -> bool {
    is_at_least(&old.server.version, [2, 11])
}

fn is_paused_by_us(consumer: &ConsumerInfo) -> bool {
    (consumer.config.known.pause_until).is_some_and(|it| it.time.to_string() == PAUSED_UNTIL)
}

/// Pauses the migrated consumers, unless the user already has. Returns their info from before this
/// call, with any migration pause stripped.
pub(super) async fn pause(old: &Side, stream: &str) -> Result<Vec<ConsumerInfo>> {
    let mut consumers = old.consumers(stream).await?;
    consumers.retain(ConsumerInfo::moves);
    let runs = |it: &&ConsumerInfo| can_pause(old) && !it.paused && !is_feed(&it.config.known);
    let until = json!({ "pause_until": PAUSED_UNTIL });
    for consumer in consumers.iter().filter(runs) {
        set_pause(old, stream, consumer, &until).await?;
    }
    for consumer in consumers.iter_mut().filter(|it| is_paused_by_us(it)) {
        consumer.config.known.pause_until = None;
    }
    Ok(consumers)
}

async fn set_pause(old: &Side, stream: &str, consumer: &ConsumerInfo, body: &Value) -> Result<()> {
    let request = format!("CONSUMER.PAUSE.{stream}.{}", consumer.name);
    unless_absent(old.order(&request, body).await, &CONSUMER_NOT_FOUND).map(drop)
}

/// Fences a stream, or records the last migrated sequence in its fence.
pub(super) async fn fence(
    old: &Side,
    original: &StreamInfo,
    epoch: u64,
    note: configs::FenceNote,
) -> Result<StreamInfo> {
    let request = format!("STREAM.UPDATE.{}", original.name());
    old.ask(&request, &configs::fenced(original, epoch, note))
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
    if !original.config.known.no_ack {
        let reply = old.connection().await?.request(&subject, BARRIER, b"");
        match reply.payload().await {
            Ok(refusal) => {
                let refusal: Value = serde_json::from_slice(&refusal).unwrap_or_default();
                let text = refusal["error"]["description"].as_str().unwrap_or_default();
                if let Some(last) = text.strip_prefix("wrong last sequence: ") {
                    return Ok(last.parse().unwrap_or(0));
                }
            }
            Err(failure) if failure.is_passing => return Err(failure.at("the old side")),
            // The user lacks permission to publish there.
            Err(_) => {}
        }
    }
    tokio::time::sleep(QUIET).await;
    Ok(0)
}

/// A stream on the old side that a rollback restores.
pub(super) struct Original<'a> {
    pub(super) old: &'a Side,
    pub(super) name: &'a str,
    /// See [`configs::turn_of`].
    pub(super) turn: usize,
    /// A client deleted the stream. A later stream of the same name may still have been fenced.
    pub(super) may_be_gone: bool,
    pub(super) report: &'a Report,
}

/// The result of a rollback.
#[derive(Default)]
pub(super) struct RollbackSummary {
    /// Number of streams that had a fence or a pause.
    pub(super) streams: usize,
    /// Number of streams that may still have a fence or a pause.
    pub(super) left: usize,
    /// Number of streams that no longer exist on the old side.
    pub(super) gone: usize,
}

/// Removes each stream's fence and pauses independently, and reports failures. Skips streams fenced
/// by a cut-over later than `epoch`.
pub(super) async fn put_back(mut originals: Vec<Original<'_>>, epoch: u64) -> RollbackSummary {
    originals.sort_by_key(|it| it.turn);
    let mut total = RollbackSummary::default();
    for group in originals.chunk_by(|one, next| one.turn == next.turn) {
        let each = group.iter().map(async |it| {
            let mut has_changed = false;
            let step = async || restore_stream(it.old, it.name, epoch, &mut has_changed).await;
            let result = retry_for(ROLLBACK_TIMEOUT, step).await;
            (it, has_changed, unless_absent(result, &STREAM_NOT_FOUND))
        });
        for (it, has_changed, result) in run_concurrently(REQUESTS_MAX, each).await {
            total.streams += usize::from(has_changed);
            match result {
                Ok(Some(())) => {}
                Ok(None) if it.may_be_gone => {}
                Ok(None) => {
                    let text = "the old side no longer has it";
                    it.report.emit_for_stream("not_undone", it.name, text);
                    total.gone += 1;
                }
                Err(failure) => {
                    it.report
                        .emit_for_stream("not_undone", it.name, failure.to_string());
                    total.left += 1;
                }
            }
        }
    }
    total
}

async fn restore_stream(old: &Side, name: &str, epoch: u64, has_changed: &mut bool) -> Result<()> {
    let unfenced = async {
        let asked_at = Instant::now();
        let original = old.stream_with(name, &Value::Null).await?;
        match configs::fence_of(&original) {
            None => return Ok(()),
            Some(it) if it.epoch > epoch => {
                return Err(Failure::obstacle("a later cut-over owns it"));
            }
            Some(_) if asked_at.elapsed() > lease(old) => {
                return Err(Failure::transient("the old side responds too slowly"));
            }
            Some(_) => *has_changed = true,
        }
        old.order(
            &format!("STREAM.UPDATE.{name}"),
            &configs::unfenced(&original),
        )
        .await
    };
    let mut result = unfenced.await.map_err(|it| it.at("may stay fenced"));
    if result
        .as_ref()
        .is_err_and(|it| it.is_obstacle || it.is(&STREAM_NOT_FOUND))
    {
        return result;
    }
    let listed = old.answering_consumers(name).await;
    let (consumers, silent) = match listed {
        Ok(both) => both,
        Err(failure) => {
            return result.and_then(|()| Err(failure.at("its consumers may stay paused")));
        }
    };
    let stays = |consumer: &str| format!("its consumer {consumer} may stay paused");
    for consumer in consumers.iter().filter(|it| is_paused_by_us(it)) {
        *has_changed = true;
        let resumed = set_pause(old, name, consumer, &Value::Null).await;
        result = result.and_then(|()| resumed.map_err(|it| it.at(stays(&consumer.name))));
    }
    if silent.is_empty() {
        result
    } else {
        result.and_then(|()| Err(Failure::transient("no answer").at(stays(&silent.join(", ")))))
    }
}

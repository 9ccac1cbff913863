//! The only changes that a migration makes on the old side: pauses and fences, and their undoing.

use crate::client::{ConsumerInfo, Side, StreamInfo, is_at_least};
use crate::copy::{configs, is_feed, moves};
use crate::failure::{Result, unless_absent};
use crate::tasks::{all, persist};
use serde_json::{Value, json};
use std::time::Duration;
use trunkline_api::errors::{CONSUMER_NOT_FOUND, STREAM_NOT_FOUND};

/// No user chooses this time, so any run can tell the pauses of a migration from a user's.
const PAUSED_UNTIL: &str = "2222-02-22T22:22:22Z";
/// No stream has this sequence, so the message is refused.
const BARRIER: &[u8] = b"NATS/1.0\r\nNats-Expected-Last-Sequence: 4611686018427387904\r\n\r\n";
/// If a stream does not answer the barrier, the messages before it have this time to be stored.
const QUIET: Duration = Duration::from_millis(500);

pub(super) fn can_pause(old: &Side) -> bool {
    is_at_least(&old.server.version, [2, 11])
}

fn is_paused_by_us(consumer: &ConsumerInfo) -> bool {
    (consumer.config.known.pause_until).is_some_and(|it| it.to_string() == PAUSED_UNTIL)
}

/// Pauses the consumers that move, unless their user has. Returns them as they were before, and
/// without the pauses of a migration.
pub(super) async fn pause(old: &Side, stream: &str) -> Result<Vec<ConsumerInfo>> {
    let mut consumers = old.consumers(stream).await?;
    consumers.retain(moves);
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

/// Fences a stream, or notes in its fence how far it has moved.
pub(super) async fn fence(
    old: &Side,
    original: &StreamInfo,
    last_seq: Option<u64>,
) -> Result<StreamInfo> {
    let request = format!("STREAM.UPDATE.{}", original.name());
    old.ask(&request, &configs::fenced(original, last_seq))
        .await
}

/// Waits until a fenced stream has dealt with the publishes that it took before. Returns a sequence
/// that it will reach with those.
///
/// The answer to an update does not show that. The refusal of a publish comes behind them, and
/// names the last sequence, also if that is not committed yet.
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
            // The user may not publish there.
            Err(_) => {}
        }
    }
    tokio::time::sleep(QUIET).await;
    Ok(0)
}

/// Removes the fences and the pauses of these streams. Returns how many had any.
pub(super) async fn put_back<'a>(
    old: &Side,
    streams: impl Iterator<Item = &'a String>,
) -> Result<usize> {
    let each = streams.map(async |name| {
        let put_back = persist(async || put_one_back(old, name).await).await;
        let put_back = unless_absent(put_back, &STREAM_NOT_FOUND).map_err(|it| it.at(name))?;
        Ok(usize::from(put_back == Some(true)))
    });
    Ok(all(each).await?.into_iter().sum())
}

async fn put_one_back(old: &Side, name: &str) -> Result<bool> {
    let original = old.stream_with(name, &Value::Null).await?;
    let is_fenced = configs::fence_of(&original).is_some();
    if is_fenced {
        old.order(
            &format!("STREAM.UPDATE.{name}"),
            &configs::unfenced(&original),
        )
        .await?;
    }
    let mut consumers = old.consumers(name).await?;
    consumers.retain(is_paused_by_us);
    for consumer in &consumers {
        set_pause(old, name, consumer, &Value::Null).await?;
    }
    Ok(is_fenced || !consumers.is_empty())
}

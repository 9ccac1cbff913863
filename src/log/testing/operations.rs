//! Random operations on a log and its model that need no file I/O.

use super::model::{Message, Model};
use crate::{Log, RemovalMode};
use std::rc::Rc;
use trunkline_base::rng::Rng;

/// Applies one random operation to both the log and the model. A higher `removal_weight` (up to 11)
/// makes removals more likely. `bytes` is the largest payload size.
pub(crate) fn apply_random_change(
    log: &mut Log,
    model: &mut Model,
    rng: &mut Rng,
    removal_weight: u32,
    mode: RemovalMode,
    bytes: u32,
) {
    match rng.below(12) {
        0 if model.last < 5000 => {
            model.last += u64::from(rng.below(5));
            log.skip_to(model.last + 1);
        }
        1 => {
            model.last += 1;
            assert_eq!(log.skip_one(), model.last);
        }
        2 if log.needs_single_removals() => {}
        2 if rng.below(8) == 0
            && log
                .leading_index()
                .is_some_and(|index| log.can_remove_many(index)) =>
        {
            drop_leading(log, model);
        }
        2 if rng.below(64) == 0 => {
            let mut dropped = log.drop_all();
            assert_eq!(dropped.messages, model.messages.drain(..).count() as u64);
            while !dropped.free_some() {}
        }
        roll if roll <= removal_weight && removal_weight > 0 && !model.messages.is_empty() => {
            let pick_oldest = rng.below(2) == 0;
            let index =
                rng.below(u32::try_from(model.messages.len()).expect("the count fits in a u32"));
            let message = model
                .messages
                .remove(if pick_oldest { 0 } else { index as usize });
            let removed = log.remove(message.sequence, mode);
            let removed = removed.expect("the log has the model's message");
            let mut name = Vec::new();
            log.subject_name(removed.subject, &mut name);
            assert_eq!(
                (removed.sequence, &name),
                (message.sequence, &message.subject)
            );
            let bytes = log.storage().message_bytes(&message.as_new_message());
            assert_eq!(removed.bytes, bytes);
            assert_eq!(log.remove(message.sequence, RemovalMode::Plain), None);
        }
        _ => {
            let length = match rng.below(50) {
                0 => bytes,
                1..5 => rng.below(bytes / 2),
                _ => rng.below(bytes / 100),
            };
            let time = model.last_time + u64::from(rng.below(3) == 0);
            let mut message = Message::random(rng, time, length);
            message.sequence = log.append(&message.as_new_message());
            model.last += 1;
            assert_eq!(message.sequence, model.last);
            model.last_time = time;
            model.messages.push(Rc::new(message));
        }
    }
}

/// Drops the log's oldest segment, and removes its messages from the model.
pub(crate) fn drop_leading(log: &mut Log, model: &mut Model) {
    let leading = log
        .leading_segment()
        .expect("the log has a closed segment with messages");
    let messages = &mut model.messages;
    let count = messages.partition_point(|message| message.sequence <= leading.last);
    let removed: Vec<_> = messages.drain(..count).collect();
    let size = |message: &Rc<Message>| log.storage().message_bytes(&message.as_new_message());
    assert_eq!(leading.first, removed[0].sequence);
    assert_eq!(leading.messages, count as u64);
    assert_eq!(leading.bytes, removed.iter().map(size).sum::<u64>());
    let mut reported = Vec::new();
    assert!(log.drop_leading_segment(|name, count| {
        reported.extend((0..count).map(|_| name.to_vec()));
    }));
    let mut subjects: Vec<_> = removed
        .iter()
        .map(|message| message.subject.clone())
        .collect();
    reported.sort();
    subjects.sort();
    assert_eq!(reported, subjects);
}

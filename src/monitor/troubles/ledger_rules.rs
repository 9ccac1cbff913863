//! The troubles that follow from the ledger of a stream or a consumer: work that is lost, and
//! shares that no healthy application has. Pure.

use super::rules::{Trouble, some};
use crate::go_json::uptime;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_configuration::config::duration::GoDuration;
use trunkline_jetstream::api::{ConsumerInfo, StreamInfo};
use trunkline_jetstream::config::extensions::{MEANT_LOSSES_KEY, is_on};
use trunkline_jetstream::json::Time;
use trunkline_jetstream::ledger::{Cause, ConsumerLedger, LOSS_RECENT_FOR, LostTo, LostWork};

/// Lost work is critical for so long, and then a warning for the rest of the day.
const CRITICAL_FOR: Duration = Duration::from_secs(3600);

/// A share is that of the last one to two steps of this length.
const STEP: Duration = Duration::from_secs(150);

/// A share says nothing about fewer messages.
const COUNT_MIN: u64 = 10;
const NEARLY_ALL_PERCENT: u64 = 95;

/// What a consumer has lost within the last day, with one trouble for each kind.
pub(crate) fn of_consumer(stream: &StreamInfo, info: &ConsumerInfo) -> Vec<Trouble> {
    let lost = info.ledger.iter().flat_map(|it| recent(stream, &it.lost));
    let (mut troubles, mut dropped) = (Vec::new(), Vec::new());
    for lost in lost {
        match lost.cause {
            Cause::MaxDeliver => {
                let (count, max) = (some(lost.recent, "message"), info.config.max_deliver);
                let text = format!(
                    "has given up {count}, {}: no ack came, and its max_deliver is {max}",
                    last(stream, lost)
                );
                troubles.push(Trouble {
                    failure: "given_up.max_deliver".to_owned(),
                    ..trouble("given_up", text, stream, lost)
                });
            }
            Cause::MaxAge => troubles.extend(removed("max_age", stream, &[*lost])),
            _ => dropped.push(*lost),
        }
    }
    troubles.extend(removed("dropped", stream, &dropped).map(|found| Trouble {
        failure: "dropped.removed_before_ack".to_owned(),
        ..found
    }));
    troubles
}

/// What a stream has skipped of its origins, and the jobs that none of its consumers has counted.
pub(crate) fn of_stream(stream: &StreamInfo, consumers: &[ConsumerInfo]) -> Vec<Trouble> {
    let lost = stream.ledger.iter().flat_map(|it| recent(stream, &it.lost));
    let (mut troubles, mut jobs) = (Vec::new(), Vec::new());
    for lost in lost {
        if lost.cause == Cause::Origin {
            let text = format!(
                "has skipped up to {}, {}: its origin had removed them before they were copied",
                some(lost.recent, "message"),
                last(stream, lost)
            );
            troubles.push(trouble("origin_skipped", text, stream, lost));
            continue;
        }

        let ledgers = consumers.iter().filter_map(|one| one.ledger.as_ref());
        let of_consumers = ledgers.flat_map(|ledger| recent(stream, &ledger.lost));
        let counted = of_consumers.filter(|other| other.cause == lost.cause);
        let recent = (lost.recent).saturating_sub(counted.map(|other| other.recent).sum());
        jobs.extend((recent > 0).then_some(LostTo { recent, ..*lost }));
    }
    troubles.extend(removed("dropped", stream, &jobs));
    troubles
}

/// The losses of the last day, unless the stream declares that they are meant.
fn recent<'a>(
    stream: &StreamInfo,
    lost: &'a LostWork,
) -> impl Iterator<Item = &'a LostTo> + use<'a> {
    let (are_meant, wall) = (
        is_on(&stream.config.metadata, MEANT_LOSSES_KEY),
        wall(stream),
    );
    let all = lost.all().iter();
    all.filter(move |lost| !are_meant && lost.age(wall) < LOSS_RECENT_FOR)
}

fn wall(stream: &StreamInfo) -> u64 {
    stream.time.nanos().try_into().unwrap_or(0)
}

fn last(stream: &StreamInfo, lost: &LostTo) -> String {
    format!("the last {} ago", uptime(lost.age(wall(stream))))
}

fn trouble(kind: &'static str, text: String, stream: &StreamInfo, lost: &LostTo) -> Trouble {
    let found = match lost.age(wall(stream)) < CRITICAL_FOR {
        true => Trouble::critical(kind, text),
        false => Trouble::warning(kind, text),
    };
    Trouble {
        lost: Some(lost.recent),
        ..found
    }
}

/// One trouble for the messages that these limits of the stream have removed.
fn removed(kind: &'static str, stream: &StreamInfo, all: &[LostTo]) -> Option<Trouble> {
    let sum = LostTo {
        recent: all.iter().map(|lost| lost.recent).sum(),
        ..*all.iter().max_by_key(|lost| lost.last_at)?
    };
    let limits: Vec<String> = all.iter().map(|lost| limit(stream, lost.cause)).collect();
    let text = format!(
        "has lost {} to {}, {}",
        some(sum.recent, "unfinished message"),
        limits.join(" and "),
        last(stream, &sum)
    );
    Some(trouble(kind, text, stream, &sum))
}

/// A limit with its present value, if it still has one.
fn limit(stream: &StreamInfo, cause: Cause) -> String {
    let config = &stream.config;
    let count = |value: i64| (value > 0).then(|| value.to_string());
    let (name, value) = match cause {
        Cause::MaxMsgs => ("max_msgs", count(config.max_msgs)),
        Cause::MaxBytes => ("max_bytes", count(config.max_bytes)),
        Cause::MaxMsgsPerSubject => ("max_msgs_per_subject", count(config.max_msgs_per_subject)),
        Cause::MaxAge => {
            let age = Some(config.max_age.duration()).filter(|age| !age.is_zero());
            ("max_age", age.map(|age| GoDuration(age).to_string()))
        }
        _ => return "their TTL".to_owned(),
    };
    match value {
        Some(value) => format!("the stream's {name}, which is {value}"),
        None => format!("the stream's earlier {name}"),
    }
}

/// Some counts of a ledger, with what they were a few minutes ago.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Window {
    /// When the ledger has begun.
    since: Time,
    counts: [u64; 3],
    /// At the start of the last step, and of this one.
    earlier: [[u64; 3]; 2],
    step_began: Option<Now>,
}

impl Window {
    pub(super) fn of_stream(info: &StreamInfo) -> Window {
        let Some(ledger) = &info.ledger else {
            return Window::default();
        };
        let are_meant = is_on(&info.config.metadata, MEANT_LOSSES_KEY);
        let published = ledger.accepted + ledger.duplicates;
        let counts = match are_meant {
            true => [published, 0, 0],
            false => [
                published,
                ledger.removed.of(Cause::Unwanted),
                ledger.duplicates,
            ],
        };
        Window::new(ledger.since, counts)
    }

    pub(super) fn of_consumer(info: &ConsumerInfo) -> Window {
        let window =
            |it: &ConsumerLedger| Window::new(it.since, [it.deliveries, it.redeliveries, 0]);
        info.ledger.as_deref().map(window).unwrap_or_default()
    }

    fn new(since: Time, counts: [u64; 3]) -> Window {
        Window {
            since,
            counts,
            ..Window::default()
        }
    }

    /// Takes over the earlier counts from the census before.
    pub(super) fn follow(&mut self, before: Option<&Window>, now: Now) {
        if let Some(before) = before.filter(|before| before.since == self.since) {
            (self.earlier, self.step_began) = (before.earlier, before.step_began);
        }
        if now.since(*self.step_began.get_or_insert(now)) >= STEP {
            (self.earlier, self.step_began) = ([self.earlier[1], self.counts], Some(now));
        }
    }

    fn growth(&self) -> [u64; 3] {
        std::array::from_fn(|place| self.counts[place].saturating_sub(self.earlier[0][place]))
    }

    /// A stream acknowledges nearly all its publishes without keeping them.
    pub(super) fn nothing_kept(&self) -> Option<Trouble> {
        let [published, unwanted, duplicates] = self.growth();
        let unkept = unwanted + duplicates;
        if unkept < COUNT_MIN || unkept * 100 < published * NEARLY_ALL_PERCENT {
            return None;
        }

        let why = match unwanted >= duplicates {
            true => "its retention is interest, and no consumer wants them",
            false => "they repeat the Nats-Msg-Id of an earlier message",
        };
        let text = format!("has not kept {unkept} of its last {published} messages: {why}");
        Some(Trouble::warning("nothing_kept", text))
    }

    /// Most deliveries of a consumer are not the first of their messages.
    pub(super) fn mostly_redelivered(&self) -> Option<Trouble> {
        let [deliveries, again, _] = self.growth();
        (again >= COUNT_MIN && again * 2 > deliveries).then(|| {
            let text = format!(
                "has repeated {again} of its last {deliveries} deliveries: its clients nak the \
                 messages, or need longer than its ack_wait"
            );
            Trouble::warning("redelivering", text)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Now {
        Now::from_duration(Duration::from_secs(seconds))
    }

    #[test]
    fn a_share_is_that_of_the_last_minutes() {
        let mut window = Window::default();
        let mut count = |second, published, unwanted| {
            let before = window;
            window = Window::new(Time::default(), [published, unwanted, 0]);
            window.follow(Some(&before), at(second));
            window.nothing_kept().map(|trouble| trouble.text)
        };
        assert_eq!(count(0, 1_000_000, 0), None);
        assert_eq!(count(150, 1_000_000, 0), None);

        let text = count(300, 1_000_020, 20).expect("the earlier messages hide nothing");
        assert!(text.starts_with("has not kept 20 of its last 20"), "{text}");

        assert!(count(450, 1_000_020, 20).is_none());
    }
}

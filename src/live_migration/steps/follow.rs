//! Copies the streams, and keeps up with the old side.
//!
//! It works in rounds. Each reads the state of all streams with one list, and gives a turn to those
//! that have changed. So an idle stream costs the old side neither a consumer nor a request.

use super::migration::{Interruption, Migration};
use super::survey::{Standing, Survey, is_of_mqtt, standing_of};
use super::takeover::{Listener, take_over};
use crate::client::StreamInfo;
use crate::copy::StreamCopy;
use crate::failure::{Failure, Result};
use crate::report::{Progress, counted};
use crate::tasks::{all, first, side_by_side, wall_nanos};
use serde_json::json;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The streams that a run has.
pub(super) struct Follower<'a> {
    pub(super) own: &'a Migration,
    pub(super) copies: BTreeMap<String, StreamCopy>,
    /// The originals whose copies an earlier run has opened.
    pub(super) moved: Vec<StreamInfo>,
    pub(super) listener: Listener,
    /// These cannot move, or are not this run's any more.
    ignored: BTreeSet<String>,
    pruned_at: Instant,
}

/// Streams that have their turn at the same time.
const WIDTH: usize = 16;
const ROUND_PAUSE: Duration = Duration::from_millis(500);
const PRUNE_EVERY: Duration = Duration::from_secs(10);
const PROGRESS_EVERY: Duration = Duration::from_millis(500);

pub(super) async fn run(own: &Migration, interruption: &Interruption) -> Result<bool> {
    let follow = async {
        let Some(mut follower) = Follower::begin(own).await? else {
            return Ok(false);
        };
        if follower.copies.is_empty() && !follower.moved.is_empty() {
            own.report
                .tell("done", "The streams have moved already", json!({}));
            return Ok(true);
        }
        let mut has_caught_up = false;
        while !follower.is_relieved() {
            match follower.round_with_progress().await {
                Ok(false) => continue,
                Ok(true) if has_caught_up => {}
                Ok(true) => {
                    has_caught_up = true;
                    let text = "The copies have caught up, and follow. Run the command with \
                                --cut-over when you are ready";
                    own.report.tell("following", text, json!({}));
                }
                // The follower keeps running, so that it sees the acks while the new side is full.
                Err(failure) if failure.is_lack_of_room() => {
                    own.report.warn(failure.at("waiting for room"));
                }
                Err(failure) => return Err(failure),
            }
            sleep(ROUND_PAUSE).await;
        }
        own.report
            .tell("done", "Another run has taken over", json!({}));
        Ok(true)
    };
    interruption.unless(follow).await.unwrap_or_else(|| {
        own.report.tell(
            "done",
            "Stopped. The same command goes on from here",
            json!({}),
        );
        Ok(true)
    })
}

impl<'a> Follower<'a> {
    /// `None` if a stream stands in the way.
    pub(super) async fn begin(own: &'a Migration) -> Result<Option<Follower<'a>>> {
        let survey = Survey::take(own).await?;
        if !survey.tell(own) {
            return Ok(None);
        }
        let mut follower = Follower {
            own,
            copies: BTreeMap::new(),
            ignored: survey.moved.iter().map(|it| it.name().to_owned()).collect(),
            moved: survey.moved,
            listener: Listener::default(),
            pruned_at: Instant::now(),
        };
        for stream in survey.movable {
            follower.adopt(stream.original);
        }
        // From now on both runs hear the acks, so none falls between them.
        own.hear_acks().await;
        take_over(own, follower.copies.keys().map(String::as_str)).await?;
        let (streams, count) = (
            follower.copies.len(),
            counted(follower.copies.len(), "stream"),
        );
        own.report.tell(
            "copying",
            format!("Copying {count}"),
            json!({ "streams": streams }),
        );
        Ok(Some(follower))
    }

    /// Whether later runs have taken all its streams.
    pub(super) fn is_relieved(&self) -> bool {
        let taken = self.listener.taken.borrow();
        !taken.is_empty() && self.copies.keys().all(|name| taken.contains(name))
    }

    /// Does a round, and waits out its passing failures. Returns whether all copies have caught up.
    pub(super) async fn round_with_progress(&mut self) -> Result<bool> {
        let own = self.own;
        let refreshed = self.refresh().await;
        let (start, began) = (own.sides.copied.get(), Instant::now());
        let before = self.progress();
        let show = |known: Progress, since: (u64, u64)| {
            let (now, millis) = (own.sides.copied.get(), began.elapsed().as_millis().max(500));
            let rate = |amount: u64| u64::try_from(u128::from(amount) * 1000 / millis).unwrap_or(0);
            own.report.show_progress(&Progress {
                copied: known.copied + (now.0 - since.0),
                lag: known.lag.saturating_sub(now.0 - since.0),
                messages_a_second: rate(now.0 - start.0),
                bytes_a_second: rate(now.1 - start.1),
                ..known
            });
        };
        let ticks = async {
            loop {
                sleep(PROGRESS_EVERY).await;
                show(before, start);
            }
        };
        let is_level = match refreshed {
            Ok(()) => first(self.round(), ticks).await,
            Err(failure) => Err(failure),
        };
        show(self.progress(), own.sides.copied.get());
        match is_level {
            Err(failure) if failure.is_passing => {
                own.report.warn(failure);
                sleep(ROUND_PAUSE).await;
                Ok(false)
            }
            is_level => is_level,
        }
    }

    /// Gives each copy a turn.
    async fn round(&mut self) -> Result<bool> {
        let (own, taken, failure) = (self.own, &self.listener.taken, &Cell::new(None));
        let turns = self.copies.iter_mut().map(async |(name, copy)| {
            if taken.borrow().contains(name) {
                return true;
            }
            match copy.follow(&own.sides).await {
                Ok(is_level) => return is_level,
                Err(_) if taken.borrow().contains(name) => {}
                Err(it) if it.is_passing && copy.is_void.is_some() => own.report.warn(it.at(name)),
                // The next round notices a stream that was deleted or created anew.
                Err(it) if !it.is_passing && has_changed(own, copy).await => {}
                Err(it) => {
                    let other = failure.take().filter(|it: &Failure| !it.is_passing);
                    failure.set(other.or_else(|| Some(it.at(name))));
                }
            }
            false
        });
        let are_level = side_by_side(WIDTH, turns).await;
        let is_level = !are_level.contains(&false);
        failure.take().map_or(Ok(is_level), Err)
    }

    /// Learns which streams the old side has now, and how far they are.
    pub(super) async fn refresh(&mut self) -> Result<()> {
        let own = self.own;
        for name in self.listener.taken.borrow().iter() {
            self.copies.remove(name);
            self.ignored.insert(name.clone());
        }
        self.listener.listen(own, self.copies.keys()).await?;
        own.hear_acks().await;
        let mut unseen: BTreeSet<String> = self.copies.keys().cloned().collect();
        let listed = match own.choices.streams.is_empty() {
            true => own.sides.old.streams().await?,
            false => Vec::new(),
        };
        let mut new = own.choices.streams.clone();
        for original in listed {
            unseen.remove(original.name());
            match self.copies.get_mut(original.name()) {
                Some(copy) => copy.observe(original),
                None => drop(new.insert(original.name().to_owned())),
            }
        }
        let asked = unseen.iter().map(|name| own.sides.old.stream(name));
        for (original, name) in all(asked).await?.into_iter().zip(&unseen) {
            match original.zip(self.copies.get_mut(name)) {
                Some((original, copy)) => copy.observe(original),
                None => {
                    own.sides.delete_copy(name).await?;
                    self.copies.remove(name);
                    let text = "the old side has lost or deleted it, so its copy is deleted";
                    own.report.tell_of("note", name, text);
                }
            }
        }
        for name in new {
            self.consider(&name).await?;
        }
        if self.pruned_at.elapsed() > PRUNE_EVERY {
            self.pruned_at = Instant::now();
            self.prune_acks().await;
        }
        Ok(())
    }

    /// Takes in a stream that the old side has got meanwhile.
    async fn consider(&mut self, name: &str) -> Result<()> {
        let is_known = self.copies.contains_key(name) || self.ignored.contains(name);
        if is_known || !self.own.choices.selects(name) || is_of_mqtt(name) {
            return Ok(());
        }
        match standing_of(self.own, name).await? {
            Standing::Movable(stream) => self.adopt(stream.original),
            Standing::Absent | Standing::Orphan => {}
            Standing::Moved(_) => drop(self.ignored.insert(name.to_owned())),
            Standing::Blocked(why) => {
                self.own
                    .report
                    .tell_of("blocked", name, format!("cannot move: {why}"));
                self.ignored.insert(name.to_owned());
            }
        }
        Ok(())
    }

    fn adopt(&mut self, original: StreamInfo) {
        self.own.acks.borrow_mut().track(original.name());
        (self.copies).insert(original.name().to_owned(), StreamCopy::new(original));
    }

    async fn prune_acks(&self) {
        let own = self.own;
        let has_acks = |name: &&String| own.acks.borrow().of(name).is_some_and(|it| !it.is_empty());
        let each = self.copies.keys().filter(has_acks).map(async |name| {
            if let Ok(consumers) = own.sides.old.consumers(name).await {
                own.acks.borrow_mut().prune(name, &consumers, wall_nanos());
            }
        });
        side_by_side(WIDTH, each).await;
    }

    fn progress(&self) -> Progress {
        Progress {
            streams: self.copies.len(),
            copied: self.copies.values().map(|it| it.state.messages).sum(),
            lag: self.copies.values().map(StreamCopy::lag).sum(),
            ..Progress::default()
        }
    }
}

async fn has_changed(own: &Migration, copy: &StreamCopy) -> bool {
    let original = own.sides.old.stream(copy.name()).await;
    original.is_ok_and(|it| it.is_none_or(|it| it.created != copy.original.created))
}

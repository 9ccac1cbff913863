//! What a host does for the mirrors and sources among its streams: their subscriptions, and their
//! requests to other streams. *Hot path* of such streams.

use super::Home;
use super::host::Host;
use super::interests::{Place, Role, api_patterns};
use crate::stream::{Ask, FeedId, Publication, Want};

impl Host {
    /// Gives a stream what the subscription of one of its feeds has got.
    pub(super) fn take_from_origin(&mut self, key: u32, id: FeedId, message: &Publication<'_>) {
        let Some(held) = self.streams[key].held_mut() else {
            return;
        };
        let mut room = self.usage.room(held, Some(message));
        if let Some(cluster) = &self.cluster {
            room.account = cluster.room(&self.limits, held.stream.config());
        }
        (held.stream).take_from_origin(id, message, &room, self.responder.time);
        self.touch(key);
    }

    /// Ends the subscriptions of a stream's feeds. `is_for_good`: a user has deleted the stream.
    pub(super) fn stop_feeds(&mut self, key: u32, is_for_good: bool) {
        if let Some(held) = self.streams[key].held_mut() {
            held.stream.stop_feeds(is_for_good);
            self.serve_feeds(key);
        }
    }

    /// Does what the feeds of a stream want.
    pub(super) fn serve_feeds(&mut self, key: u32) {
        while let Some(want) = self.streams[key]
            .held_mut()
            .and_then(|it| it.stream.next_want())
        {
            match want {
                Want::Listen(id, subject) => self
                    .interests
                    .set((key, Role::Feed(id)), subject.as_slice()),
                Want::Ask(ask) => self.asks.push_back(ask),
                Want::AnswerFor(origin) => {
                    let patterns = origin.map(|name| {
                        let get = format!("DIRECT.GET.{name}");
                        api_patterns(&self.responder.server.domain, &[&get, &format!("{get}.>")])
                    });
                    let purpose = (key, Role::GetsOfOrigin);
                    self.interests
                        .set_in(Place::Shared, purpose, &patterns.unwrap_or_default());
                }
                Want::Warn(what) => {
                    let (name, account) = (&self.streams[key].name, &self.responder.account);
                    let line = format!("JetStream stream {name:?} of account {account:?} {what}");
                    self.refusals.warnings.push(line);
                }
            }
        }
    }
}

impl Home {
    /// The next request of a mirror or a source. It is the server that asks, so it may reach
    /// JetStream.
    #[inline]
    pub fn next_ask(&mut self) -> Option<Ask> {
        self.host.asks.pop_front()
    }
}

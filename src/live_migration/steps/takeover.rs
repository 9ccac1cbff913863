//! A later run takes streams over from an earlier one, with the acks which that has seen, and
//! what it has compared.
//!
//! The earlier run only lets go. It does nothing for the later one, so no message can make it fence
//! a stream or run a command. The subjects are those of a restore, so they need its permission.

use super::migration::Migration;
use crate::client::{Connection, Delivery, Subscription};
use crate::copy::Verified;
use crate::failure::{Failure, Result};
use crate::tasks::all;
use serde_json::{Value, json};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

/// The answer of a run that cannot let go.
const CUTTING_OVER: &[u8] = b"cutting over";
/// The request of a run that takes nothing over.
const ONLY_ASKING: &[u8] = b"only asking";
/// An answer has the acks by the names of consumers, which have no dot, and this.
const VERIFIED_KEY: &str = ".verified";

/// Answers the requests of later runs.
#[derive(Default)]
pub(super) struct Listener {
    subscriptions: BTreeMap<String, Subscription>,
    /// The streams that it has let go.
    pub(super) taken: Rc<RefCell<BTreeSet<String>>>,
    pub(super) is_cutting_over: Rc<Cell<bool>>,
}

fn subject_of(stream: &str) -> String {
    format!("$JS.SNAPSHOT.RESTORE.{stream}.takeover")
}

/// Tells earlier runs to let these streams go.
pub(super) async fn take_over<'a>(
    own: &Migration,
    streams: impl Iterator<Item = &'a str>,
) -> Result<()> {
    request(own, streams, b"").await
}

/// Learns what earlier runs know of these streams, and lets them go on.
pub(super) async fn ask_followers<'a>(
    own: &Migration,
    streams: impl Iterator<Item = &'a str>,
) -> Result<()> {
    request(own, streams, ONLY_ASKING).await
}

async fn request<'a>(
    own: &Migration,
    streams: impl Iterator<Item = &'a str>,
    body: &[u8],
) -> Result<()> {
    let connection = &own.sides.new.connection().await?;
    let take = async |stream: &str| {
        let reply = connection.request(&subject_of(stream), b"", body);
        match reply.payload_within(Duration::from_secs(3)).await {
            Ok(answer) if answer == CUTTING_OVER => {
                return Err(
                    Failure::lasting("another run is in the midst of its cut-over").at(stream),
                );
            }
            Ok(answer) => {
                let mut answer: Value = serde_json::from_slice(&answer).unwrap_or_default();
                let verified = answer
                    .as_object_mut()
                    .and_then(|it| it.remove(VERIFIED_KEY));
                if let Some(Ok(verified)) = verified.map(serde_json::from_value::<Verified>) {
                    own.verified
                        .borrow_mut()
                        .insert(stream.to_owned(), verified);
                }
                if let Ok(acks) = serde_json::from_value(answer) {
                    own.acks.borrow_mut().merge(stream, acks);
                }
            }
            // There is no such run. One that only hangs finds its sessions ended.
            Err(failure) if failure.is_passing => {}
            Err(failure) => return Err(failure.at("the new side")),
        }
        Ok(())
    };
    all(streams.map(take)).await.map(drop)
}

impl Listener {
    /// Listens for these streams, also after a new connection.
    pub(super) async fn listen<'a>(
        &mut self,
        own: &Migration,
        streams: impl Iterator<Item = &'a String>,
    ) -> Result<()> {
        let connection = own.sides.new.connection().await?;
        let mut before = std::mem::take(&mut self.subscriptions);
        for stream in streams {
            let known = before
                .remove(stream)
                .filter(|it| it.connection.check().is_ok());
            let subscription = known.unwrap_or_else(|| self.subscribe(own, &connection, stream));
            self.subscriptions.insert(stream.clone(), subscription);
        }
        Ok(())
    }

    fn subscribe(
        &self,
        own: &Migration,
        connection: &Rc<Connection>,
        stream: &str,
    ) -> Subscription {
        let (acks, taken, name) = (
            Rc::clone(&own.acks),
            Rc::clone(&self.taken),
            stream.to_owned(),
        );
        let is_cutting_over = Rc::clone(&self.is_cutting_over);
        let verified = Rc::clone(&own.verified);
        let answer = move |connection: &Connection, request: &Delivery<'_>| {
            let reply = String::from_utf8_lossy(request.reply);
            if reply.is_empty() {
            } else if is_cutting_over.get() {
                connection.publish(&reply, "", b"", CUTTING_OVER);
            } else {
                let half = connection.info.max_payload / 2;
                let seen = acks.borrow().of(&name).map(|it| it.within(half));
                let mut answer = json!(seen.unwrap_or_default());
                let verified = json!(verified.borrow().get(&name));
                if verified.to_string().len() + VERIFIED_KEY.len() + 4 < half {
                    answer[VERIFIED_KEY] = verified;
                }
                connection.publish(&reply, "", b"", answer.to_string().as_bytes());
                if request.payload != ONLY_ASKING {
                    taken.borrow_mut().insert(name.clone());
                }
            }
        };
        connection.subscribe(&subject_of(stream), None, answer)
    }
}

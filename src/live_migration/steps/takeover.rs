//! A later run takes streams over from an earlier one, with the acks which that has seen.
//!
//! The earlier run only lets go. It does nothing for the later one, so no message can make it fence
//! a stream or run a command. The subjects are those of a restore, so they need its permission.

use super::migration::Migration;
use crate::client::{Connection, Delivery, Subscription};
use crate::failure::{Failure, Result};
use crate::tasks::all;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

/// The answer of a run that cannot let go.
const CUTTING_OVER: &[u8] = b"cutting over";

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
    let connection = &own.sides.new.connection().await?;
    let take = async |stream: &str| {
        let reply = connection.request(&subject_of(stream), b"", b"");
        match reply.payload_within(Duration::from_secs(3)).await {
            Ok(answer) if answer == CUTTING_OVER => {
                return Err(
                    Failure::lasting("another run is in the midst of its cut-over").at(stream),
                );
            }
            Ok(answer) => (serde_json::from_slice(&answer).into_iter())
                .for_each(|acks| own.acks.borrow_mut().merge(stream, acks)),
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
        let answer = move |connection: &Connection, request: &Delivery<'_>| {
            let reply = String::from_utf8_lossy(request.reply);
            if reply.is_empty() {
            } else if is_cutting_over.get() {
                connection.publish(&reply, "", b"", CUTTING_OVER);
            } else {
                let seen = acks
                    .borrow()
                    .of(&name)
                    .map(|it| it.to_json(connection.info.max_payload));
                connection.publish(&reply, "", b"", &seen.unwrap_or_default());
                taken.borrow_mut().insert(name.clone());
            }
        };
        connection.subscribe(&subject_of(stream), None, answer)
    }
}

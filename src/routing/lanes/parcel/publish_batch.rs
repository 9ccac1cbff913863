//! A train on its way to another shard: its bytes and places, each copied in one piece. *Hot path*
//! of streams.

use super::{Carried, Sender};
use crate::interest::Scope;
use trunkline_protocols::protocol::message::Run;
use trunkline_protocols::protocol::publish_batch::Train;

/// Messages for plain subscriptions, straight from their publisher's shard.
#[derive(Clone, Copy, Debug)]
pub struct CarriedTrain<'a> {
    pub train: Train<'a>,
    pub scope: Scope,
    pub publisher: Sender,
    pub echo: bool,
}

impl<'a> CarriedTrain<'a> {
    /// The messages after the first `count`.
    pub fn behind(self, count: usize) -> CarriedTrain<'a> {
        let train = self.train.behind(count);
        CarriedTrain { train, ..self }
    }

    /// The messages one by one.
    #[inline]
    pub fn singly(self) -> impl Iterator<Item = Carried<'a>> {
        self.train.messages().map(move |message| Carried {
            run: Run::of_one(message),
            scope: self.scope,
            shared: None,
            publisher: self.publisher,
            plain: true,
            echo: self.echo,
            hops: 0,
            picks: b"",
        })
    }
}

//! Gathers linked orders into chains, each of which is done as one piece of work.

use trunkline_log::FileOp;

/// Linked orders of which the last one is still to come.
#[derive(Clone, Debug, Default)]
pub(super) struct Linked(Vec<FileOp>);

impl Linked {
    /// Takes the next order. Returns its chain, if it is the last one of that.
    pub(super) fn add(&mut self, order: FileOp) -> Option<Vec<FileOp>> {
        let is_last = !order.is_linked;
        self.0.push(order);
        is_last.then(|| std::mem::take(&mut self.0))
    }
}

/// The chains in the orders that a log has given at once.
pub(super) fn chains(orders: Vec<FileOp>) -> impl Iterator<Item = Vec<FileOp>> {
    let mut linked = Linked::default();
    orders
        .into_iter()
        .filter_map(move |order| linked.add(order))
}

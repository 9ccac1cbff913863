//! The first segment of a stream gets its name when its first commit batch is durable, as in
//! `disk::kind`. So the end of a server leaves no torn one, which would look like damage.

use trunkline::log::testing::Disk;
use trunkline::log::{FileNumber, FileOp, FileOpKind, FileResult, Ticket};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum FirstSegment {
    /// The segment has its name, or is not begun.
    #[default]
    Settled,
    /// The segment waits for its first sync, which has this ticket once it is ordered.
    Unnamed(Option<Ticket>),
}

impl FirstSegment {
    pub(super) fn note(&mut self, order: &FileOp) {
        if !order.is_append || order.file != FileNumber::FIRST {
            return;
        }
        match (&order.kind, *self) {
            (FileOpKind::Create, _) => *self = FirstSegment::Unnamed(None),
            (FileOpKind::Sync, FirstSegment::Unnamed(None)) => {
                *self = FirstSegment::Unnamed(Some(order.ticket));
            }
            _ => {}
        }
    }

    pub(super) fn complete(&mut self, ticket: Ticket, result: &FileResult) {
        if *self == FirstSegment::Unnamed(Some(ticket)) && result.is_ok() {
            *self = FirstSegment::Settled;
        }
    }

    /// The server has ended, and the next start removes a file without a name.
    pub(super) fn end(&mut self, disk: &mut Disk) {
        if std::mem::take(self) != FirstSegment::Settled {
            disk.put(FileNumber::FIRST, None);
        }
    }
}

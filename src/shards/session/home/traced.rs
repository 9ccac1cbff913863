//! Traced messages that the home reads from its outbox. *Off the hot path.*

use super::{AccountHome, Clients};
use crate::session::role::Context;
use trunkline_configuration::subject::Subject;
use trunkline_jetstream::consumer::Moment;
use trunkline_jetstream::home::InterestId;
use trunkline_jetstream::stream::Publication;
use trunkline_protocols::protocol::dialect::client::Delivered;
use trunkline_routing::tracing::StreamTicket;

impl AccountHome {
    /// Gives a message with a [`StreamTicket`] to the streams, and reports to its trace.
    #[cold]
    pub(super) fn read_traced(
        &mut self,
        message: &Delivered<'_>,
        time: Moment,
        context: &mut Context<'_>,
    ) {
        let Some((id, ticket)) = StreamTicket::read(message.sid) else {
            unreachable!("only a trace writes behind the id of a subscription of a home");
        };
        let mut clients = Clients {
            router: context.router,
            account: self.account,
        };
        let step = Subject::new(message.subject).and_then(|subject| {
            let publication = Publication {
                subject,
                reply: message.reply,
                headers: message.headers,
                payload: message.payload,
            };
            let (id, is_only) = (InterestId(id), ticket.is_only());
            self.home
                .take_traced(id, &publication, is_only, time, &mut clients)
        });
        context.router.charge(self.home.take_steps());
        context.traces.report_stream(ticket, step, context.router);
    }
}

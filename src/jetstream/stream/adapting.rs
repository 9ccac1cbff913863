//! The stream of the clients of NATS Streaming runs their adapter while it serves. *Hot path* of
//! these clients.

use super::Rest;
use super::{Publication, Role, Stream, Want};
use crate::consumer::{Interest, Moment};
use crate::streaming::mapping::CLIENTS_STREAM;
use crate::streaming::{Adapter, Io, Line};
use std::collections::VecDeque;

#[derive(Debug, Default)]
pub(super) struct Adapting {
    adapter: Option<Adapter>,
    /// What an adapter has left when it ended.
    wants: VecDeque<Want>,
}

impl Adapting {
    pub(super) fn of_stream(name: &str) -> Option<Box<Adapting>> {
        (name == CLIENTS_STREAM).then(Box::default)
    }

    #[inline]
    pub(super) fn next_want(&mut self) -> Option<Want> {
        (self.wants.pop_front()).or_else(|| self.adapter.as_mut()?.next_want())
    }
}

impl Stream {
    /// Whether it may run an adapter.
    pub fn is_for_adapter(&self) -> bool {
        self.adapting.is_some()
    }

    #[inline]
    pub fn adapter(&self) -> Option<&Adapter> {
        self.adapting.as_ref()?.adapter.as_ref()
    }

    #[inline]
    fn with_adapter<T>(
        &mut self,
        time: Moment,
        clients: &mut dyn Interest,
        act: impl FnOnce(&mut Adapter, &mut Io<'_>) -> T,
    ) -> Option<T> {
        self.time = time;
        let may_grow = self.allowance > 0 && !self.is_disk_full();
        let adapter = self.adapting.as_mut()?.adapter.as_mut()?;
        let (log, before) = (&mut self.log, adapter.bytes());
        let result = act(
            adapter,
            &mut Io {
                log,
                clients,
                time,
                may_grow,
            },
        );
        self.allowance = (self.allowance).saturating_sub(adapter.bytes().saturating_sub(before));
        Some(result)
    }

    /// Does one slice of the adapter's work. Only for a stream that serves.
    pub fn run_adapter(&mut self, account: &str, time: Moment, clients: &mut dyn Interest) -> Rest {
        let can_run = self.is_ready() && self.role == Role::Leading && !self.is_restoring;
        let Some(own) = self.adapting.as_mut().filter(|_| can_run) else {
            return Rest::Idle;
        };
        let options = self.server.streaming.as_ref();
        match (&mut own.adapter, options.filter(|it| it.account == account)) {
            (Some(adapter), Some(options)) => {
                adapter.set_options(options);
                adapter.set_max_pending(self.server.max_pending);
            }
            (None, Some(_)) => {
                own.adapter = Adapter::new(&self.server, self.created.nanos(), self.random.child());
            }
            (_, None) => self.stop_adapter(),
        }
        (self.with_adapter(time, clients, Adapter::run)).unwrap_or(Rest::Idle)
    }

    /// Takes what a subscription of the adapter has got. The stream must run then.
    pub fn take_for_adapter(
        &mut self,
        line: Line,
        message: &Publication<'_>,
        time: Moment,
        clients: &mut dyn Interest,
    ) {
        self.with_adapter(time, clients, |adapter, io| adapter.take(line, message, io));
    }

    /// The stream is deleted, or ceases to lead, or the server stops.
    pub fn stop_adapter(&mut self) {
        if let Some(own) = &mut self.adapting {
            own.wants
                .extend(own.adapter.take().into_iter().flat_map(Adapter::end));
        }
    }
}

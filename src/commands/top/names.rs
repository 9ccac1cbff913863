//! Reverse DNS lookups on worker threads, because a name server may take seconds to respond.
//!
//! - Each address is looked up once, whatever the outcome, up to [`NAMES_MAX`] addresses. Further
//!   addresses are shown without a name.
//! - An address's owner controls its name, so names are sanitized for the terminal.

use super::state::State;
use crate::output::sanitize;
use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::Duration;

/// Number of lookup threads. A lookup that hangs delays only the addresses assigned to its thread.
const WORKERS: usize = 8;
const NAMES_MAX: usize = 100_000;
/// How long `resolve_all` waits for each further name.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

type LookupFn = fn(&IpAddr) -> Option<String>;
type LookupResult = (IpAddr, Option<String>);

/// The resolver pool. Its threads are started on demand.
#[derive(Debug)]
pub(super) struct HostNameResolver {
    lookup: LookupFn,
    workers: Vec<Sender<IpAddr>>,
    results: Receiver<LookupResult>,
    /// Cloned for each new worker.
    result_sender: Sender<LookupResult>,
    /// Every address that has been sent to a worker.
    requested: HashSet<IpAddr>,
    /// The number of lookups in flight.
    pending: usize,
}

impl HostNameResolver {
    pub(super) fn new() -> HostNameResolver {
        HostNameResolver::with_resolver(|address| dns_lookup::lookup_addr(address).ok())
    }

    fn with_resolver(lookup: LookupFn) -> HostNameResolver {
        let (result_sender, results) = channel();
        HostNameResolver {
            lookup,
            workers: Vec::new(),
            results,
            result_sender,
            requested: HashSet::new(),
            pending: 0,
        }
    }

    /// Moves newly resolved names into `state`. Returns whether there were any.
    pub(super) fn update(&mut self, state: &mut State) -> bool {
        let mut names = Vec::new();
        while let Ok(result) = self.results.try_recv() {
            names.extend(self.finish_lookup(result));
        }
        let has_new = !names.is_empty();
        if has_new {
            state.add_host_names(names);
        }
        has_new
    }

    /// Looks up all addresses, and waits for the names.
    pub(super) fn resolve_all(&mut self, state: &mut State) {
        self.start_lookups(state);
        let mut names = Vec::new();
        while self.pending > 0 {
            let Ok(result) = self.results.recv_timeout(LOOKUP_TIMEOUT) else {
                break;
            };
            names.extend(self.finish_lookup(result));
        }
        state.add_host_names(names);
    }

    /// Starts lookups for addresses that have not been seen before.
    pub(super) fn start_lookups(&mut self, state: &State) {
        for row in state.rows() {
            let Ok(address) = row.connection.ip.parse() else {
                continue;
            };
            if self.requested.len() >= NAMES_MAX || !self.requested.insert(address) {
                continue;
            }
            if self.workers.len() < WORKERS {
                self.workers.extend(self.spawn_worker());
            }
            // If no thread could be started, addresses stay numeric.
            let Some(worker_index) = self.requested.len().checked_rem(self.workers.len()) else {
                return;
            };
            // Sending cannot fail, because a worker runs as long as its sender exists.
            let _ = self.workers[worker_index].send(address);
            self.pending += 1;
        }
    }

    fn spawn_worker(&self) -> Option<Sender<IpAddr>> {
        let (sender, addresses) = channel::<IpAddr>();
        let resolver = self.lookup;
        let results = self.result_sender.clone();
        let work = move || {
            for address in addresses {
                if results.send((address, resolver(&address))).is_err() {
                    break;
                }
            }
        };
        let thread = thread::Builder::new().name("names".to_owned());
        thread.spawn(work).ok().map(|_| sender)
    }

    fn finish_lookup(&mut self, (address, name): LookupResult) -> Option<(IpAddr, String)> {
        self.pending -= 1;
        Some((address, sanitize(name?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::top::snapshot::tests::state;

    #[test]
    fn an_address_is_looked_up_once_and_its_name_made_printable() {
        let mut names = HostNameResolver::with_resolver(|address| {
            let is_known = address.to_string() == "127.0.0.1";
            is_known.then(|| "a\u{1b}b.example".to_owned())
        });
        let mut state = state();
        names.resolve_all(&mut state);
        // Two connections have this address.
        assert_eq!((names.requested.len(), names.pending), (1, 0));
        for row in state.rows() {
            assert_eq!(row.host_name.as_deref(), Some("a?b.example"));
        }
        assert!(!names.update(&mut state), "there is no other name");
    }

    #[test]
    fn an_address_without_a_name_stays_a_number() {
        let mut names = HostNameResolver::with_resolver(|_| None);
        let mut state = state();
        names.resolve_all(&mut state);
        assert!(state.rows().iter().all(|row| row.host_name.is_none()));
    }
}

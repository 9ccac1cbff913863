//! Reverse DNS lookups on worker threads, because a name server may take seconds to respond.
//!
//! - Each address is looked up once, whatever the outcome, up to [`NAMES_MAX`] addresses. Further
//!   addresses are shown without a name.
//! - An address's owner controls its name, so names are sanitized for the terminal.

use super::sample::printable;
use super::state::State;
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

type LookUp = fn(&IpAddr) -> Option<String>;
type Answer = (IpAddr, Option<String>);

/// The resolver pool. Its threads are started on demand.
#[derive(Debug)]
pub(super) struct Names {
    resolver: LookUp,
    workers: Vec<Sender<IpAddr>>,
    answers: Receiver<Answer>,
    /// Cloned for each new worker.
    answer_sender: Sender<Answer>,
    /// Every address that has been sent to a worker.
    known: HashSet<IpAddr>,
    /// The number of lookups in flight.
    pending: usize,
}

impl Names {
    pub(super) fn new() -> Names {
        Names::with_resolver(|address| dns_lookup::lookup_addr(address).ok())
    }

    fn with_resolver(resolver: LookUp) -> Names {
        let (answer_sender, answers) = channel();
        Names {
            resolver,
            workers: Vec::new(),
            answers,
            answer_sender,
            known: HashSet::new(),
            pending: 0,
        }
    }

    /// Moves newly resolved names into `state`. Returns whether there were any.
    pub(super) fn update(&mut self, state: &mut State) -> bool {
        let mut names = Vec::new();
        while let Ok(answer) = self.answers.try_recv() {
            names.extend(self.name(answer));
        }
        let is_new = !names.is_empty();
        if is_new {
            state.add_host_names(names);
        }
        is_new
    }

    /// Looks up all addresses, and waits for the names.
    pub(super) fn complete(&mut self, state: &mut State) {
        self.look_up(state);
        let mut names = Vec::new();
        while self.pending > 0 {
            let Ok(answer) = self.answers.recv_timeout(LOOKUP_TIMEOUT) else {
                break;
            };
            names.extend(self.name(answer));
        }
        state.add_host_names(names);
    }

    /// Starts lookups for addresses that have not been seen before.
    pub(super) fn look_up(&mut self, state: &State) {
        for row in state.rows() {
            let Ok(address) = row.connection.ip.parse() else {
                continue;
            };
            if self.known.len() >= NAMES_MAX || !self.known.insert(address) {
                continue;
            }
            if self.workers.len() < WORKERS {
                self.workers.extend(self.worker());
            }
            // If no thread could be started, addresses stay numeric.
            let Some(worker) = self.known.len().checked_rem(self.workers.len()) else {
                return;
            };
            // Sending cannot fail, because a worker runs as long as its sender exists.
            let _ = self.workers[worker].send(address);
            self.pending += 1;
        }
    }

    fn worker(&self) -> Option<Sender<IpAddr>> {
        let (sender, addresses) = channel::<IpAddr>();
        let resolver = self.resolver;
        let answers = self.answer_sender.clone();
        let work = move || {
            for address in addresses {
                if answers.send((address, resolver(&address))).is_err() {
                    break;
                }
            }
        };
        let thread = thread::Builder::new().name("names".to_owned());
        thread.spawn(work).ok().map(|_| sender)
    }

    fn name(&mut self, (address, name): Answer) -> Option<(IpAddr, String)> {
        self.pending -= 1;
        Some((address, printable(name?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::top::snapshot::tests::state;

    #[test]
    fn an_address_is_looked_up_once_and_its_name_made_printable() {
        let mut names = Names::with_resolver(|address| {
            let is_known = address.to_string() == "127.0.0.1";
            is_known.then(|| "a\u{1b}b.example".to_owned())
        });
        let mut state = state();
        names.complete(&mut state);
        // Two connections have this address.
        assert_eq!((names.known.len(), names.pending), (1, 0));
        for row in state.rows() {
            assert_eq!(row.host_name.as_deref(), Some("a?b.example"));
        }
        assert!(!names.update(&mut state), "there is no other name");
    }

    #[test]
    fn an_address_without_a_name_stays_a_number() {
        let mut names = Names::with_resolver(|_| None);
        let mut state = state();
        names.complete(&mut state);
        assert!(state.rows().iter().all(|row| row.host_name.is_none()));
    }
}

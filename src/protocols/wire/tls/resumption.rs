//! Sessions that clients may resume. *Once per handshake.*
//!
//! A client that resumes a session shows no certificate: the one of the session counts. rustls
//! would resume a session for hours after its certificate has expired. Go makes a full handshake
//! instead, and tells the client why it is refused. So here the stored session begins with the time
//! at which its certificates expire.

use super::peer::PeerCertificate;
use rustls::server::{ProducesTickets, StoresServerSessions};
use rustls::time_provider::TimeProvider;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

/// Where sessions are stored: with the client (tickets), or here.
#[derive(Clone, Debug)]
pub(super) struct Memory {
    pub(super) tickets: Arc<dyn ProducesTickets>,
    pub(super) sessions: Arc<dyn StoresServerSessions>,
}

/// The memory for one handshake with client certificates.
#[derive(Debug)]
pub(super) struct Resumption {
    memory: Memory,
    clock: Arc<dyn TimeProvider>,
    /// When the client's certificates expire, in seconds since 1970.
    not_after: AtomicI64,
}

impl Resumption {
    pub(super) fn new(memory: Memory, clock: Arc<dyn TimeProvider>) -> Resumption {
        Resumption {
            memory,
            clock,
            not_after: AtomicI64::new(i64::MIN),
        }
    }

    /// Notes the client's chain.
    pub(super) fn show(&self, chain: &[PeerCertificate]) {
        let first = chain.iter().map(|one| one.not_after).min();
        self.not_after.store(first.unwrap_or(i64::MIN), Relaxed);
    }

    fn dated(&self, session: &[u8]) -> Vec<u8> {
        let date = self.not_after.load(Relaxed).to_be_bytes();
        [&date, session].concat()
    }

    /// The session without its date. `None` once the date has passed.
    fn current(&self, dated: &[u8]) -> Option<Vec<u8>> {
        let (date, session) = dated.split_first_chunk()?;
        let not_after = i64::from_be_bytes(*date);
        let now = self.clock.current_time()?.as_secs();
        if i64::try_from(now).ok()? > not_after {
            return None;
        }
        // The client gets a new ticket, for the same certificates.
        self.not_after.store(not_after, Relaxed);
        Some(session.to_vec())
    }
}

impl ProducesTickets for Resumption {
    fn enabled(&self) -> bool {
        self.memory.tickets.enabled()
    }

    fn lifetime(&self) -> u32 {
        self.memory.tickets.lifetime()
    }

    fn encrypt(&self, plain: &[u8]) -> Option<Vec<u8>> {
        self.memory.tickets.encrypt(&self.dated(plain))
    }

    fn decrypt(&self, cipher: &[u8]) -> Option<Vec<u8>> {
        self.current(&self.memory.tickets.decrypt(cipher)?)
    }
}

impl StoresServerSessions for Resumption {
    fn put(&self, key: Vec<u8>, value: Vec<u8>) -> bool {
        self.memory.sessions.put(key, self.dated(&value))
    }

    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.current(&self.memory.sessions.get(key)?)
    }

    fn take(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.current(&self.memory.sessions.take(key)?)
    }

    fn can_cache(&self) -> bool {
        self.memory.sessions.can_cache()
    }
}

#[cfg(test)]
mod tests {
    use super::super::acceptor::World;
    use super::super::pair::{Purpose, TODAY, TestWorld, params};
    use super::*;
    use rustls::crypto::aws_lc_rs::Ticketer;
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;
    use rustls::server::ServerSessionMemoryCache;

    #[test]
    fn a_session_ends_with_the_first_certificate_of_its_chain() {
        let mut world = TestWorld::new();
        let mut chain = Vec::new();
        for (name, last_year) in [("own", 2027), ("authority", 2026)] {
            let mut params = params(name, &[]);
            params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
            world.issue_as(name, params, Purpose::Client);
            let text = world.text(&format!("{name}.pem"));
            chain.push(CertificateDer::from_pem_slice(text).expect("a certificate"));
        }
        let memory = Memory {
            tickets: Ticketer::new().expect("keys"),
            sessions: ServerSessionMemoryCache::new(8),
        };
        let resumption = Resumption::new(memory, world.clock());
        resumption.show(&PeerCertificate::read_all(&chain).expect("two"));
        assert!(resumption.put(b"key".to_vec(), b"session".to_vec()));
        for (today, is_known) in [(TODAY, true), (TODAY + 1, false)] {
            world.set_today(today);
            assert_eq!(resumption.get(b"key").is_some(), is_known);
        }
    }
}

//! TLS session resumption. *Once per handshake.*
//!
//! A resuming client presents no certificate: the certificate from the original session applies.
//! rustls would keep resuming a session for hours after that certificate expired, whereas Go falls
//! back to a full handshake and reports why the client is rejected. To match Go, each stored
//! session is prefixed with the expiry time of its certificates.

use super::peer::PeerCertificate;
use rustls::server::{ProducesTickets, StoresServerSessions};
use rustls::time_provider::TimeProvider;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

/// Session storage: tickets held by the client, and a server-side cache.
#[derive(Clone, Debug)]
pub(super) struct Memory {
    pub(super) tickets: Arc<dyn ProducesTickets>,
    pub(super) sessions: Arc<dyn StoresServerSessions>,
}

/// Session storage for one handshake with client certificates, which enforces their expiry.
#[derive(Debug)]
pub(super) struct Resumption {
    memory: Memory,
    clock: Arc<dyn TimeProvider>,
    /// The earliest expiry in the client's chain, in Unix seconds.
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

    /// Records the expiry of the client's chain.
    pub(super) fn show(&self, chain: &[PeerCertificate]) {
        let first = chain.iter().map(|one| one.not_after).min();
        self.not_after.store(first.unwrap_or(i64::MIN), Relaxed);
    }

    fn dated(&self, session: &[u8]) -> Vec<u8> {
        let date = self.not_after.load(Relaxed).to_be_bytes();
        [&date, session].concat()
    }

    /// Strips the expiry prefix from a stored session. Returns `None` if it has expired.
    fn current(&self, dated: &[u8]) -> Option<Vec<u8>> {
        let (date, session) = dated.split_first_chunk()?;
        let not_after = i64::from_be_bytes(*date);
        let now = self.clock.current_time()?.as_secs();
        if i64::try_from(now).ok()? > not_after {
            return None;
        }
        // The client will get a new ticket for the same certificates, so carry their expiry over.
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
    use super::super::pair::{Purpose, TODAY, TestTlsEnvironment, params};
    use super::*;
    use rustls::crypto::aws_lc_rs::Ticketer;
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;
    use rustls::server::ServerSessionMemoryCache;

    #[test]
    fn a_session_ends_with_the_first_certificate_of_its_chain() {
        let mut world = TestTlsEnvironment::new();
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

//! The servers of a run, and the links between them.

use crate::chance::{Rngs, chance, pick, range};
use crate::geography;
use crate::host::Host;
use crate::settings::settings_of;
use crate::sockets::some_of;
use std::time::Duration;
use trunkline::base::clock::Now;
use trunkline::base::ids::{ClientNumber, ShardId};
use trunkline::cluster::{Link, LinkFacts, RouteSlot, Share};
use trunkline::config::cluster::Compression;
use trunkline::shard::command::{Command, Outcome};

/// A fault that the checks must notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mutant {
    None,
    TwoLinksInOneSlot,
    /// Messages overtake the interest before them.
    InterestComesLate,
    EndsOfInterestAreLost,
    MessagesAreLost,
}

#[derive(Debug)]
pub(super) struct Network {
    pub(super) hosts: Vec<Host>,
    cables: Vec<Cable>,
    links_made: u64,
    mutant: Mutant,
}

/// A slot between two servers. It has one connection after another.
#[derive(Debug)]
struct Cable {
    ends: [End; 2],
    share: Share,
    is_cut: bool,
}

#[derive(Debug)]
struct End {
    host: usize,
    socket: usize,
    link: Link,
    /// No byte leaves this end before this time.
    stalled_until: Now,
    /// Lines that [`Mutant::InterestComesLate`] holds back.
    late: Vec<u8>,
}

impl Network {
    pub(super) fn new(mutant: Mutant, now: Now, rngs: &mut Rngs) -> Network {
        let settings = settings_of(&geography::options());
        let mut network = Network {
            hosts: Vec::new(),
            cables: Vec::new(),
            links_made: 0,
            mutant,
        };
        let pool_size = *pick(&mut rngs.faults, &[1, 1, 2]);
        let pinned = chance(&mut rngs.faults, 30).then(|| geography::name_of(1).to_owned());
        let mut slots: Vec<_> = (0..pool_size).map(RouteSlot::Pooled).collect();
        slots.extend(pinned.clone().map(RouteSlot::Pinned));
        if mutant == Mutant::TwoLinksInOneSlot {
            slots.push(RouteSlot::Pooled(0));
        }
        for new in 0..range(&mut rngs.faults, 3, 6) as usize {
            let (mut host, shards) = (Host::default(), *pick(&mut rngs.faults, &[1, 2, 2, 3, 4]));
            host.begin(&settings, shards, now, rngs);
            network.hosts.push(host);
            for (old, slot) in (0..new).flat_map(|old| slots.iter().map(move |slot| (old, slot))) {
                let share = Share {
                    slot: slot.clone(),
                    pool_size,
                    pinned: pinned.iter().cloned().collect(),
                };
                let ends = [old, new].map(|host| network.new_end(host, rngs));
                let is_cut = false;
                network.cables.push(Cable {
                    ends,
                    share,
                    is_cut,
                });
                network.connect(network.cables.len() - 1);
            }
        }
        network
    }

    fn new_end(&self, host: usize, rngs: &mut Rngs) -> End {
        let shards = self.hosts[host].shards.iter().map(|shard| shard.id());
        let shard: ShardId = *pick(&mut rngs.faults, &shards.collect::<Vec<_>>());
        let number = ClientNumber(0);
        End {
            host,
            socket: self.hosts[host].sockets.len(),
            link: Link { number, shard },
            stalled_until: Now::ZERO,
            late: Vec::new(),
        }
    }

    fn connect(&mut self, index: usize) {
        let cable = &mut self.cables[index];
        cable.is_cut = false;
        for end in &mut cable.ends {
            self.links_made += 1;
            end.link.number = ClientNumber(u64::MAX - self.links_made);
            let facts = LinkFacts {
                edge: None,
                link: end.link,
                address: ([127, 0, 0, 1], 6222).into(),
                server_id: "OTHER".to_owned(),
                server_name: "other".to_owned(),
                version: String::new(),
                share: cable.share.clone(),
                has_headers: true,
                has_traces: true,
                is_trunkline: true,
                is_dialled: false,
                is_configured: false,
                compression: Compression::Off,
                round_trip: Duration::ZERO,
                import: None,
                export: None,
            };
            self.hosts[end.host].adopt(end.socket, facts);
        }
    }

    fn some_cable(&self, rngs: &mut Rngs) -> usize {
        let count = u32::try_from(self.cables.len()).expect("few cables");
        rngs.faults.below(count) as usize
    }

    /// Breaks a link. Bytes on their way are lost, also from the middle of a line.
    pub(super) fn cut_one(&mut self, rngs: &mut Rngs) {
        let index = self.some_cable(rngs);
        self.cables[index].is_cut = true;
    }

    /// Holds up one direction of a link.
    pub(super) fn stall_one(&mut self, now: Now, rngs: &mut Rngs) {
        let index = self.some_cable(rngs);
        let end = &mut self.cables[index].ends[rngs.faults.below(2) as usize];
        end.stalled_until = now.after(Duration::from_micros(u64::from(rngs.faults.below(500))));
    }

    pub(super) fn carry_on_one(&mut self, now: Now, rngs: &mut Rngs) {
        let index = self.some_cable(rngs);
        self.carry(index, now, rngs);
    }

    pub(super) fn carry_on_all(&mut self, now: Now, rngs: &mut Rngs) {
        (0..self.cables.len()).for_each(|index| self.carry(index, now, rngs));
    }

    /// Moves bytes in both directions. The ends of a broken link notice that at different times.
    fn carry(&mut self, index: usize, now: Now, rngs: &mut Rngs) {
        let Cable { ends, is_cut, .. } = &mut self.cables[index];
        for side in 0..2 {
            let (to_host, to_socket) = (ends[1 - side].host, ends[1 - side].socket);
            let from = &mut ends[side];
            let socket = &mut self.hosts[from.host].sockets[from.socket];
            if *is_cut {
                socket.has_ended |= chance(&mut rngs.kernel, 30);
                socket.to_client.clear();
            } else if now >= from.stalled_until {
                let bytes: Vec<u8> = match self.mutant {
                    Mutant::None => {
                        let count = some_of(socket.to_client.len(), &mut rngs.kernel);
                        socket.to_client.drain(..count).collect()
                    }
                    mutant => mutant.meddle(&std::mem::take(&mut socket.to_client), from),
                };
                if !bytes.is_empty() && std::env::var_os("SIM_TRACE").is_some() {
                    let text = String::from_utf8_lossy(&bytes).replace("  ", "");
                    println!("{} > {to_host}: {text:?}", from.host);
                }
                self.hosts[to_host].sockets[to_socket]
                    .to_server
                    .extend(bytes);
            }
        }
        let is_closed = |end: &End| self.hosts[end.host].sockets[end.socket].is_closed();
        if ends.iter().all(is_closed) && chance(&mut rngs.kernel, 30) {
            self.connect(index);
        }
    }

    pub(super) fn is_quiet(&self) -> bool {
        let is_whole =
            |cable: &Cable| !cable.is_cut && cable.ends.iter().all(|end| end.late.is_empty());
        self.cables.iter().all(is_whole) && self.hosts.iter().all(Host::is_quiet)
    }

    /// The patterns that any server believes another one to have.
    pub(super) fn remote_patterns(&mut self) -> Vec<String> {
        let mut patterns = Vec::new();
        for end in self.cables.iter().flat_map(|cable| &cable.ends) {
            let shard = &mut self.hosts[end.host].shards[end.link.shard.index()];
            let mut from = Some(0);
            while let Some(next) = from.take() {
                let command = Command::RouteSubscriptions(end.link.number, next);
                if let Outcome::RouteSubscriptions(page, next) = shard.run(&command) {
                    let texts = page.iter().map(|one| String::from_utf8_lossy(&one.pattern));
                    patterns.extend(texts.map(String::from));
                    from = next;
                }
            }
        }
        patterns
    }
}

impl Mutant {
    /// Changes whole lines. No payload has a line end.
    fn meddle(self, bytes: &[u8], from: &mut End) -> Vec<u8> {
        let mut passed = Vec::new();
        if bytes.is_empty() {
            passed.append(&mut from.late);
        }
        let mut lines = bytes.split_inclusive(|byte| *byte == b'\n');
        while let Some(line) = lines.next() {
            match (self, line.get(..3).unwrap_or_default()) {
                (Mutant::InterestComesLate, b"RS+" | b"RS-") => from.late.extend(line),
                (Mutant::EndsOfInterestAreLost, b"RS-") => {}
                (Mutant::MessagesAreLost, b"RMS") => _ = lines.next(),
                _ => passed.extend(line),
            }
        }
        passed
    }
}

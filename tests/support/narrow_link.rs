//! The network in front of one address: it has a bandwidth and a delay, and can be cut or held.
//! It can also be an HTTP proxy.
//!
//! All connections share the bandwidth, which each direction has in full. The link takes few bytes
//! ahead of what it has delivered, so a sender that is too fast finds its socket full.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::ops::Range;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

/// The most bytes that travel together.
const PACKET_BYTES: usize = 4 << 10;
/// How many packets of a connection are under way in one direction.
const PACKETS_UNDER_WAY: usize = 64;
/// How often a held link looks whether it has been released.
const HOLD_STEP: Duration = Duration::from_millis(5);

/// Whoever connects to `address` reaches the target. Dropping the link ends its connections.
#[derive(Debug)]
pub(crate) struct NarrowLink {
    pub(crate) address: SocketAddr,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    bytes_per_second: Option<u32>,
    delay: Duration,
    is_cut: bool,
    is_held: bool,
    has_ended: bool,
    /// For each direction, when it has sent what it has been given.
    busy_until: [Option<Instant>; 2],
    sockets: Vec<TcpStream>,
    connections: usize,
    /// The numbers of the connections that deliver nothing any more.
    forgotten: Range<usize>,
    bytes: usize,
    /// The heads of the requests to a proxy.
    requests: Vec<String>,
}

#[derive(Debug)]
struct Packet {
    arrival: Instant,
    bytes: Vec<u8>,
}

impl NarrowLink {
    /// A link without a limit and without a delay.
    pub(crate) fn to(target: SocketAddr) -> NarrowLink {
        NarrowLink::start(target, false)
    }

    /// Starts a link that acts as an HTTP proxy. It leads to `target`, whatever a request names.
    pub(crate) fn proxy_to(target: SocketAddr) -> NarrowLink {
        NarrowLink::start(target, true)
    }

    fn start(target: SocketAddr, is_proxy: bool) -> NarrowLink {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let link = NarrowLink {
            address: listener.local_addr().expect("an address"),
            state: Arc::default(),
        };
        let state = Arc::clone(&link.state);
        thread::spawn(move || {
            for near in listener.incoming().flatten() {
                if lock(&state).has_ended {
                    return;
                }
                // A server that goes away meanwhile is part of the tests.
                if !is_proxy || accept_tunnel(&near, &state).is_ok() {
                    drop(join(near, target, &state));
                }
            }
        });
        link
    }

    /// The bandwidth of each direction from now on. `None` lifts the limit.
    pub(crate) fn set_bytes_per_second(&self, limit: Option<u32>) {
        assert_ne!(limit, Some(0), "a link without bandwidth is a held one");
        lock(&self.state).bytes_per_second = limit;
    }

    /// How long bytes take in each direction from now on.
    pub(crate) fn set_delay(&self, delay: Duration) {
        lock(&self.state).delay = delay;
    }

    /// Ends all connections, and closes new ones at once, until [`NarrowLink::heal`].
    pub(crate) fn cut(&self) {
        let mut state = lock(&self.state);
        state.is_cut = true;
        for socket in state.sockets.drain(..) {
            drop(socket.shutdown(Shutdown::Both));
        }
    }

    pub(crate) fn heal(&self) {
        lock(&self.state).is_cut = false;
    }

    /// Delivers nothing until [`NarrowLink::release`]. Connections stay, and no byte is lost.
    pub(crate) fn hold(&self) {
        lock(&self.state).is_held = true;
    }

    pub(crate) fn release(&self) {
        lock(&self.state).is_held = false;
    }

    /// Drops all that the present connections send, but for the `kept` oldest ones. No end is told.
    pub(crate) fn forget_all_but(&self, kept: usize) {
        let mut state = lock(&self.state);
        state.forgotten = kept..state.connections;
    }

    /// How many connections have reached the target so far.
    pub(crate) fn connections(&self) -> usize {
        lock(&self.state).connections
    }

    /// The heads of the requests that a proxy has had.
    pub(crate) fn requests(&self) -> Vec<String> {
        lock(&self.state).requests.clone()
    }

    /// How many bytes have been delivered so far, in both directions.
    pub(crate) fn bytes(&self) -> usize {
        lock(&self.state).bytes
    }
}

impl Drop for NarrowLink {
    fn drop(&mut self) {
        self.cut();
        self.release();
        lock(&self.state).has_ended = true;
        // This wakes the thread that accepts.
        drop(TcpStream::connect(self.address));
    }
}

impl State {
    /// When `count` bytes that enter the link now leave it.
    fn arrival(&mut self, direction: usize, count: usize) -> Instant {
        let now = Instant::now();
        let Some(bytes_per_second) = self.bytes_per_second else {
            return now + self.delay;
        };
        let count = u32::try_from(count).expect("a packet is small");
        let start = self.busy_until[direction].map_or(now, |until| until.max(now));
        let sent = start + Duration::from_secs(1) * count / bytes_per_second;
        self.busy_until[direction] = Some(sent);
        sent + self.delay
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().expect("no thread panics with the lock")
}

fn accept_tunnel(mut near: &TcpStream, state: &Mutex<State>) -> io::Result<()> {
    let mut head = String::new();
    let mut byte = [0];
    while !head.ends_with("\r\n\r\n") {
        near.read_exact(&mut byte)?;
        head.push(char::from(byte[0]));
    }
    lock(state).requests.push(head);
    near.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n")
}

fn join(near: TcpStream, target: SocketAddr, state: &Arc<Mutex<State>>) -> io::Result<()> {
    let mut locked = lock(state);
    if locked.is_cut {
        return Ok(());
    }
    let far = TcpStream::connect(target)?;
    let number = locked.connections;
    for (direction, (from, to)) in [(&near, &far), (&far, &near)].into_iter().enumerate() {
        to.set_nodelay(true)?;
        let from = from.try_clone()?;
        let to = to.try_clone()?;
        let (entry, exit) = mpsc::sync_channel(PACKETS_UNDER_WAY);
        let taking = Arc::clone(state);
        let delivering = Arc::clone(state);
        thread::spawn(move || take(from, direction, &entry, &taking));
        thread::spawn(move || deliver(to, number, &exit, &delivering));
    }
    locked.connections += 1;
    locked.sockets.extend([near, far]);
    Ok(())
}

fn take(mut from: TcpStream, direction: usize, entry: &SyncSender<Packet>, state: &Mutex<State>) {
    let mut block = [0; PACKET_BYTES];
    while let Ok(count @ 1..) = from.read(&mut block) {
        let arrival = lock(state).arrival(direction, count);
        let bytes = block[..count].to_vec();
        if entry.send(Packet { arrival, bytes }).is_err() {
            return;
        }
    }
}

fn deliver(mut to: TcpStream, number: usize, exit: &Receiver<Packet>, state: &Mutex<State>) {
    for packet in exit {
        thread::sleep(packet.arrival.saturating_duration_since(Instant::now()));
        wait_while_held(state);
        if lock(state).forgotten.contains(&number) {
            continue;
        }
        if to.write_all(&packet.bytes).is_err() {
            break;
        }
        lock(state).bytes += packet.bytes.len();
    }
    wait_while_held(state);
    if !lock(state).forgotten.contains(&number) {
        drop(to.shutdown(Shutdown::Both));
    }
}

fn wait_while_held(state: &Mutex<State>) {
    while lock(state).is_held {
        thread::sleep(HOLD_STEP);
    }
}

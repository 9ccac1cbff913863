//! The network between two servers: it can be cut, and it can be an HTTP proxy.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;

/// It leads to one address, whatever a request names.
#[derive(Debug)]
pub(crate) struct Relay {
    pub(crate) address: SocketAddr,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    is_cut: bool,
    has_ended: bool,
    sockets: Vec<TcpStream>,
    /// The heads of the requests to the proxy.
    requests: Vec<String>,
    /// In both directions.
    bytes: usize,
}

impl Relay {
    pub(crate) fn to(target: SocketAddr) -> Relay {
        Relay::start(target, false)
    }

    pub(crate) fn proxy_to(target: SocketAddr) -> Relay {
        Relay::start(target, true)
    }

    fn start(target: SocketAddr, is_proxy: bool) -> Relay {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let relay = Relay {
            address: listener.local_addr().expect("an address"),
            state: Arc::default(),
        };
        let state = Arc::clone(&relay.state);
        thread::spawn(move || {
            let accepted = listener.incoming().flatten();
            for near in accepted.take_while(|_| !lock(&state).has_ended) {
                // A server that goes away meanwhile is part of the tests.
                drop(join(near, target, is_proxy, &state));
            }
        });
        relay
    }

    /// Ends all connections, and takes no new ones.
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

    pub(crate) fn requests(&self) -> Vec<String> {
        lock(&self.state).requests.clone()
    }

    pub(crate) fn bytes(&self) -> usize {
        lock(&self.state).bytes
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.cut();
        lock(&self.state).has_ended = true;
        // This wakes its thread.
        drop(TcpStream::connect(self.address));
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().expect("no thread panics with the lock")
}

fn join(
    mut near: TcpStream,
    target: SocketAddr,
    is_proxy: bool,
    state: &Arc<Mutex<State>>,
) -> io::Result<()> {
    if is_proxy {
        let (mut head, mut byte) = (String::new(), [0]);
        while !head.ends_with("\r\n\r\n") {
            near.read_exact(&mut byte)?;
            head.push(char::from(byte[0]));
        }
        lock(state).requests.push(head);
        near.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n")?;
    }
    let mut locked = lock(state);
    if locked.is_cut {
        return Ok(());
    }
    let far = TcpStream::connect(target)?;
    for (from, to) in [(&near, &far), (&far, &near)] {
        to.set_nodelay(true)?;
        let (mut from, mut to, state) = (from.try_clone()?, to.try_clone()?, Arc::clone(state));
        thread::spawn(move || {
            let mut block = [0; 16 << 10];
            while let Ok(count @ 1..) = from.read(&mut block) {
                lock(&state).bytes += count;
                drop(to.write_all(&block[..count]));
            }
            drop(to.shutdown(Shutdown::Both));
        });
    }
    locked.sockets.extend([near, far]);
    Ok(())
}

//! Finds the process that serves an address, if it is local and visible to us.

use crate::load::Address;
use rustix::net::sockopt::socket_peercred;
use std::fs;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::unix::net::UnixStream;
use std::path::Path;

/// The process with a listening socket for `address`. Only root sees the processes of other users.
pub fn process_listening_at(address: &Address) -> Option<u32> {
    match address {
        Address::Tcp(address) => tcp_listener_pid(*address),
        Address::Unix(path) => unix_listener_pid(path),
    }
}

/// Gets the listener's PID from `SO_PEERCRED`.
fn unix_listener_pid(path: &Path) -> Option<u32> {
    let server = socket_peercred(UnixStream::connect(path).ok()?).ok()?;
    u32::try_from(server.pid.as_raw_nonzero().get()).ok()
}

fn tcp_listener_pid(address: SocketAddr) -> Option<u32> {
    if !is_local_address(address.ip()) {
        return None;
    }
    let inodes: Vec<String> = ["/proc/net/tcp", "/proc/net/tcp6"]
        .iter()
        .filter_map(|table| fs::read_to_string(table).ok())
        .flat_map(|table| listening_inodes(&table, address.port()))
        .map(|inode| format!("socket:[{inode}]"))
        .collect();
    if inodes.is_empty() {
        return None;
    }
    let processes = fs::read_dir("/proc").ok()?.flatten();
    processes
        .filter_map(|entry| Some((entry.path(), entry.file_name().to_str()?.parse().ok()?)))
        .find(|(directory, _)| owns_any_socket(directory, &inodes))
        .map(|(_, pid)| pid)
}

/// Whether the address is local. A remote server must not be confused with a local process that
/// listens on the same port.
fn is_local_address(address: IpAddr) -> bool {
    // Only a local address can be bound.
    UdpSocket::bind((address, 0)).is_ok()
}

/// The inodes of the listening sockets with this port, from a table such as `/proc/net/tcp`.
fn listening_inodes(table: &str, port: u16) -> Vec<u64> {
    const LISTENING: &str = "0A";
    table
        .lines()
        .skip(1)
        .filter_map(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            // Column 1 is the local address, column 3 the TCP state, and column 9 the inode.
            let (_, port_hex) = fields.get(1)?.rsplit_once(':')?;
            let is_match =
                *fields.get(3)? == LISTENING && u16::from_str_radix(port_hex, 16).ok()? == port;
            is_match.then(|| fields.get(9)?.parse().ok())?
        })
        .collect()
}

fn owns_any_socket(process: &Path, sockets: &[String]) -> bool {
    let Ok(files) = fs::read_dir(process.join("fd")) else {
        return false;
    };
    files.flatten().any(|file| {
        fs::read_link(file.path()).is_ok_and(|target| {
            sockets
                .iter()
                .any(|socket| target.as_os_str() == socket.as_str())
        })
    })
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn our_own_listener_is_found() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let found = process_listening_at(&listener.local_addr().unwrap().into());
        assert_eq!(found, Some(std::process::id()));

        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        let address = Address::Unix(path.clone());
        assert_eq!(process_listening_at(&address), None);
        let _listener = UnixListener::bind(path).unwrap();
        assert_eq!(process_listening_at(&address), Some(std::process::id()));
    }

    #[test]
    fn a_closed_port_has_no_process() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        drop(listener);
        assert_eq!(process_listening_at(&address.into()), None);
    }

    #[test]
    fn the_port_of_another_machine_is_not_looked_up_here() {
        let listener = TcpListener::bind("0.0.0.0:0").unwrap();
        // An address reserved for documentation, which no machine has.
        let elsewhere = SocketAddr::new(
            "192.0.2.1".parse().unwrap(),
            listener.local_addr().unwrap().port(),
        );
        assert_eq!(process_listening_at(&elsewhere.into()), None);
    }
}

//! The address on which a port listens when its host is a name.

use super::{WITHIN, both_servers};
use crate::support::filter::assert_root;
use crate::support::{Folder, Launch, wait_until};
use std::fs;
use std::process::Stdio;

/// The addresses on which a process listens, as the kernel writes them, without ports.
fn listening(pid: u32) -> Vec<String> {
    let files = fs::read_dir(format!("/proc/{pid}/fd")).expect("the server runs");
    let links = files
        .flatten()
        .filter_map(|file| fs::read_link(file.path()).ok());
    let links: Vec<_> = links.collect();
    let read = |name| fs::read_to_string(format!("/proc/{pid}/net/{name}")).unwrap_or_default();
    let table = read("tcp") + &read("tcp6");
    let rows = table
        .lines()
        .map(|row| row.split_whitespace().collect::<Vec<_>>());
    let is_own = |inode: &str| links.contains(&format!("socket:[{inode}]").into());
    rows.filter(|row| row[3] == "0A" && is_own(row[9]))
        .filter_map(|row| Some(row[1].split_once(':')?.0.to_owned()))
        .collect()
}

/// Gives the server a file of hosts in which `localhost` has both families, as on most machines.
fn with_both_families(launch: Launch, folder: &Folder) -> Launch {
    let hosts = folder.path().join("hosts");
    fs::write(&hosts, "::1 localhost\n127.0.0.1 localhost\n").expect("a file");
    let inner = format!(
        r#"mount --bind {} /etc/hosts && exec "$0" "$@""#,
        hosts.display()
    );
    launch.prelude(&format!(r#"exec unshare -rm sh -c '{inner}' "$0" "$@""#))
}

#[test]
#[ignore = "needs root"]
fn localhost_with_both_families_is_ipv4_on_every_port() {
    assert_root();
    for launch in both_servers() {
        let folder = Folder::create().expect("a folder");
        let mut config = "websocket { listen: 'localhost:-1', no_tls: true }\n\
                          cluster { name: C, listen: 'localhost:-1' }\n"
            .to_owned();
        let mut ports = 4;
        if launch.is_trunkline() {
            config += "http_gateway { listen: 'localhost:-1', no_tls: true }\n";
            ports += 1;
        }
        let file = folder.path().join("a.conf");
        fs::write(&file, config).expect("a file");
        let mut command = with_both_families(launch, &folder).command();
        command.args(["-a", "localhost", "-p", "-1", "-m", "-1", "-c"]);
        let server = command.arg(file).stderr(Stdio::null()).spawn();
        let mut server = server.expect("the server starts");
        let mut found = Vec::new();
        wait_until(WITHIN, || {
            found = listening(server.id());
            found.len() == ports
        });
        server.kill().expect("the server ends");
        server.wait().expect("the server ends");
        let loopback = format!("{:08X}", u32::from_ne_bytes([127, 0, 0, 1]));
        assert_eq!(found, vec![loopback; ports]);
    }
}

//! Clients that announce the largest payload and do not send its last byte. The broker has to keep
//! the rest.

use crate::stage::Attack;

const CLIENTS: usize = 100;
const PAYLOAD: usize = 1 << 20;

#[test]
fn half_payloads() {
    let mut most = format!("PUB held {PAYLOAD}\r\n").into_bytes();
    most.resize(most.len() + PAYLOAD - 1, b'x');
    // The sent bytes, in buffers that may be up to twice as large.
    let attack = Attack::named("100 clients send 1 MiB but for its last byte")
        .may_grow_by_mib(2 * CLIENTS as u64 + 32);
    attack.run(|target| {
        let mut clients = Vec::new();
        for _ in 0..CLIENTS {
            let mut client = crate::support::actors::join(target.address());
            client.send(&most).expect("the server reads");
            clients.push(client);
        }
        for client in &mut clients {
            client.send(b"x\r\n").expect("the server reads");
            target.settle(client).expect("the server answers");
        }
    });
}

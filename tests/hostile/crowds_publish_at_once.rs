//! Hundreds of connections that send at the same time: far more than there are receive buffers.

use crate::stage::Attack;
use crate::support::RawClient;
use crate::support::actors;

const CLIENTS: usize = 400;
const PAYLOAD: usize = 16_000;

#[test]
fn crowds_publish_at_once() {
    let mut message = format!("PUB crowd {PAYLOAD}\r\n").into_bytes();
    message.resize(message.len() + PAYLOAD, b'x');
    message.extend_from_slice(b"\r\n");
    let attack = Attack::named("400 clients send messages of 16 kB at the same time");
    attack.run(|target| {
        let join = |_| actors::join(target.address());
        let mut clients: Vec<RawClient> = (0..CLIENTS).map(join).collect();
        while target.goes_on() {
            for client in &mut clients {
                client.send(&message).expect("the server reads");
            }
        }
    });
}

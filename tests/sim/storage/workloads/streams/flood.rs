//! Clients publish as fast as their sockets allow, to a stream whose disk stands still. They are
//! slowed down, each publish gets an answer, and another client goes on. Only if the disk stands
//! still for long may the answer be a refusal.

use crate::storage::app::App;
use crate::storage::clients::TIMEOUT;
use crate::storage::disks::Stall;
use crate::storage::model::stream::Message;
use crate::storage::mutant::Mutant;
use crate::storage::rules::{Checked, Rule};
use crate::storage::server::End;
use crate::storage::world::Stage;
use serde_json::json;
use std::time::Duration;
use trunkline::base::clock::MonoTime;

const STREAM: &str = "FLOOD";
/// What may wait for the disks of the server.
const WAITING_BYTES_MAX: u64 = 2 << 20;
/// Together they have about 3 MB.
const MESSAGES: usize = 200;
const PAYLOAD_MAX: u32 = 30_000;
/// What a socket holds.
const SOCKET_BYTES: usize = 32 << 10;
/// The server gives up waiting for the disk within this time.
const STUCK_FOR: Duration = Duration::from_secs(15);

/// All clients but the first flood a new stream.
pub(super) async fn run(app: &App) -> Checked {
    app.create_stream(json!({"name": STREAM, "subjects": [STREAM]}))
        .await?;
    let began = app.now();
    {
        let server = &mut app.stage().cluster.servers[0];
        server
            .capacity()
            .disk
            .set_pending_bytes_max(WAITING_BYTES_MAX);
        let stall = match app.plan.mutant {
            Mutant::OneQueue => Stall::All,
            _ => Stall::Stream(STREAM),
        };
        server.stall(stall, MonoTime::NEVER);
    }
    app.spawn(flood(app.clone()));
    pass(app, Duration::from_secs(1)).await;
    ask_beside_the_flood(app).await?;
    let is_stuck = app.chance(30);
    if is_stuck || app.plan.mutant == Mutant::ReadOn {
        pass(app, STUCK_FOR).await;
    }
    app.stage().cluster.heal(None);
    app.await_state(Rule::Answered, |stage| {
        let open = stage.clients.unanswered(began..MonoTime::NEVER, true);
        let is_over = open.is_empty() && stage.model.stream(STREAM).messages.len() == MESSAGES;
        (!is_over).then(|| format!("no answer to {open:?}"))
    })
    .await?;

    let rejected: u32 = app
        .record(STREAM)
        .messages
        .iter()
        .map(|it| it.rejections)
        .sum();
    app.count(if rejected > 0 {
        "refused floods"
    } else {
        "floods"
    });
    Rule::Slowed.check(rejected == 0 || is_stuck, || {
        format!("{rejected} messages were refused")
    })?;
    if !app.plan.streams.in_memory {
        app.stage().cluster.end(0, End::PowerCut, MonoTime::ZERO);
    }
    app.look(STREAM).await.map(drop)
}

/// Each client sends when its socket has room.
async fn flood(app: App) -> Checked {
    for count in 0..MESSAGES {
        let client = 1 + count % (app.plan.clients - 1);
        let is_full = |stage: &mut Stage| {
            let socket = stage.clients.socket(&mut stage.cluster, client);
            socket.is_some_and(|it| it.to_server.len() >= SOCKET_BYTES)
        };
        while is_full(&mut app.stage()) {
            app.next_step().await;
        }
        if app.plan.mutant == Mutant::DropInFlood && count == 100 {
            let stage = &mut *app.stage();
            stage
                .clients
                .subscribe(&mut stage.cluster, client, "dropped", &Default::default());
            stage
                .clients
                .request(&mut stage.cluster, client, "dropped", "", b"");
        }
        app.send(
            STREAM,
            app.new_message(STREAM, Message::to(STREAM), PAYLOAD_MAX),
            client,
        );
    }
    Ok(())
}

/// A server with a client that it holds is never quiet, and the time would pass in tiny steps.
async fn pass(app: &App, time: Duration) {
    for _ in 0..100 {
        app.stage().suspend(time / 100);
        for _ in 0..4 {
            app.sleep(Duration::from_micros(1)).await;
        }
    }
}

/// The first client uses another stream and the account, and gets all its answers.
async fn ask_beside_the_flood(app: &App) -> Checked {
    let number = app.new_message("S", Message::to("s.0"), 20);
    app.send("S", number, 0);
    let subjects = [
        "$JS.API.STREAM.INFO.S",
        "$JS.API.STREAM.NAMES",
        "$JS.API.INFO",
    ];
    let began = app.now();
    for subject in subjects {
        let stage = &mut *app.stage();
        stage
            .clients
            .request(&mut stage.cluster, 0, subject, "", b"");
    }
    pass(app, TIMEOUT / 2).await;
    let mut open = app.stage().clients.unanswered(began..MonoTime::NEVER, true);
    open.retain(|it| it.starts_with("in.0."));
    Rule::Slowed.check(open.is_empty(), || format!("{open:?} wait for the flood"))
}

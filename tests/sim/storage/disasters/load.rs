//! What clients do around each fault. The subject of a message of `S` has its number.

use super::Run;
use crate::storage::app::bytes_of;
use crate::storage::clients::Heard;
use crate::storage::rules::{Checked, Rule};
use crate::storage::tasks::Inbox;
use serde_json::json;
use std::time::Duration;

impl Run {
    /// Starts some actions in quick succession, and does not wait for their ends.
    pub(super) async fn burst(&self, is_stormy: bool) {
        let app = &self.app;
        for _ in 0..20 {
            let run = self.clone();
            match app.range(0, 10) {
                0..6 => app.spawn(run.publish()),
                6..9 => app.spawn(run.publish_job()),
                _ => app.spawn(run.work(is_stormy)),
            }
            let pause = Duration::from_micros(app.range(0, 3_000).into());
            app.sleep(pause).await;
        }
    }

    async fn publish(self) -> Checked {
        let number = self.ledger.borrow_mut().next_number();
        let payload = vec![b'x'; self.app.range(0, self.app.plan.payload_max) as usize];
        let subject = format!("s.{number}");
        let client = self.app.some_client();
        let answer = self.app.request(client, [&subject, ""], &payload).await;

        if let Some(sequence) = acknowledged_sequence(answer) {
            self.ledger.borrow_mut().add_message(sequence, subject);
        }
        Ok(())
    }

    pub(super) async fn publish_surely(&self, client: usize, payload: &[u8]) -> Checked {
        let subject = format!("s.{}", self.ledger.borrow_mut().next_number());
        let ack = self.insist_on(client, &subject, payload).await?;
        let sequence = ack["seq"].as_u64().expect("an ack");
        self.ledger.borrow_mut().add_message(sequence, subject);
        Ok(())
    }

    /// Publishes a new job, or one again that was acknowledged and may be finished.
    async fn publish_job(self) -> Checked {
        let app = &self.app;
        let known = Vec::from_iter(self.ledger.borrow().jobs.keys().copied());
        let id = if !known.is_empty() && app.chance(50) {
            app.pick(&known)
        } else {
            self.ledger.borrow_mut().next_number()
        };
        let header = format!("Nats-Msg-Id: {id}\r\n");
        let answer = app.request(app.some_client(), ["q", &header], b"").await;
        let Some(sequence) = acknowledged_sequence(answer) else {
            return Ok(());
        };

        let Some(earlier) = self.ledger.borrow_mut().jobs.insert(id, sequence) else {
            return Ok(());
        };
        app.count("repeated jobs");
        let may_be_lost = (self.outages.borrow()).may_have_lost_majority(app.plan.replicas);
        Rule::Once.check(earlier == sequence || may_be_lost, || {
            format!("Q has stored job {id} at {earlier} and at {sequence}")
        })
    }

    /// A worker of the other account pulls, finishes the jobs that it gets, and leaves.
    async fn work(self, is_stormy: bool) -> Checked {
        let app = &self.app;
        let client = self.log_in("guest");
        let inbox = Inbox::default();
        let reply = format!("jobs.{client}");
        let sid = app.subscribe(client, &reply, &inbox);

        // A broken link can lose the notice that the worker has left.
        let expires: u64 = if is_stormy { 1_000_000_000 } else { 0 };
        let pull = bytes_of(&json!({"batch": 1_000, "expires": expires}));
        app.say_with_reply(client, "$JS.API.CONSUMER.MSG.NEXT.Q.C", &reply, &pull);
        while let Some(heard) = app.next_within(&inbox, Duration::from_millis(100)).await {
            if heard.reply.starts_with("$JS.ACK.") {
                app.count("imported jobs");
                app.say(client, &heard.reply, b"+ACK");
            }
        }

        self.log_out(client);
        app.unsubscribe(sid);
        Ok(())
    }

    /// Connects a further client to some server.
    pub(super) fn log_in(&self, user: &'static str) -> usize {
        let server = self.app.some_client() % self.app.plan.servers;
        let stage = &mut *self.app.stage();
        stage.clients.log_in(&mut stage.cluster, server, user)
    }

    pub(super) fn log_out(&self, client: usize) {
        let stage = &mut *self.app.stage();
        stage.clients.log_out(&mut stage.cluster, client);
    }
}

fn acknowledged_sequence(answer: Option<Heard>) -> Option<u64> {
    let ack = answer?.json();
    if ack["error"].is_object() {
        return None;
    }
    ack["seq"].as_u64()
}

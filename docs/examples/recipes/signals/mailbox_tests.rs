//! Every message is handled once and in order.

use std::collections::BTreeMap;
use std::time::Duration;

use alkstore::testing::{Clock, Effects};
use alkstore::worker::{Attempt, Failure, Worker};
use alkstore::{DAY, HOUR, JobState, MINUTE, StopToken, Store};
use tokio::sync::{mpsc, oneshot};
use tracing::Level;

use super::mailbox::{CHATS, Chats, TABLE, mailbox, send_message};
use super::{Api, Database, Db, explorer};
use crate::logs::Logs;
use crate::recipes::signals::processes::{as_worker, kill_workers_during};
use crate::recipes::strict::{assert_none_refused, restart_from_each_step};

/// Without an idle timeout, workflows end as often as possible, which is when signals are missed.
fn new_chats(store: Store<Db>, api: Api) -> Chats {
    Chats {
        store,
        api,
        idle_timeout: Duration::ZERO,
    }
}

async fn open(database: &Database, clock: &Clock, effects: Effects) -> Result<Chats, Failure> {
    Ok(new_chats(database.reset(clock).await?, Api::new(effects)))
}

fn worker(chats: &Chats) -> Worker<Db, Chats> {
    let worker = chats.store.worker("test", chats.clone());
    worker.handle(chats.store.queue_of(CHATS).slots(4), mailbox)
}

#[tokio::test]
async fn messages_keep_their_order_despite_any_crash() -> Result<(), Failure> {
    let database = Database::with_tables(TABLE).await?;
    let explored = explorer().explore(
        async |clock, effects| {
            let mut chats = open(&database, &clock, effects).await?;
            // Start with a suspended workflow, so that the messages wake it and cause a rerun.
            chats.idle_timeout = HOUR;
            send_message(&chats, "ada", "1").await?;
            worker(&chats).drain_now().await?;
            send_message(&chats, "ada", "2").await?;
            send_message(&chats, "ada", "3").await?;
            Ok((chats.store, chats.api))
        },
        |store, api| Ok(worker(&new_chats(store.clone(), api.clone()))),
        async |store, api| {
            api.assert_effects(&["/ada/1", "/ada/2", "/ada/3"]);
            assert_none_refused(store, "chats").await
        },
    );
    Ok(explored.await.map(drop)?)
}

#[tokio::test]
async fn no_restart_of_a_chat_is_refused() -> Result<(), Failure> {
    let database = Database::with_tables(TABLE).await?;
    let set_up = async |clock, effects| {
        let chats = open(&database, &clock, effects).await?;
        send_message(&chats, "ada", "1").await?;
        Ok((chats.store, chats.api))
    };
    let start = |store: &Store<Db>, api: &Api| Ok(worker(&new_chats(store.clone(), api.clone())));
    Ok(restart_from_each_step("chats", set_up, start).await?)
}

#[tokio::test]
async fn a_dead_workflows_messages_wait_for_a_requeue_or_the_next_message() -> Result<(), Failure> {
    let database = Database::with_tables(TABLE).await?;
    for has_next_message in [false, true] {
        let mut chats = open(&database, &Clock::stopped(), Effects::default()).await?;
        chats.api.refused = Some("/ada/2");
        for body in ["1", "2", "3"] {
            send_message(&chats, "ada", body).await?;
        }
        assert_eq!(worker(&chats).drain_now().await?.dead, 1);
        chats.api.assert_effects(&["/ada/1"]);

        chats.api.refused = None;
        let mut expected = vec!["/ada/1", "/ada/2", "/ada/3"];
        if has_next_message {
            send_message(&chats, "ada", "4").await?;
            expected.push("/ada/4");
            worker(&chats).drain_now().await?;
            chats.api.assert_effects(&expected);
        }
        let queue = chats.store.queue_of(CHATS);
        let dead = queue.jobs(JobState::Dead, None, 1).await?.jobs;
        queue.requeue(dead[0].id).await?;
        assert_eq!(worker(&chats).drain_now().await?.done, 1);
        chats.api.assert_effects(&expected);
        chats.store.close().await;
    }
    Ok(())
}

#[tokio::test]
async fn a_hundred_messages_arrive_without_warnings_while_workflows_end() -> Result<(), Failure> {
    let database = Database::with_tables(TABLE).await?;
    let chats = open(&database, &Clock::new(), Effects::default()).await?;

    let log = Logs::matching(|metadata| {
        metadata.target().starts_with("alkstore") && *metadata.level() <= Level::WARN
    });

    // After its last `receive`, each workflow stays in one more step until we drop its guard.
    let (ending, mut guards) = mpsc::unbounded_channel();
    let handler = async move |run: Attempt<Chats>, chat| {
        mailbox(run.clone(), chat).await?;
        let (guard, dropped) = oneshot::channel::<()>();
        ending.send(guard).ok();
        run.step("close", async || Ok(dropped.await.ok()))
            .await
            .map(drop)
    };
    let stop = StopToken::new();
    let worker = chats.store.worker("test", chats.clone());
    let running = tokio::spawn(
        worker
            .handle(chats.store.queue_of(CHATS).slots(1), handler)
            .run(stop.clone()),
    );

    let mut next_guard = async || tokio::time::timeout(MINUTE, guards.recv()).await;
    for number in 0..100 {
        let _guard = if number % 10 == 9 {
            next_guard().await?
        } else {
            None
        };
        send_message(&chats, "ada", &number.to_string()).await?;
    }
    next_guard().await?;
    stop.cancel();

    assert!(running.await??.unconsumed_signals > 0);
    let expected = Vec::from_iter((0..100).map(|number| format!("/ada/{number}")));
    assert_eq!(chats.api.requests(), expected);
    for level in [Level::WARN, Level::ERROR] {
        assert_eq!(log.lines(level, "").join("\n"), "");
    }
    Ok(())
}

#[tokio::test]
async fn killed_workers_handle_every_message_once_and_in_order() -> Result<(), Failure> {
    if let Some((url, api)) = as_worker() {
        let mut chats = new_chats(Store::open(&url).await?, api);
        chats.idle_timeout = Duration::from_secs(fastrand::u64(..2));
        worker(&chats).run(StopToken::new()).await?;
        return Ok(());
    }
    let (database, clock) = (Database::with_tables(TABLE).await?, Clock::new());
    let api = Api::new(Effects::default());
    let chats = new_chats(database.reset(&clock).await?, api);
    let mut sent = BTreeMap::<String, Vec<[String; 2]>>::new();

    // Each round has two concurrent senders. Order is only defined between rounds.
    let traffic = async |round: usize| {
        // New chats keep the workers busy while older ones wait for a lease to expire.
        let chat = (round / 4 + fastrand::usize(..2)).to_string();
        let bodies = ["a", "b"].map(|sender| format!("{round}{sender}"));
        tokio::try_join!(
            send_message(&chats, &chat, &bodies[0]),
            send_message(&chats, &chat, &bodies[1])
        )?;
        sent.entry(chat).or_default().push(bodies);
        Ok(())
    };
    kill_workers_during(module_path!(), &database.url(), &chats.api, traffic).await?;
    worker(&chats).drain_for(&clock, DAY).await?;

    let requests = chats.api.requests();
    for (chat, rounds) in sent {
        let prefix = format!("/{chat}/");
        let mut handled = Vec::from_iter(
            requests
                .iter()
                .filter_map(|path| path.strip_prefix(&prefix)),
        );
        handled.chunks_mut(2).for_each(<[_]>::sort_unstable);
        assert_eq!(handled, rounds.concat(), "chat {chat}");
    }
    assert_none_refused(&chats.store, "chats").await
}

//! A program in any language as the producer for a waiting worker.

use std::process::Command;
use std::time::Duration;

use alkstore::worker::{Attempt, Done, Failure, Received};
use alkstore::{Engine, EnqueueOpts, QueueOpts, StopToken, Store, Tx};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::{sleep, timeout};

use crate::support::on_thread;

type Handled = UnboundedSender<String>;

async fn run_job(job: Attempt<Handled>, name: String) -> Result<Done, Failure> {
    job.state.send(format!("job {name}"))?;
    Ok(Done)
}

async fn consume<E: Engine>(
    _: &mut Tx<E>,
    event: Received<Handled>,
    name: String,
) -> Result<Done, Failure> {
    event.state.send(format!("event {name}"))?;
    Ok(Done)
}

/// Runs a program that commits `"ada"` to the queue `mail` and the stream `users`, and rolls back all
/// else. The store needs a re-read interval of minutes, so that only a wake starts its worker in time.
///
/// # Panics
///
/// If the program fails, or the worker handles anything else than that job and that event.
pub async fn run_client<E: Engine>(store: &Store<E>, mut client: Command) {
    let mail = store.queue("mail", QueueOpts::default()).unwrap();
    let users = store.stream("users").unwrap();
    let ((sender, mut handled), stop) = (unbounded_channel(), StopToken::new());
    let worker = store
        .worker("w", sender)
        .handle(mail.clone().typed().slots(1), run_job)
        .handle_tx(users.clone().typed().consumer("c"), consume);
    let worker = tokio::spawn(worker.run(stop.clone()));
    let produce = async |name: &str| {
        mail.enqueue(name, EnqueueOpts::default()).await.unwrap();
        users.publish(name).await.unwrap();
    };
    let mut expect = async |name: &str| {
        let both = async { [handled.recv().await, handled.recv().await] };
        let mut both = timeout(Duration::from_secs(10), both)
            .await
            .expect("the worker is woken");
        both.sort();
        assert_eq!(
            both,
            ["event", "job"].map(|kind| Some(format!("{kind} {name}")))
        );
    };
    produce("first").await;
    expect("first").await;
    // The worker becomes idle.
    sleep(Duration::from_millis(200)).await;
    let output = on_thread(move || client.output())
        .await
        .expect("the client starts");
    assert!(output.status.success(), "{output:?}");
    expect("ada").await;
    produce("last").await;
    expect("last").await;
    stop.cancel();
    worker.await.unwrap().unwrap();
}

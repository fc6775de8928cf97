//! Stores and workers. Each has its own connections, so the server sees separate applications.

use std::time::Duration;

use alkstore::{QueueOpts, StopToken, Store, TypedQueue};
use alkstore_postgres::{Postgres, PostgresOptions};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::Result;
use crate::counter::TIMEOUT;
use crate::saga::workflow;
use crate::workloads::{INSERT_ROW, Workload};

pub(crate) struct Client {
    pub(crate) store: Store<Postgres>,
    pub(crate) queue: TypedQueue<Postgres, u32>,
}

impl Client {
    pub(crate) async fn open(url: &str, application: &str) -> Result<Self> {
        Self::open_with(url, application, PostgresOptions::new()).await
    }

    /// Runs the ready jobs with `per_commit(10)`. A running worker would prefetch too few of them
    /// from this slow server.
    pub(crate) async fn drain_sharing(&self) -> Result {
        let source = self.queue.slots(1).per_commit(10);
        let worker = self.store.worker("bench", ());
        let worker = worker.handle_tx(source, async |tx, _, _| {
            sqlx::query(INSERT_ROW).execute(tx.connection()).await?;
            Ok(())
        });
        worker.drain_now().await?;
        Ok(())
    }

    async fn open_with(url: &str, application: &str, options: PostgresOptions) -> Result<Self> {
        let options = options
            .acquire_timeout(TIMEOUT)
            .operation_timeout(TIMEOUT)
            // A keepalive that times out on the slow server would make the listener reconnect.
            .probe_interval(Duration::from_secs(3600));
        let url = format!("{url}?application_name={application}");
        let store = Store::new(options.open(&url).await?);
        let queue = store.queue("work", QueueOpts::default())?.typed();
        Ok(Self { store, queue })
    }
}

/// Running workers that report each job they handle.
pub(crate) struct Workers {
    tasks: JoinSet<alkstore::Result<()>>,
    stop: StopToken,
    report: UnboundedSender<()>,
    handled: UnboundedReceiver<()>,
}

impl Workers {
    pub(crate) fn new() -> Self {
        let (report, handled) = unbounded_channel();
        Self {
            tasks: JoinSet::new(),
            stop: StopToken::new(),
            report,
            handled,
        }
    }

    pub(crate) async fn add(&mut self, url: &str, workload: Workload) -> Result {
        let is_lone = matches!(workload, Workload::Lone | Workload::LoneGrouped);
        let mut options = PostgresOptions::new();
        if is_lone
            || matches!(workload, Workload::Events | Workload::Steps)
            || workload.variant().is_some()
        {
            // Further connections would be used too rarely to warm up.
            options = options.pool(1);
        }
        let Client { store, queue } = Client::open_with(url, "worker", options).await?;
        let worker = store.worker("bench", self.report.clone());
        let worker = if is_lone {
            worker.handle(queue.slots(8), async |attempt, _| {
                Ok(attempt.state.send(())?)
            })
        } else if workload == Workload::Events {
            let events = store.stream("events")?.typed::<u32>();
            worker.handle_tx(events.consumer("bench"), async |_, event, _| {
                Ok(event.state.send(())?)
            })
        } else if workload == Workload::Steps {
            worker.handle(queue.slots(8), async |run, steps| {
                for step in 0..steps {
                    run.step(&step.to_string(), async || Ok(())).await?;
                }
                Ok(run.state.send(())?)
            })
        } else if let Some(variant) = workload.variant() {
            let undo = store.queue("undo", QueueOpts::default())?.typed();
            worker.handle(queue.slots(8), async move |run, jobs| {
                workflow(&run, &undo, variant, jobs).await?;
                Ok(run.state.send(())?)
            })
        } else if workload == Workload::Batches {
            worker.handle_tx(queue.batches(10), async |tx, batch, jobs| {
                for _ in jobs {
                    sqlx::query(INSERT_ROW).execute(tx.connection()).await?;
                    batch.state.send(())?;
                }
                Ok(())
            })
        } else {
            worker.handle_tx(queue.slots(1), async |tx, attempt, _| {
                sqlx::query(INSERT_ROW).execute(tx.connection()).await?;
                Ok(attempt.state.send(())?)
            })
        };
        let running = worker.run(self.stop.clone());
        self.tasks.spawn(async move {
            running.await?;
            store.close().await;
            Ok(())
        });
        Ok(())
    }

    pub(crate) async fn wait_for(&mut self, jobs: u32) -> Result {
        for _ in 0..jobs {
            let handled = timeout(TIMEOUT, self.handled.recv()).await;
            handled.map_err(|_| "no worker handled the job")?;
        }
        Ok(())
    }

    pub(crate) async fn stop(self) -> Result {
        self.stop.cancel();
        for result in self.tasks.join_all().await {
            result?;
        }
        Ok(())
    }
}

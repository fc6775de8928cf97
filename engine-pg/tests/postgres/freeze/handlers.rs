//! The workers that scenarios run.

use alkstore::worker::{Attempt, StepRetry, TrimOpts};
use alkstore::{DAY, SECOND, SignalName, Tx};
use alkstore_postgres::Postgres;

use super::app::{App, NAME, Result};
use super::trial::PROBES;

pub(super) type Worker = alkstore::worker::Worker<Postgres, App>;

pub(super) const GO: SignalName<i64> = SignalName::new("go");

async fn book_job(tx: &mut Tx<Postgres>, attempt: Attempt<App>, number: i64) -> Result {
    attempt.state.book(tx, number).await
}

async fn book_step(run: &Attempt<App>, number: i64) -> Result {
    let book = async |tx: &mut Tx<Postgres>| run.state.book(tx, number).await;
    run.step_tx(&number.to_string(), book).await
}

pub(super) fn plain(app: &App) -> Worker {
    (app.worker()).handle(app.work.slots(2), async |attempt, number| {
        attempt.progress(&number)?;
        attempt.state.see(number);
        Ok(())
    })
}

pub(super) fn in_tx(app: &App) -> Worker {
    app.worker().handle_tx(app.work.slots(4), book_job)
}

pub(super) fn per_commit(app: &App) -> Worker {
    (app.worker()).handle_tx(app.work.slots(1).per_commit(5), book_job)
}

pub(super) fn batches(app: &App) -> Worker {
    (app.worker()).handle(app.work.batches(5), async |batch, numbers| {
        for number in numbers {
            batch.state.see(number);
        }
        Ok(())
    })
}

pub(super) fn batches_in_tx(app: &App) -> Worker {
    (app.worker()).handle_tx(app.work.batches(5), async |tx, batch, numbers| {
        for number in numbers {
            batch.state.book(tx, number).await?;
        }
        Ok(())
    })
}

/// Job 1 dies, and has its effect in the death handler.
pub(super) fn deaths(app: &App) -> Worker {
    let opts = alkstore::QueueOpts::default().lease(2 * SECOND);
    let worker = (app.worker()).handle_tx(app.work.slots(1), async |tx, attempt, number| {
        if number == 1 {
            return Err(alkstore::worker::Failure::permanent("planned"));
        }
        book_job(tx, attempt, number).await
    });
    worker.handle_tx(app.work.deaths().opts(opts), async |tx, attempt, death| {
        attempt.state.book(tx, death.payload).await
    })
}

/// Registers a workflow. Probes skip it, and only take one step.
macro_rules! workflow {
    ($app:ident, |$run:ident| $body:block) => {
        $app.worker()
            .handle($app.work.slots(2), async |run, number| {
                if PROBES.contains(&number) {
                    return book_step(&run, number).await;
                }
                #[allow(unused_mut, reason = "only waits need it")]
                let mut $run = run;
                $body
            })
    };
}

pub(super) fn steps(app: &App) -> Worker {
    workflow!(app, |run| {
        book_step(&run, 1).await?;
        run.step("plain", async || Ok(())).await?;
        let tried = run.try_step("tried", StepRetry::attempts(2), async || Ok(()));
        tried.await??;
        book_step(&run, 2).await
    })
}

pub(super) fn sleeps_and_continues(app: &App) -> Worker {
    app.worker()
        .handle(app.work.slots(2), async |mut run, number| {
            book_step(&run, number).await?;
            if number == 1 {
                run.sleep("sleep", SECOND).await?;
                run.continue_with(&2).await?;
            }
            Ok(())
        })
}

/// Has its effect after a signal or a cancellation.
pub(super) fn receives(app: &App) -> Worker {
    workflow!(app, |run| {
        let received = run.receive(GO, DAY).await;
        book_step(&run, 1).await?;
        received.map(drop)
    })
}

pub(super) fn joins(app: &App) -> Worker {
    let parents = workflow!(app, |run| {
        let children = run.state.other.clone();
        run.join("join", children.each(&[1, 2]), DAY).await?;
        book_step(&run, 3).await
    });
    parents.handle_tx(app.other.slots(2), book_job)
}

/// Dies after its first step, until the scenario has noted its id.
pub(super) fn dies_at_first(app: &App) -> Worker {
    workflow!(app, |run| {
        run.step("first", async || Ok(())).await?;
        if run.state.id() == 0 {
            return Err(alkstore::worker::Failure::permanent("planned"));
        }
        book_step(&run, 1).await
    })
}

pub(super) fn consumer(app: &App) -> Worker {
    (app.worker()).handle(app.events.consumer(NAME), async |event, number| {
        event.state.see(number);
        Ok(())
    })
}

pub(super) fn consumer_in_tx(app: &App) -> Worker {
    (app.worker()).handle_tx(app.events.consumer(NAME), async |tx, event, number| {
        event.state.book(tx, number).await
    })
}

/// Also counts its attempts in the database.
pub(super) fn consumer_per_commit(app: &App) -> Worker {
    let source = app.events.consumer(NAME).per_commit(5).stop_after(100);
    (app.worker()).handle_tx(source, async |tx, event, number| {
        event.state.book(tx, number).await
    })
}

pub(super) fn consumer_batches(app: &App) -> Worker {
    let source = app.events.consumer(NAME).batches(5);
    app.worker().handle_tx(source, async |tx, batch, numbers| {
        for number in numbers {
            batch.state.book(tx, number).await?;
        }
        Ok(())
    })
}

pub(super) fn by_key(app: &App) -> Worker {
    (app.worker()).handle_tx(app.events.by_key(app.work.slots(2)), book_job)
}

pub(super) fn maintenance(app: &App) -> Worker {
    let trim = TrimOpts::default().max_events(1).interval(SECOND);
    consumer_in_tx(app).trim(&app.events, trim).sweep(SECOND)
}

/// Each tick must take effect once. Its payload shows which version of the schedule has fired.
pub(super) fn scheduler(app: &App) -> Worker {
    let worker = app.worker().schedules();
    worker.handle_tx(app.work.slots(1), async |tx, attempt, number| {
        let tick = attempt.boundary().ok_or("not a tick")?;
        attempt.state.book(tx, tick).await?;
        attempt.state.see(number);
        Ok(())
    })
}

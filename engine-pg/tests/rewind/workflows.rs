//! Workflows and sagas. Each kind of write follows a transactional step, whose loss it must notice.

use alkstore::worker::{Failure, StepRetry};
use alkstore::{DAY, SECOND, SignalName};

use crate::app::{App, Attempt, Result, Tx, Worker, book, book_on};
use crate::handlers::book_task;

pub(crate) const PAID: SignalName<i64> = SignalName::new("paid");

async fn step(run: &Attempt, order: i64, name: &'static str) -> Result {
    run.state.record.call_service().await;
    let body = async move |tx: &mut Tx| book(tx, order, name).await;
    run.step_tx(name, body).await?;
    run.state.record.call_service().await;
    Ok(())
}

pub(crate) fn step_tx(app: &App) -> Worker {
    (app.worker()).handle(app.orders.slots(2), async |run, order| {
        step(&run, order, "debit").await?;
        step(&run, order, "credit").await
    })
}

/// The plain step has a new value each time, so an effect that used a lost value stands out.
pub(crate) fn plain_step(app: &App) -> Worker {
    let source = app.orders.slots(2);
    app.worker().handle(source, async |mut run, order| {
        let quote = run.step("quote", async || Ok(fastrand::u32(..))).await?;
        let debit = async |tx: &mut Tx| book(tx, order, "debit").await.map(|()| quote);
        let debited = run.step_tx("debit", debit).await?;
        (run.state.record).require(debited == quote, "a step used a lost value");
        run.step("call", async || run.state.handle(&[order]).await)
            .await?;
        run.sleep("replay", SECOND).await?;
        step(&run, order, "credit").await
    })
}

pub(crate) fn step_sql(app: &App) -> Worker {
    (app.worker()).handle(app.orders.slots(2), async |run, order| {
        for name in ["debit", "credit"] {
            run.state.record.call_service().await;
            let pool = run.state.pool.clone();
            let step = run.step_sql(name, async move |checkpoint| {
                let mut tx = pool.begin().await?;
                book_on(&mut tx, order, name).await?;
                let apply = sqlx::query(alkstore_postgres::APPLY).bind(checkpoint.command(&())?);
                apply.execute(&mut *tx).await?;
                Ok(tx.commit().await?)
            });
            step.await?;
        }
        Ok(())
    })
}

pub(crate) fn try_step(app: &App) -> Worker {
    (app.worker()).handle(app.orders.slots(2), async |run, order| {
        step(&run, order, "debit").await?;
        let flaky = async || run.state.fail_once(order);
        run.try_step("flaky", StepRetry::attempts(5), flaky)
            .await??;
        step(&run, order, "fee").await?;
        let broken = async || Err::<(), _>(Failure::permanent("planned"));
        run.try_step("broken", StepRetry::attempts(5), broken)
            .await?
            .ok();
        step(&run, order, "credit").await
    })
}

/// The retried step gets a low number but ends late, so the last step isn't the highest.
pub(crate) fn all(app: &App) -> Worker {
    (app.worker()).handle(app.orders.slots(2), async |run, order| {
        step(&run, order, "debit").await?;
        let retried = async {
            let flaky = async || run.state.fail_once(order);
            run.try_step("flaky", StepRetry::attempts(5), flaky)
                .await??;
            step(&run, order, "c").await
        };
        run.all((retried, step(&run, order, "a"), step(&run, order, "b")))
            .await?;
        step(&run, order, "credit").await
    })
}

/// The branches commit at different times, each under what it knew when it began.
pub(crate) fn all_of(app: &App) -> Worker {
    (app.worker()).handle(app.orders.slots(2), async |run, order| {
        let branch = async |name: &'static str, delay| {
            let call = async move || {
                tokio::time::sleep(SECOND / 8 * delay).await;
                Ok(())
            };
            run.step(&format!("call {name}"), call).await?;
            step(&run, order, name).await
        };
        run.all_of(3, [branch("a", 1), branch("b", 0), branch("c", 0)])
            .await?;
        Ok(())
    })
}

/// The second attempt reaches "flaky" before it has replayed "b", so the handler is called twice.
/// Then the failure is moved last.
pub(crate) fn failed_branch(app: &App) -> Worker {
    let source = app.orders.slots(2);
    app.worker().handle(source, async |run, order| {
        let branches = ["broken", "a", "b"].map(async |name| {
            if name == "broken" {
                let call = async || Err::<(), _>("planned".into());
                return run
                    .try_step(name, StepRetry::attempts(1), call)
                    .await
                    .map(drop);
            } else if name == "a" {
                run.step("flaky", async || run.state.fail_once(order))
                    .await?;
            }
            step(&run, order, name).await
        });
        run.all_of(1, branches).await?;
        step(&run, order, "credit").await
    })
}

pub(crate) fn sleeps(app: &App) -> Worker {
    (app.worker()).handle(app.orders.slots(2), async |mut run, order| {
        step(&run, order, "debit").await?;
        run.sleep("sleep", SECOND).await?;
        step(&run, order, "fee").await?;
        run.receive(PAID, SECOND).await?;
        step(&run, order, "credit").await
    })
}

pub(crate) fn continues(app: &App) -> Worker {
    (app.worker()).handle(app.orders.slots(2), async |mut run, order| {
        step(&run, order, "debit").await?;
        step(&run, order, "credit").await?;
        if order > 0 {
            run.continue_with(&-order).await?;
        }
        Ok(())
    })
}

pub(crate) fn dies(app: &App) -> Worker {
    (app.worker()).handle(app.orders.slots(2), async |run, order| {
        step(&run, order, "debit").await?;
        run.state.fail_once(order)?;
        step(&run, order, "credit").await?;
        Err::<(), _>(Failure::permanent("planned"))
    })
}

pub(crate) fn receives(app: &App) -> Worker {
    (app.worker()).handle(app.orders.slots(2), async |mut run, order| {
        step(&run, order, "debit").await?;
        match run.receive(PAID, DAY).await {
            Ok(paid) => {
                let violation = format!("order {order} received the payment {paid:?}");
                run.state.record.require(paid == Some(order), violation);
                step(&run, order, "credit").await
            }
            Err(error) if error.is_cancelled() => {
                step(&run, order, "clean_up").await.and(Err(error))
            }
            Err(error) => Err(error),
        }
    })
}

pub(crate) fn joins(app: &App) -> Worker {
    let parents = (app.worker()).handle(app.orders.slots(2), async |mut run, order| {
        let tasks = run.state.tasks.clone();
        step(&run, order, "debit").await?;
        run.join("join", tasks.each(&[order, -order]), DAY).await?;
        step(&run, order, "credit").await
    });
    parents.handle_tx(app.tasks.slots(2), book_task)
}

fn with_refunds(app: &App) -> Worker {
    (app.worker()).handle_tx(app.refunds.slots(1), async |tx, _, order| {
        book(tx, order, "refund").await
    })
}

async fn debit_with_refund(run: &mut Attempt, order: i64) -> Result {
    let refunds = run.state.refunds.clone();
    run.add_compensation("refund", refunds.job(&order)).await?;
    step(run, order, "debit").await
}

/// Calls a child workflow, and then ships or rolls back.
pub(crate) fn saga(app: &App, ships: bool) -> Worker {
    let parents = with_refunds(app).handle(app.orders.slots(2), async move |mut run, order| {
        let tasks = run.state.tasks.clone();
        debit_with_refund(&mut run, order).await?;
        let output = run.call::<i64>("child", tasks.job(&order), DAY).await??;
        (run.state.record).require(output == order, "a call returned another child's output");
        if !ships {
            let refunds = run.state.refunds.clone();
            run.add_compensation("second refund", refunds.job(&-order))
                .await?;
            return Err(Failure::permanent("planned"));
        }
        step(&run, order, "credit").await?;
        run.point_of_no_return("ship", async || Ok(())).await
    });
    parents.handle(app.tasks.slots(2), async |run, order| {
        step(&run, order, "task").await?;
        Ok(run.output(&order)?)
    })
}

/// Waits for a child that no worker runs, so a request cancels it at once.
pub(crate) fn saga_with_unstarted_child(app: &App) -> Worker {
    with_refunds(app).handle(app.orders.slots(2), async |mut run, order| {
        let tasks = run.state.tasks.clone();
        debit_with_refund(&mut run, order).await?;
        run.join("child", tasks.each(&[order]), DAY).await?;
        run.point_of_no_return("ship", async || Ok(())).await
    })
}

/// Waits for a child that only a cancellation ends.
pub(crate) fn saga_waits(app: &App) -> Worker {
    saga_with_unstarted_child(app).handle(app.tasks.slots(2), async |mut run, _| {
        run.sleep("sleep", DAY).await
    })
}

pub(crate) fn pivot_fails(app: &App) -> Worker {
    with_refunds(app).handle(app.orders.slots(2), async |mut run, order| {
        debit_with_refund(&mut run, order).await?;
        let ship = async || Err::<(), _>(Failure::permanent("planned"));
        run.point_of_no_return("ship", ship).await
    })
}

/// Gets a cancellation request during its pivot, which is too late unless commits are lost.
pub(crate) fn pivot_with_request(app: &App) -> Worker {
    with_refunds(app).handle(app.orders.slots(2), async |mut run, order| {
        debit_with_refund(&mut run, order).await?;
        let ship = async || {
            run.state.orders.workflow(run.id).request_cancel().await?;
            run.state.record.call_service().await;
            Ok(())
        };
        run.point_of_no_return("ship", ship).await?;
        step(&run, order, "credit").await
    })
}

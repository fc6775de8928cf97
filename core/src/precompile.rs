//! Lets an engine's crate compile the worker, so that applications don't have to.
//!
//! Generic and async functions become machine code in the crate that uses them. Left alone, an
//! application would compile the worker and the whole engine again after each of its edits.
//! Unoptimized builds reuse the instances that their dependencies contain, however. In debug builds,
//! each engine therefore has an unused function that calls [`precompile`]. The linker discards
//! whatever the application doesn't need.
//!
//! This adds about ten CPU seconds to an engine's first debug build. If your dev profile optimizes
//! dependencies, their instances can't be reused and that time is wasted. To avoid it, set
//! `debug-assertions = false` for the engine's crate.

use std::time::Duration;

use futures::future::LocalBoxFuture;

use crate::drivers::Drivers;
use crate::engine::Open;
use crate::options::QueueOpts;
use crate::stop::StopToken;
use crate::store::Store;
use crate::worker::Attempt;

/// Uses the calls that most applications make. It only needs to be compiled: never await it.
pub fn precompile<E: Open>() -> LocalBoxFuture<'static, Result<(), Box<dyn std::error::Error>>> {
    Box::pin(async {
        // Boxing reaches every method of the engine.
        Drivers::new().with::<E>().open("").await?;
        let store = Store::<E>::open("").await?;
        let queue = store.queue("", QueueOpts::default())?.typed::<()>();
        let stream = store.stream("")?.typed::<()>();

        queue.job(&()).send().await?;
        stream.event(&()).send().await?;
        let mut tx = store.begin_tx().await?;
        queue.job(&()).send_tx(&mut tx).await?;
        stream.event(&()).send_tx(&mut tx).await?;
        let mut joined = store.join_tx(tx.connection());
        queue.job(&()).send_tx(&mut joined).await?;
        tx.commit().await?;

        let children = queue.clone();
        let workflow = async move |mut run: Attempt<()>, ()| {
            run.step_tx::<E, _, _>("", async |_| Ok(())).await?;
            run.call::<()>("", children.job(&()), Duration::ZERO)
                .await??;
            Ok(())
        };
        let worker = store
            .worker("", ())
            .handle(queue.slots(1), workflow)
            .handle(queue.batches(1), async |_, _| Ok(()))
            .handle_tx(stream.consumer(""), async |_, _, ()| Ok(()))
            .handle(stream.consumer("").batches(1), async |_, _| Ok(()));
        worker.drain_now().await?;
        worker.run(StopToken::new()).await?;
        store.close().await;
        Ok(())
    })
}

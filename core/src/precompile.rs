//! Lets an engine's crate compile the worker, so that applications don't have to.
//!
//! Generic and async functions become machine code in the crate that uses them. Left alone, an
//! application would compile the worker and the whole engine again after each of its edits.
//! rustc reuses some of the instances that a crate's dependencies contain, however. Each engine
//! therefore has an unused function that calls this module. The linker discards whatever
//! the application doesn't need.
//!
//! Unoptimized builds reuse all instances. Optimized builds only reuse `#[inline(never)]`
//! functions such as `outlined`, so keep large amounts of code behind them.
//! `benches/builds` measures the result.

use std::time::Duration;

use futures::future::LocalBoxFuture;

use crate::drivers::Drivers;
use crate::engine::Open;
use crate::options::QueueOpts;
use crate::stop::StopToken;
use crate::store::Store;
use crate::worker::Attempt;

/// These futures only need to be compiled: never await them.
type Unused = LocalBoxFuture<'static, Result<(), Box<dyn std::error::Error>>>;

/// For debug builds, where compiling is cheap: [`precompile_worker`], plus `BoxedStore` and `drain_now`.
pub fn precompile<E: Open>() -> Unused {
    Box::pin(async {
        // Boxing reaches every method of the engine.
        Drivers::new().with::<E>().open("").await?;
        let store = Store::<E>::open("").await?;
        store.worker("", ()).drain_now().await?;
        precompile_worker::<E>().await
    })
}

/// Uses the calls that most applications make.
pub fn precompile_worker<E: Open>() -> Unused {
    Box::pin(async {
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
        worker.run(StopToken::new()).await?;
        store.close().await;
        Ok(())
    })
}

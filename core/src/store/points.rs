//! Fault injection hooks for the crash explorer.

use std::pin::Pin;
use std::sync::Arc;

use crate::engine::Engine;
use crate::error::Result;
use crate::seam::{Seam, Write};
use crate::store::Store;

impl<E: Engine> Store<E> {
    #[inline]
    pub(crate) fn seam(&self) -> Option<&Arc<Seam>> {
        self.shared.seam.get()
    }

    /// Installs a fault injector on this store and its clones. Returns `false` if there already is
    /// one.
    pub(crate) fn set_seam(&self, seam: &Arc<Seam>) -> bool {
        self.shared.seam.set(Arc::clone(seam)).is_ok()
    }

    /// Simulates another process: returns a store with the same engine, settings and fault
    /// injector, but fresh in-memory state.
    pub(crate) fn as_another_process(&self) -> Self {
        let store = Self {
            context: self.context.clone(),
            payload_limit: self.payload_limit,
            ..Self::new(self.engine.clone())
        };
        self.seam().map(|seam| store.set_seam(seam));
        store
    }

    /// Runs a write as a fault injection point, where the crash explorer may simulate a failure.
    #[inline]
    pub(crate) async fn at_point<T>(
        &self,
        write: Write<'_>,
        call: Pin<&mut impl Future<Output = Result<T>>>,
    ) -> Result<T> {
        let Some(seam) = self.seam() else {
            return call.await;
        };
        Box::pin(async {
            let crash = seam.enter(write).await;
            let written = call.await;
            seam.leave(crash).await.and(written)
        })
        .await
    }
}

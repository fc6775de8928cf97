//! The side of a store that the crash explorer uses.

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

    /// Lets the writes of this store and its clones pass a seam. Returns `false` if they pass another.
    pub(crate) fn set_seam(&self, seam: &Arc<Seam>) -> bool {
        self.shared.seam.set(Arc::clone(seam)).is_ok()
    }

    /// Returns a store that shares only the engine and the seam with this one, as that of another process would.
    pub(crate) fn as_another_process(&self) -> Self {
        let store = Self {
            context: self.context.clone(),
            payload_limit: self.payload_limit,
            ..Self::new(self.engine.clone())
        };
        self.seam().map(|seam| store.set_seam(seam));
        store
    }

    /// Runs a write, at which an explorer may strike.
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

//! A grouped job that is put off again and again, and cancelled before it is ready.

use super::prelude::*;

const KEY: &str = "reminder";

#[derive(Debug)]
pub(super) struct Reminders;

impl Feature for Reminders {
    fn run<'a>(&'a self, round: &'a Arc<Round>, mut rng: Rng) -> Task<'a> {
        Box::pin(async move {
            while round.goes_on(&mut rng, 200).await {
                let job = NewJob {
                    on_conflict: OnConflict::Replace,
                    group: Some(pick(&mut rng, &GROUPS)),
                    delay_s: Some(rng.u32(3600..7200)),
                    ..NewJob::default()
                };
                // No call has this number, so a run would fail.
                let (queue, number) = (round.queue(QUEUE), usize::MAX);
                let put_off = async || job.enqueue(&queue, None, Some(KEY), number).await;
                round.patiently(put_off).await?;
            }
            let store = round.store();
            let mut tx = round.patiently(async || store.begin_tx().await).await?;
            store
                .queue(QUEUE, Default::default())?
                .cancel_unique_tx(&mut tx, KEY)
                .await?;
            tx.commit().await
        })
    }
}

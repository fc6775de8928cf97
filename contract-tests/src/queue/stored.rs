//! Every way to enqueue stores every option.
//!
//! Engines tend to have separate statements or tables for plain jobs, unique jobs, replacements,
//! reruns and dead jobs. Each of them can omit a column, or have one that is too narrow.

use alkstore::EnqueueOutcome::{Kept, New, Replaced, WillRunAgain};
use alkstore::OnConflict::{Keep, Replace, RunAgain};
use alkstore::{HOUR, MINUTE, TypedQueue};

use super::*;
use crate::support::{CENTURY, wide_text};
use crate::{Extension, Harness};

/// The values with which a job is enqueued.
struct Values {
    opts: QueueOpts,
    priority: i64,
    /// The delay. The expiry and the key's reservation are four times as long.
    seconds: i64,
    key: String,
    header: String,
    payload: String,
}

/// No enqueue drops an option, whether it creates a job, replaces one or requests a rerun. An engine
/// without groups or debouncing must refuse those, even if it overrides `enqueue_keyed`.
// Guarantees: H1, Q1, Q2, Q17, Q18, Q19
pub(super) async fn each_enqueue_option_is_stored_or_refused<H: Harness>(h: &H) {
    let store = h.open().await;
    let opts = visible_after(700).max_attempts(9).backoff_base(MINUTE);
    let values = Values {
        opts: opts.backoff_max(2 * HOUR).dead_letter_retention(100 * HOUR),
        priority: 7,
        seconds: 1000,
        key: "k".into(),
        header: "🦀".into(),
        payload: "new".into(),
    };
    values.assert_stored_by_every_enqueue(h, &store).await;

    let open = |name| {
        store
            .queue(name, QueueOpts::default())
            .unwrap()
            .typed::<i64>()
    };
    assert_groups_or_refuses(h, &open("grouped")).await;
    assert_debounces_or_refuses(h, &open("debounced")).await;
}

/// A job keeps 64-bit numbers and times, and long texts of four-byte characters, while it is pending,
/// claimed, dead or waiting to run again.
// Guarantees: P1, Q1, Q2, Q12, Q18, Q19
pub(super) async fn a_job_keeps_extreme_values_in_every_state<H: Harness>(h: &H) {
    let store = h.open().await;
    let values = Values {
        opts: changed(|opts: &mut QueueOpts| {
            opts.visibility_timeout_s = i64::MAX;
            opts.max_attempts = i64::MAX - 1;
            opts.backoff_base_s = i64::MAX - 3;
            opts.backoff_max_s = Some(i64::MAX - 2);
            opts.dead_letter_retention_s = Some(i64::MAX - 4);
        }),
        priority: i64::MIN + 1,
        // The expiry exceeds 32 bits, and so does the clock after two such delays.
        seconds: CENTURY / 2,
        key: wide_text(255),
        header: wide_text((16 << 10) - r#"{"h":""}"#.len()),
        payload: wide_text(70_000),
    };
    values.assert_stored_by_every_enqueue(h, &store).await;
}

impl Values {
    async fn assert_stored_by_every_enqueue<H: Harness>(&self, h: &H, store: &Store<H::Engine>) {
        let time = Duration::from_secs(self.seconds.unsigned_abs());
        for (kind, conflict) in [
            ("plain job", None),
            ("unique job", Some((Keep, New))),
            ("replacement", Some((Replace, Replaced))),
            ("rerun", Some((RunAgain, WillRunAgain))),
        ] {
            let queue = store.queue(kind, self.opts.clone()).unwrap().typed();
            let defaults = store.queue(kind, QueueOpts::default()).unwrap().typed();
            let send_default = || defaults.job(&0).unique(&self.key, Keep).send();
            let new = queue
                .job(&self.payload)
                .priority(self.priority)
                .header("h", &self.header)
                .delay(time)
                .expires(4 * time);
            if let Some((rule, outcome)) = conflict {
                if rule != Keep {
                    send_default().await.unwrap();
                }
                let running = match rule {
                    RunAgain => Some(take(&queue, "w").await),
                    _ => None,
                };
                let sent = new.unique(&self.key, rule).unique_for(4 * time).send();
                assert_eq!(sent.await.unwrap().outcome, outcome);
                if let Some(claim) = running {
                    assert!(claim.ack().await.unwrap());
                }
            } else {
                new.send().await.unwrap();
            }

            let early = queue.claim_one("w").await.unwrap();
            assert!(early.is_none(), "a {kind} lost its delay");
            h.advance(self.seconds + 2);
            let claim = take(&queue, &self.key).await;
            let claimed = claim.job().clone();
            self.assert_matches(&claimed, kind);
            assert_eq!(claimed.unique_key.as_ref(), conflict.and(Some(&self.key)));
            assert!(claim.fail(None).await.unwrap());
            let dead = job(&queue, claimed.id).await;
            self.assert_matches(&dead, &format!("dead {kind}"));
            assert_eq!(dead.unique_key, claimed.unique_key);
            assert!(
                dead.died_at >= claimed.claimed_at,
                "a {kind} died before its claim"
            );
            if conflict.is_some() {
                let outcome = send_default().await.unwrap().outcome;
                assert_eq!(outcome, Kept, "a {kind} lost its `unique_for`");
            }
        }
    }

    fn assert_matches(&self, job: &Job, kind: &str) {
        let opts = changed(|opts: &mut QueueOpts| {
            opts.visibility_timeout_s = job.visibility_timeout_s;
            opts.max_attempts = job.max_attempts;
            opts.backoff_base_s = job.backoff_base_s;
            opts.backoff_max_s = job.backoff_max_s;
            opts.dead_letter_retention_s = job.dead_letter_retention_s;
        });
        assert_eq!(opts, self.opts, "a {kind} lost its queue options");
        // The builder rounds times up, and a rerun may be created a little after its request.
        let is_after = |time: i64, seconds| time.abs_diff(job.created_at + seconds) < 60;
        for (field, is_kept) in [
            ("priority", job.priority == self.priority),
            ("delay", is_after(job.run_at, self.seconds)),
            (
                "expiry",
                job.expires_at
                    .is_some_and(|time| is_after(time, 4 * self.seconds)),
            ),
            ("claim time", job.claimed_at >= Some(job.run_at)),
            ("worker", job.worker_id.as_ref() == Some(&self.key)),
            ("headers", job.headers.get("h") == Some(&self.header)),
            (
                "payload",
                job.payload == serde_json::to_vec(&self.payload).unwrap(),
            ),
        ] {
            assert!(is_kept, "the engine changed or dropped a {kind}'s {field}");
        }
    }
}

async fn assert_groups_or_refuses<H: Harness>(h: &H, queue: &TypedQueue<H::Engine, i64>) {
    let plain = queue.job(&1).group("g").send().await;
    let unique = queue.job(&1).group("g").unique("k", Keep).send().await;
    if plain.is_err() && unique.is_err() {
        none_ready(queue).await;
    }
    for sent in [plain, unique.map(|sent| sent.id)] {
        match sent {
            Ok(id) => assert_eq!(
                job(queue, id).await.group.as_deref(),
                Some("g"),
                "the engine accepted a group and dropped it"
            ),
            Err(error) => assert!(!h.has(Extension::Policies), "a group was refused: {error}"),
        }
    }
}

async fn assert_debounces_or_refuses<H: Harness>(h: &H, queue: &TypedQueue<H::Engine, i64>) {
    let send = || queue.job(&1).debounce("k", 50 * MINUTE, HOUR).send();
    if let Err(error) = send().await {
        assert!(
            !h.has(Extension::Debounce),
            "debouncing was refused: {error}"
        );
        h.advance(7200);
        return none_ready(queue).await;
    }
    h.advance(2000);
    send().await.unwrap();
    h.advance(2000);
    assert!(
        queue.claim_one("w").await.unwrap().is_some(),
        "a debounced job missed its maximum wait: `enqueue_keyed` must apply or refuse `longest_s`"
    );
}

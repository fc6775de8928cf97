//! SQLite databases that are filled from the stored exports, for the CLI's and the dashboard's tests.

use std::fs::File;
use std::process::Command;

use alkstore::worker::{Failure, StepRetry};
use alkstore::{BoxedStore, DAY, Drivers, OnConflict, QueueOpts, Result};
use alkstore_sqlite::Sqlite;
use tempfile::TempDir;

/// One of the exports in `stored`, named for the features that it shows.
#[derive(Clone, Copy)]
pub(crate) enum Export {
    Basics,
    Policies,
    Workflows,
    Repairs,
    Sagas,
}

/// A database in a temporary folder, and the export that the CLI gets on stdin.
pub(crate) struct Sample {
    folder: TempDir,
    export: String,
}

impl Sample {
    /// Doesn't import the export yet.
    pub(crate) fn empty(export: Export) -> Self {
        let release = match export {
            Export::Basics => "1658019",
            Export::Policies => "2176618",
            Export::Workflows => "ae310f8",
            Export::Repairs => "c3c0658",
            Export::Sagas => "33470df",
        };
        Self {
            folder: tempfile::tempdir().expect("a folder"),
            export: format!("tests/releases/stored/export-{release}.jsonl"),
        }
    }

    pub(crate) fn imported(export: Export) -> Self {
        let sample = Self::empty(export);
        sample.run(&[("import", 0, "")]);
        sample
    }

    /// Adds job 31 to [`Export::Repairs`]: a workflow that has died after two steps.
    pub(crate) async fn with_dead_workflow() -> Result<Self> {
        let sample = Self::empty(Export::Repairs);
        sample.run(&[("import", 0, "77")]);
        let store = sample.open().await?;
        let refunds = store.queue("refunds", QueueOpts::default())?.typed::<i64>();
        let job = refunds.job(&1).unique("r", OnConflict::Keep);
        assert_eq!(job.send().await?.id, 31);
        let worker = store.worker("app", ());
        let worker = worker.handle(refunds.slots(1), async |run, _| {
            for step in ["quote", "pay"] {
                run.step(step, async || Ok(())).await?;
            }
            Err::<(), _>(Failure::permanent("outage"))
        });
        assert_eq!(worker.drain_now().await?.dead, 1);
        store.close().await;
        Ok(sample)
    }

    /// Adds two workflows to [`Export::Sagas`]: job 38 has died of a failed step, and job 39 is
    /// retrying one.
    pub(crate) async fn with_failed_steps() -> Result<Self> {
        let sample = Self::empty(Export::Sagas);
        sample.run(&[("import", 0, "105")]);
        let store = sample.open().await?;
        let refunds = store.queue("refunds", QueueOpts::default())?.typed::<i64>();
        assert_eq!(refunds.job(&1).send().await?, 38);
        assert_eq!(refunds.job(&2).send().await?, 39);
        let worker = store.worker("app", ());
        let worker = worker.handle(refunds.slots(1), async |run, tries| {
            let retry = StepRetry::attempts(tries).backoff(DAY);
            let paid = run.try_step("pay", retry, async || Err::<(), _>("outage".into()));
            paid.await?.map_err(Failure::permanent)
        });
        assert_eq!(worker.drain_now().await?.dead, 1);
        store.close().await;
        Ok(sample)
    }

    pub(crate) async fn open(&self) -> Result<BoxedStore> {
        let path = self.folder.path().join("app.db");
        let drivers = Drivers::new().with::<Sqlite>();
        drivers.open(&path.to_string_lossy()).await
    }

    /// Runs each command line, and checks its exit status and part of its output.
    pub(crate) fn run(&self, commands: &[(&str, i32, &str)]) {
        for &(line, status, expected) in commands {
            let output = Command::new(env!("CARGO_BIN_EXE_alkstore"))
                .args(line.split(' '))
                .env("ALKSTORE_URL", "app.db")
                .current_dir(&self.folder)
                .stdin(File::open(&self.export).expect("the export"))
                .output()
                .expect("the command starts");
            assert_eq!(output.status.code(), Some(status), "{line}: {output:?}");
            let text = String::from_utf8_lossy(&output.stdout);
            assert!(text.contains(expected), "{line}: {text}");
        }
    }
}

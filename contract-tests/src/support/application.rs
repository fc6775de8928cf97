//! An application that applies commands through its own driver.

use alkstore::{Result, Store};

use crate::Harness;

pub(crate) struct Application<'h, H> {
    h: &'h H,
    statement: String,
}

impl<'h, H: Harness> Application<'h, H> {
    pub(crate) fn new(h: &'h H, store: &Store<H::Engine>) -> Self {
        let statement = store.apply_sql().unwrap();
        Self { h, statement }
    }

    /// Commits a new business row together with the command.
    pub(crate) async fn commit(&self, command: &str) {
        self.run(true, command, async |applied| applied)
            .await
            .unwrap();
    }

    pub(crate) async fn roll_back(&self, command: &str) {
        self.run(false, command, async |applied| applied)
            .await
            .unwrap();
    }

    /// Asserts that the command fails, and then tries to commit anyway, as a careless caller would.
    pub(crate) async fn commit_despite_error(&self, command: &str) {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let ignore = async move |applied| {
            sender.send(applied).ok();
            Ok(())
        };
        // Drivers differ in whether committing a failed transaction is an error.
        self.run(true, command, ignore).await.ok();
        let applied = receiver.await.expect("the command has run");
        assert!(applied.is_err(), "{command} was accepted");
    }

    /// Inserts a business row, applies the command, and calls `then` before the transaction ends.
    pub(crate) async fn run<F: Future<Output = Result<()>> + Send>(
        &self,
        commit: bool,
        command: &str,
        then: impl FnOnce(Result<()>) -> F + Send + 'static,
    ) -> Result<()> {
        let statement = self.statement.clone();
        let command = command.to_owned();
        let body: crate::Body<'_, crate::Conn<H>> = Box::new(move |connection| {
            Box::pin(async move {
                let key = H::count_rows(connection).await?.to_string();
                H::insert_row(connection, &key).await?;
                then(H::apply_command(connection, &statement, &command).await).await
            })
        });
        self.h.with_application_tx(commit, body).await
    }
}

use alkstore::HOUR;
use alkstore::worker::{Attempt, Failure};

async fn handler(mut run: Attempt<()>) -> Result<((), ()), Failure> {
    run.all((
        run.step("charge", async || Ok(())),
        async { run.sleep("pause", HOUR).await },
    ))
    .await
}

fn main() {}

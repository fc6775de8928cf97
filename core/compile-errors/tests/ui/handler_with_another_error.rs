use alkstore::worker::Attempt;
use alkstore::{BoxedEngine, BoxedStore, TypedQueue};

async fn send(_: Attempt<()>, _: String) -> alkstore::Result<()> {
    Ok(())
}

fn work(store: BoxedStore, mail: TypedQueue<BoxedEngine, String>) {
    store.worker("w", ()).handle(mail.slots(1), send);
}

fn main() {}

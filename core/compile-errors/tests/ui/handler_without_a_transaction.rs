use alkstore::{BoxedEngine, BoxedStore, TypedQueue};

fn work(store: BoxedStore, mail: TypedQueue<BoxedEngine, String>) {
    store.worker("w", ()).handle_tx(mail.slots(1), async |_attempt, _name| Ok(()));
}

fn main() {}

use alkstore::{BoxedEngine, BoxedStore, TypedQueue};

fn work(store: BoxedStore, mail: TypedQueue<BoxedEngine, String>) {
    store.worker("w", ()).handle(&mail, async |_, _| Ok(()));
}

fn main() {}

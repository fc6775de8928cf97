use alkstore::{HOUR, Store, TypedQueue, engine::Offline};

async fn work(store: Store<Offline>, mail: TypedQueue<Offline, u8>) {
    mail.job(&1).send().await;
    mail.job(&1).every("hourly", HOUR).await;
    store.worker("w", ());
}

fn main() {}

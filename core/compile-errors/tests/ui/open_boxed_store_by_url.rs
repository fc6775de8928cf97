use alkstore::BoxedStore;

async fn open() -> alkstore::Result<BoxedStore> {
    BoxedStore::open("app.db").await
}

fn main() {}
